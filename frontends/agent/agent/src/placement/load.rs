//! Loads the placements file. An invalid file is rejected as a whole, with all of its errors.

use std::io::{self, Write};
use std::path::Path;

use nova_daemon::files;
use nova_daemon::report::{Diagnostic, InvalidFieldError, Report, decode_utf8};
use nova_model::DEV_TRUST_DOMAIN;
use nova_model::yaml::{MAX_FILE_BYTES, Position};

use crate::placement::Placement;

/// Loads the placements assigned to `node` or to no node in particular.
///
/// If the file specifies no trust domain, `trust_domain` is used, falling back to that of the dev identity source.
///
/// # Errors
/// Returns every diagnostic, each with its location and remedy.
pub fn load_placements(path: &Path, node: Option<&str>, trust_domain: Option<&str>) -> Result<Vec<Placement>, Report> {
    let file = path.display().to_string();
    let bytes = files::read(path, MAX_FILE_BYTES as u64).map_err(|error| {
        let error = InvalidFieldError::new("", format!("failed to read: {error}"), "pass a readable placements file");
        Report { problems: vec![diagnostic(&file, Position::default(), String::new(), error)] }
    })?;

    let text = decode_utf8(&file, &bytes)?;
    parse(&file, text, node, trust_domain)
}

/// Like [`load_placements`], but parses `text`.
pub(crate) fn parse(
    file: &str,
    text: &str,
    node: Option<&str>,
    trust_domain: Option<&str>,
) -> Result<Vec<Placement>, Report> {
    let table = nova_model::parse_with_trust_domain(file, text, trust_domain.unwrap_or(DEV_TRUST_DOMAIN))?;
    let is_local = |row: &nova_model::Placement| row.node.is_none() || node.is_none() || row.node.as_deref() == node;

    let mut placements = Vec::new();
    let mut report = Report::default();
    for row in table.endpoints.into_iter().filter(is_local) {
        let position = row.position;
        let subject = format!("endpoint {}", row.endpoint.workload.id);
        match Placement::try_from(row) {
            Ok(placement) => placements.push(placement),
            Err(error) => report.push(diagnostic(file, position, subject, error)),
        }
    }

    report.into_result()?;
    Ok(placements)
}

/// Prints the file's diagnostics to stderr.
pub(crate) fn print_diagnostics(report: &Report, consequence: &str) {
    // stderr may be closed.
    let _ = writeln!(io::stderr(), "{report}\n{} error(s), {consequence}", report.problems.len());
}

