//! Reads the placements file. All or nothing: a file with mistakes gives all of them, and changes nothing.

use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc::O_NONBLOCK;
use nova_daemon::report::Problem;
use nova_model::Backend;
use serde_json::Value;

use crate::placement::Placement;

/// File name of the hybrid socket when a placement names none.
const SOCKET_FILE: &str = "v.sock";
/// The parser refuses a text that is not even this long.
const LONGEST: u64 = 16 * 1024 * 1024;

/// Reads the placements for `node`: those that name it, or no node. Where the file names no trust domain, `trust_domain` counts, or that
/// of the dev identity source.
///
/// # Errors
/// Every mistake as `file:line:column: what (remedy: what to do)`.
pub fn load(path: &Path, node: Option<&str>, trust_domain: Option<&str>) -> Result<Vec<Placement>, Vec<String>> {
    let file = path.display().to_string();
    let bytes = read(path).map_err(|error| {
        vec![format!("{file}: cannot read it: {error} (remedy: name a readable file with --placements)")]
    })?;
    let text = nova_daemon::report::text(&file, &bytes).map_err(|report| vec![report.to_string()])?;
    placements(&file, text, node, trust_domain).map_err(words)
}

/// Tells whoever started us what is wrong with the file.
pub(crate) fn tell_mistakes(mistakes: &[String], consequence: &str) {
    // Who started us may not listen any more.
    let _ = writeln!(io::stderr(), "{}\n{} mistakes, {consequence}", mistakes.join("\n"), mistakes.len());
}

/// A pipe or a device in its place would keep the agent from everything else.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = OpenOptions::new().read(true).custom_flags(O_NONBLOCK).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    file.take(LONGEST).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// [`load`] for a text that is already here, with the trust domain of the dev identity source.
///
/// # Errors
/// As [`load`].
pub fn parse(file: &str, text: &str, node: Option<&str>) -> Result<Vec<Placement>, Vec<String>> {
    placements(file, text, node, None).map_err(words)
}

fn words(problems: Vec<Problem>) -> Vec<String> {
    problems.into_iter().map(|problem| problem.to_string()).collect()
}

/// As [`load`] for a text, with the place of each mistake for programs.
pub(crate) fn placements(
    file: &str,
    text: &str,
    node: Option<&str>,
    trust_domain: Option<&str>,
) -> Result<Vec<Placement>, Vec<Problem>> {
    let trust_domain = trust_domain.unwrap_or(nova_model::DEV_TRUST_DOMAIN);
    let table = nova_model::parse_in(file, text, trust_domain).map_err(|report| report.problems)?;
    let mut placements = Vec::new();
    let mut mistakes = Vec::new();
    for row in &table.endpoints {
        if row.node.is_some() && node.is_some() && row.node.as_deref() != node {
            continue;
        }
        match placement(file, row) {
            Ok(placement) => placements.push(placement),
            Err(mistake) => mistakes.push(mistake),
        }
    }
    if mistakes.is_empty() { Ok(placements) } else { Err(mistakes) }
}

/// Reads what [`Placement::written`] has made.
pub(crate) fn read_back(written: &Value) -> Result<Placement, String> {
    let mut placements = parse("state", &written.to_string(), None).map_err(|mistakes| mistakes.join("; "))?;
    placements.pop().ok_or_else(|| "it has no pod".to_owned())
}

