//! Loads the placements file. An invalid file is rejected as a whole, with all of its errors.

use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc::O_NONBLOCK;
use nova_daemon::report::Diagnostic;
use nova_model::Backend;
use serde_json::Value;

use crate::placement::Placement;

/// Default file name of the hybrid vsock socket.
const DEFAULT_SOCKET_FILE: &str = "v.sock";
/// Read limit in bytes. The parser's own limit is lower, so truncated input is rejected.
const MAX_FILE_SIZE: u64 = 16 * 1024 * 1024;

/// Loads the placements assigned to `node` or to no node in particular.
///
/// If the file specifies no trust domain, `trust_domain` is used, falling back to that of the dev
/// identity source.
///
/// # Errors
/// Returns every diagnostic as `file:line:column: message (remedy: ...)`.
pub fn load(path: &Path, node: Option<&str>, trust_domain: Option<&str>) -> Result<Vec<Placement>, Vec<String>> {
    let file = path.display().to_string();
    let bytes = read(path).map_err(|error| {
        vec![format!("{file}: failed to read: {error} (remedy: pass a readable file to --placements)")]
    })?;
    let text = nova_daemon::report::decode_utf8(&file, &bytes).map_err(|report| vec![report.to_string()])?;
    parse_placements(&file, text, node, trust_domain).map_err(to_strings)
}

/// Prints the file's diagnostics to stderr.
pub(crate) fn print_diagnostics(diagnostics: &[String], consequence: &str) {
    // stderr may be closed.
    let _ = writeln!(io::stderr(), "{}\n{} error(s), {consequence}", diagnostics.join("\n"), diagnostics.len());
}

/// Reads a regular file. A FIFO or device is rejected because it could block the agent.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = OpenOptions::new().read(true).custom_flags(O_NONBLOCK).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    file.take(MAX_FILE_SIZE).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`load`], but parses `text` and defaults to the dev trust domain.
pub fn parse(file: &str, text: &str, node: Option<&str>) -> Result<Vec<Placement>, Vec<String>> {
    parse_placements(file, text, node, None).map_err(to_strings)
}

fn to_strings(diagnostics: Vec<Diagnostic>) -> Vec<String> {
    diagnostics.into_iter().map(|diagnostic| diagnostic.to_string()).collect()
}

/// Parses `text`, returning structured diagnostics with source locations.
pub(crate) fn parse_placements(
    file: &str,
    text: &str,
    node: Option<&str>,
    trust_domain: Option<&str>,
) -> Result<Vec<Placement>, Vec<Diagnostic>> {
    let trust_domain = trust_domain.unwrap_or(nova_model::DEV_TRUST_DOMAIN);
    let table = nova_model::parse_with_trust_domain(file, text, trust_domain).map_err(|report| report.problems)?;
    let mut placements = Vec::new();
    let mut diagnostics = Vec::new();
    for row in &table.endpoints {
        if row.node.is_some() && node.is_some() && row.node.as_deref() != node {
            continue;
        }
        match convert_row(file, row) {
            Ok(placement) => placements.push(placement),
            Err(diagnostic) => diagnostics.push(diagnostic),
        }
    }
    if diagnostics.is_empty() { Ok(placements) } else { Err(diagnostics) }
}

/// Parses a placement from the JSON form stored in the agent's state.
pub(crate) fn from_stored(stored: &Value) -> Result<Placement, String> {
    let mut placements = parse("state", &stored.to_string(), None).map_err(|diagnostics| diagnostics.join("; "))?;
    placements.pop().ok_or_else(|| "record contains no pod".to_owned())
}

fn convert_row(file: &str, row: &nova_model::Placement) -> Result<Placement, Diagnostic> {
    if row.endpoint.other_ip.is_some() {
        let message = "nova-agent supports only one address per guest";
        return Err(row_diagnostic(file, row, message, "remove additional_ips"));
    }
    let guest = row.launch.clone().unwrap_or_default();
    if guest.is_container && row.endpoint.image.is_some() {
        let message = "image requires a syscall profile, which is not enforced for containers";
        return Err(row_diagnostic(file, row, message, "remove image, or set runtime_class: nova-runtime under guest"));
    }
    let (socket_file, half_close) = match &row.backend {
        None => (DEFAULT_SOCKET_FILE.to_owned(), false),
        Some(Backend::Hybrid { file, half_close, .. }) => (file.clone(), *half_close),
        Some(_) => return Err(unsupported_backend(file, row)),
    };
    Ok(Placement {
        endpoint: row.endpoint.clone(),
        dedicated: row.dedicated,
        boot_token: row.boot_token,
        socket_file,
        half_close,
        guest,
        socket: row.socket.clone(),
    })
}