fn diagnostic(file: &str, position: Position, subject: String, error: InvalidFieldError) -> Diagnostic {
    let Position { line, column } = position;
    let InvalidFieldError { message, remedy, .. } = error;
    Diagnostic { file: file.to_owned(), line, column, subject, message, remedy, code: None }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    const VALID: &str = "\
endpoints:
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    ports: [{name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}]
    guest: {command: [/nova/nova-lab, app]}
";

    #[test]
    fn stored_placement_round_trips() {
        let all = "\
trust_domain: prod.example
endpoints:
  - workload_id: service-a
    tenant: t
    labels: {tier: web}
    pod_uid: pod-a
    generation: 7
    workload_ip: fd00::21
    ports:
      - {name: https, port: 443, target_unix: app.sock, mode: tls, protocol: http, tls12: true, certificate: front, strip_token: true,
         trusted_proxies: [{from: 10.0.0.0/8, headers: [x-real-ip]}, 10.1.0.7], health: {http_path: /live, interval_ms: 500}}
      - {name: grpc, port: 8443, mode: mtls, protocol: grpc, health: {grpc: true}}
      - {name: raw, port: 5432, target_port: 5433, mode: tcp, protocol: raw, proxy_protocol_v2: true}
    state: pending
    drain_timeout_ms: 0
    boot_token: 000102030405060708090a0b0c0d0e0f
    dependencies: [{host: db.t.nova, port: 5432, guest_ip: 127.0.1.1}]
    credentials: [stripe]
    limits: {max_connections: 7, max_lifetime_ms: 5000, close_at_max_lifetime: true}
    isolation: dedicated
    image_digest: sha256:1111111111111111111111111111111111111111111111111111111111111111
    backend: {hybrid: {file: other.sock, half_close: true}}
    guest: {command: [/nova/nova-lab, 'a \"word\": 1'], memory_mib: 512, env: {NUMBER: 1, GREETING: 'ü: {'}}
";
        for text in [all, VALID, &VALID.replace("    guest: {command: [/nova/nova-lab, app]}\n", "")] {
            let placement = parse("p.yaml", text, None, None).unwrap().remove(0);
            assert_eq!(Placement::deserialize(&json!(placement)).unwrap(), placement);
        }
    }

    #[test]
    fn only_larger_relay_needs_restart() {
        let with_limit = |limit: u32| {
            let text = VALID.replace("    guest:", &format!("    limits: {{max_connections: {limit}}}\n    guest:"));
            parse("p.yaml", &text, None, None).unwrap().remove(0)
        };

        for (from, to, expected) in [(4096, 5000, true), (5000, 4096, false), (100, 880, false)] {
            assert_eq!(with_limit(from).needs_restart(&with_limit(to)), expected, "{from} to {to}");
        }
    }

    #[test]
    fn validates_stored_placement() {
        let stored = json!(parse("p.yaml", VALID, None, None).unwrap()[0]);
        for (key, value) in [("pod_uid", "../a"), ("unknown", "a")] {
            let mut stored = stored.clone();
            stored["pod"][key] = value.into();
            assert!(Placement::deserialize(&stored).unwrap_err().to_string().contains(key), "{key}");
        }
    }

    #[test]
    fn reports_location_and_remedy() {
        let invalid = VALID.replace("tenant: t", "tenant: T").replace("port: 443", "port: 70000");
        let diagnostics = parse("p.yaml", &invalid, None, None).unwrap_err().to_string();
        let diagnostics: Vec<&str> = diagnostics.lines().collect();
        assert_eq!(diagnostics.len(), 2, "{diagnostics:#?}");
        assert!(diagnostics[0].starts_with("p.yaml:3:") && diagnostics[1].starts_with("p.yaml:6:"), "{diagnostics:#?}");
        assert!(diagnostics.iter().all(|diagnostic| diagnostic.contains("remedy: ")));
    }

    #[test]
    fn rejects_unsupported_backend() {
        let invalid = VALID.replace("    guest:", "    backend: {vsock_cid: 42}\n    guest:");
        let diagnostics = parse("p.yaml", &invalid, None, None).unwrap_err().to_string();
        assert!(
            diagnostics.starts_with("p.yaml:2:") && diagnostics.contains("hybrid: {file: v.sock}"),
            "{diagnostics:#?}"
        );
    }

    #[test]
    fn rejects_backend_of_container() {
        let text = "endpoints: [{workload_id: a, tenant: t, pod_uid: a, workload_ip: 10.64.3.21, \
                    backend: {hybrid: {file: v.sock}}, guest: {image: a, runtime: container}}]";
        let diagnostics = parse("p.yaml", text, None, None).unwrap_err().to_string();
        assert!(diagnostics.contains("always has a direct link"), "{diagnostics}");
    }

    #[test]
    fn filters_placements_by_node() {
        let parse_one = VALID.replace("    tenant: t", "    tenant: t\n    node: node-2");
        assert_eq!(parse("p", &parse_one, Some("node-1"), None).unwrap().len(), 0);
        assert_eq!(parse("p", &parse_one, Some("node-2"), None).unwrap().len(), 1);
        let local = parse("p", VALID, Some("node-1"), None).unwrap();
        assert_eq!(local[0].endpoint.workload.dns_name(), "service-a.t.nova");
        assert_eq!(local[0].ingress_targets(), [nova_model::PortTarget::Tcp(8080)]);
    }

    #[test]
    fn only_boot_time_changes_need_restart() {
        let parse_one = |text: &str| parse("p", text, None, None).unwrap().remove(0);
        let current = parse_one(VALID);
        assert!(!current.needs_restart(&parse_one(&VALID.replace("port: 443", "port: 444"))));
        assert!(!current.needs_restart(&parse_one(&format!("{VALID}    state: pending\n"))));
        assert!(current.needs_restart(&parse_one(&format!("{VALID}    isolation: dedicated\n"))));
        assert!(current.needs_restart(&parse_one(&VALID.replace("target_port: 8080", "target_port: 8081"))));
        assert!(current.needs_restart(&parse_one(&VALID.replace("10.64.3.21", "10.64.3.22"))));
        assert!(current.needs_restart(&parse_one(&VALID.replace("nova-lab, app", "nova-lab, agent"))));
    }
}