fn placement(file: &str, row: &nova_model::Placement) -> Result<Placement, Problem> {
    if row.endpoint.other_ip.is_some() {
        let message = "nova-agent gives its guests one address each";
        return Err(cannot(file, row, message, "remove additional_ips"));
    }
    let guest = row.launch.clone().unwrap_or_default();
    if guest.is_container && row.endpoint.image.is_some() {
        let message = "image asks for a profile of system calls, and nobody decides those of a container here";
        return Err(cannot(file, row, message, "remove image, or write runtime_class: nova-runtime under guest"));
    }
    let (socket_file, half_close) = match &row.backend {
        None => (SOCKET_FILE.to_owned(), false),
        Some(Backend::Hybrid { file, half_close, .. }) => (file.clone(), *half_close),
        Some(_) => return Err(wrong_backend(file, row)),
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

fn wrong_backend(file: &str, row: &nova_model::Placement) -> Problem {
    let message = "nova-agent starts its guests behind a hybrid socket and cannot serve another backend";
    cannot(file, row, message, "remove backend, or write hybrid: {file: v.sock}")
}

fn cannot(file: &str, row: &nova_model::Placement, message: &str, remedy: &str) -> Problem {
    Problem {
        file: file.to_owned(),
        line: row.at.line,
        column: row.at.column,
        subject: format!("endpoint {}", row.endpoint.workload.id),
        message: message.to_owned(),
        remedy: remedy.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "\
endpoints:
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    ports: [{name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}]
    guest: {command: [/nova/nova-lab, app]}
";

    #[test]
    fn what_is_written_down_of_a_placement_is_read_back_as_it_was() {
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
        for text in [all, GOOD, &GOOD.replace("    guest: {command: [/nova/nova-lab, app]}\n", "")] {
            let placement = parse("p.yaml", text, None).expect("good").remove(0);
            assert_eq!(read_back(&placement.written()), Ok(placement));
        }
    }

    #[test]
    fn every_mistake_is_named_with_file_line_column_and_remedy() {
        let bad = GOOD.replace("tenant: t", "tenant: T").replace("port: 443", "port: 70000");
        let mistakes = parse("p.yaml", &bad, None).expect_err("two mistakes");
        assert_eq!(mistakes.len(), 2, "{mistakes:#?}");
        assert!(mistakes[0].starts_with("p.yaml:3:") && mistakes[1].starts_with("p.yaml:6:"), "{mistakes:#?}");
        assert!(mistakes.iter().all(|mistake| mistake.contains("remedy: ")));
    }

    #[test]
    fn a_backend_that_this_agent_cannot_serve_is_a_mistake() {
        let bad = GOOD.replace("    guest:", "    backend: {vsock_cid: 42}\n    guest:");
        let mistakes = parse("p.yaml", &bad, None).expect_err("a mistake");
        assert!(
            mistakes[0].starts_with("p.yaml:2:") && mistakes[0].contains("hybrid: {file: v.sock}"),
            "{mistakes:#?}"
        );
    }

    #[test]
    fn a_placement_for_another_node_is_not_ours_and_one_without_a_node_is() {
        let placed = GOOD.replace("    tenant: t", "    tenant: t\n    node: node-2");
        assert_eq!(parse("p", &placed, Some("node-1")).expect("good").len(), 0);
        assert_eq!(parse("p", &placed, Some("node-2")).expect("good").len(), 1);
        let ours = parse("p", GOOD, Some("node-1")).expect("good");
        assert_eq!(ours[0].endpoint.workload.dns_name(), "service-a.t.nova");
        assert_eq!(ours[0].ingress(), [nova_model::PortTarget::Tcp(8080)]);
    }

    #[test]
    fn only_what_a_guest_learns_at_boot_needs_a_restart() {
        let placed = |text: &str| parse("p", text, None).expect("good").remove(0);
        let now = placed(GOOD);
        assert!(!now.needs_restart(&placed(&GOOD.replace("port: 443", "port: 444"))));
        assert!(!now.needs_restart(&placed(&format!("{GOOD}    state: pending\n"))));
        assert!(now.needs_restart(&placed(&format!("{GOOD}    isolation: dedicated\n"))));
        assert!(now.needs_restart(&placed(&GOOD.replace("target_port: 8080", "target_port: 8081"))));
        assert!(now.needs_restart(&placed(&GOOD.replace("10.64.3.21", "10.64.3.22"))));
        assert!(now.needs_restart(&placed(&GOOD.replace("nova-lab, app", "nova-lab, agent"))));
    }
}