fn unsupported_backend(file: &str, row: &nova_model::Placement) -> Diagnostic {
    let message = "nova-agent supports only the hybrid vsock backend";
    row_diagnostic(file, row, message, "remove backend, or set hybrid: {file: v.sock}")
}

fn row_diagnostic(file: &str, row: &nova_model::Placement, message: &str, remedy: &str) -> Diagnostic {
    Diagnostic {
        file: file.to_owned(),
        line: row.position.line,
        column: row.position.column,
        subject: format!("endpoint {}", row.endpoint.workload.id),
        message: message.to_owned(),
        remedy: remedy.to_owned(),
    }
}

#[cfg(test)]
mod tests {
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
    image: sha256:1111111111111111111111111111111111111111111111111111111111111111
    backend: {hybrid: {file: other.sock, half_close: true}}
    guest: {image: lab, command: [/nova/nova-lab, 'a \"word\": 1'], memory_mib: 512, env: {NUMBER: 1, GREETING: 'ü: {'}}
";
        for text in [all, VALID, &VALID.replace("    guest: {command: [/nova/nova-lab, app]}\n", "")] {
            let placement = parse("p.yaml", text, None).unwrap().remove(0);
            assert_eq!(from_stored(&placement.to_json()), Ok(placement));
        }
    }

    #[test]
    fn reports_location_and_remedy() {
        let invalid = VALID.replace("tenant: t", "tenant: T").replace("port: 443", "port: 70000");
        let diagnostics = parse("p.yaml", &invalid, None).expect_err("input has two errors");
        assert_eq!(diagnostics.len(), 2, "{diagnostics:#?}");
        assert!(diagnostics[0].starts_with("p.yaml:3:") && diagnostics[1].starts_with("p.yaml:6:"), "{diagnostics:#?}");
        assert!(diagnostics.iter().all(|diagnostic| diagnostic.contains("remedy: ")));
    }

    #[test]
    fn rejects_unsupported_backend() {
        let invalid = VALID.replace("    guest:", "    backend: {vsock_cid: 42}\n    guest:");
        let diagnostics = parse("p.yaml", &invalid, None).expect_err("backend is unsupported");
        assert!(
            diagnostics[0].starts_with("p.yaml:2:") && diagnostics[0].contains("hybrid: {file: v.sock}"),
            "{diagnostics:#?}"
        );
    }

    #[test]
    fn filters_placements_by_node() {
        let parse_one = VALID.replace("    tenant: t", "    tenant: t\n    node: node-2");
        assert_eq!(parse("p", &parse_one, Some("node-1")).unwrap().len(), 0);
        assert_eq!(parse("p", &parse_one, Some("node-2")).unwrap().len(), 1);
        let local = parse("p", VALID, Some("node-1")).unwrap();
        assert_eq!(local[0].endpoint.workload.dns_name(), "service-a.t.nova");
        assert_eq!(local[0].ingress_targets(), [nova_model::PortTarget::Tcp(8080)]);
    }

    #[test]
    fn only_boot_time_changes_need_restart() {
        let parse_one = |text: &str| parse("p", text, None).unwrap().remove(0);
        let current = parse_one(VALID);
        assert!(!current.needs_restart(&parse_one(&VALID.replace("port: 443", "port: 444"))));
        assert!(!current.needs_restart(&parse_one(&format!("{VALID}    state: pending\n"))));
        assert!(current.needs_restart(&parse_one(&format!("{VALID}    isolation: dedicated\n"))));
        assert!(current.needs_restart(&parse_one(&VALID.replace("target_port: 8080", "target_port: 8081"))));
        assert!(current.needs_restart(&parse_one(&VALID.replace("10.64.3.21", "10.64.3.22"))));
        assert!(current.needs_restart(&parse_one(&VALID.replace("nova-lab, app", "nova-lab, agent"))));
    }
}
