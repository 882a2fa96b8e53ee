//! Parses an endpoint's `ports`.

use nova_proto::ids::PortName;
use nova_proto::uds::SocketFile;

use super::read_settings;
use crate::port::{MAX_PORTS, parse_certificate_name, parse_socket_file};
use crate::protocol::{Mode, Protocol};
use crate::proxies::{MAX_HEADERS, MAX_TRUSTED_PROXIES};
use crate::yaml::{Map, Node, Position, Reader, Value};
use crate::{HealthCheck, HealthPlan, Port, PortTarget, PortTls, TrustedProxy};

/// Valid keys of a port.
const KEYS: [&str; 12] = [
    "name",
    "port",
    "target_port",
    "target_unix",
    "mode",
    "protocol",
    "tls12",
    "certificate",
    "strip_token",
    "proxy_protocol_v2",
    "trusted_proxies",
    "health",
];

/// Returns an endpoint's ports and their combined health check plan.
pub(super) fn ports(reader: &mut Reader<'_>, map: &Map<'_>) -> (Vec<Port>, HealthPlan) {
    let (mut ports, mut plans) = (Vec::new(), Vec::new());
    let nodes = map.get("ports").map(|list| reader.list(list, "ports", MAX_PORTS)).unwrap_or_default();
    for node in nodes {
        let Some(map) = reader.map(node, "the port", &KEYS) else { continue };
        let health = map.get("health").and_then(|node| read_health(reader, node));
        let (check, plan) = health.unzip();
        plans.extend(plan);
        let Some(port) = read_port(reader, &map, check.unwrap_or_default()) else { continue };
        for diagnostic in port.validate() {
            let position = map.get(diagnostic.key).map_or(map.position, |node| node.position);
            reader.fail(position, diagnostic.message, diagnostic.remedy);
        }
        for diagnostic in port.check_conflicts(&ports) {
            reader.fail(map.position, diagnostic.message, diagnostic.remedy);
        }
        ports.push(port);
    }
    (ports, HealthPlan::strictest(plans))
}

fn read_port(reader: &mut Reader<'_>, map: &Map<'_>, health: HealthCheck) -> Option<Port> {
    let name = reader
        .require(map, "name", "https")
        .and_then(|node| reader.parse_with(node, "port name", "rename it", |text| PortName::new(text)));
    let port = reader.require(map, "port", "443").and_then(|node| reader.port(node, "port"));
    let target = read_target(reader, map, port);
    let mode = reader.require(map, "mode", "mtls").and_then(|node| reader.choice(node, "mode", &Mode::NAMES));
    let protocol = match map.get("protocol") {
        Some(node) => reader.choice(node, "protocol", &Protocol::NAMES),
        None => Some(Protocol::Tcp),
    };
    let certificate = map.get("certificate").and_then(|node| {
        reader.parse_with(node, "certificate", "use the name of a [[certificates]] entry", parse_certificate_name)
    });
    let mut flag = |key: &str| map.get(key).and_then(|node| reader.flag(node, key)).unwrap_or(false);
    let tls = PortTls { tls12: flag("tls12"), certificate, strip_token: flag("strip_token") };
    let proxy_v2 = flag("proxy_protocol_v2");
    let trusted_proxies = read_trusted_proxies(reader, map);
    Some(Port {
        name: name?,
        port: port?,
        target: target?,
        mode: mode?,
        protocol: protocol?,
        tls,
        health,
        proxy_v2,
        trusted_proxies,
    })
}

fn read_target(reader: &mut Reader<'_>, map: &Map<'_>, port: Option<u16>) -> Option<PortTarget> {
    match (map.get("target_port"), map.get("target_unix")) {
        (Some(port), None) => reader.port(port, "target_port").map(PortTarget::Tcp),
        (None, Some(file)) => reader
            .parse_with(file, "target_unix", "use the name of a socket file, without a path", parse_socket_file)
            .map(PortTarget::Socket),
        (Some(_), Some(_)) => {
            reader.fail(map.position, "a port cannot have both target_port and target_unix", "keep one");
            None
        }
        (None, None) => port.map(PortTarget::Tcp),
    }
}

/// Points every port at the single socket of an app that runs on the node. TCP target ports are
/// ignored.
pub(super) fn redirect_to_socket(reader: &mut Reader<'_>, position: Position, ports: &mut [Port], file: &SocketFile) {
    for port in ports {
        if let PortTarget::Socket(other) = &port.target
            && other != file.as_str()
        {
            let message = format!("port {:?} targets a different socket than backend", port.name.as_str());
            reader.fail(position, message, "remove target_unix: the app has one socket for all ports");
        }
        port.target = PortTarget::Socket(file.as_str().to_owned());
    }
}

fn read_health(reader: &mut Reader<'_>, node: &Node) -> Option<(HealthCheck, HealthPlan)> {
    let keys = [&["http_path", "grpc"], HealthPlan::KEYS].concat();
    let map = reader.map(node, "health", &keys)?;
    let http_path = map.get("http_path").and_then(|node| reader.text(node, "http_path", 4096));
    let grpc = map.get("grpc").and_then(|node| reader.flag(node, "grpc")).unwrap_or(false);
    let check = HealthCheck::new(http_path, grpc);
    if let Err(diagnostic) = &check {
        let position = map.get(diagnostic.key).map_or(map.position, |node| node.position);
        reader.fail(position, diagnostic.message.clone(), diagnostic.remedy.clone());
    }
    let mut plan = HealthPlan::default();
    read_settings(reader, &map, HealthPlan::KEYS, |key, value| plan.set(key, value));
    Some((check.unwrap_or_default(), plan))
}

fn read_trusted_proxies(reader: &mut Reader<'_>, map: &Map<'_>) -> Vec<TrustedProxy> {
    let Some(list) = map.get("trusted_proxies") else { return Vec::new() };
    let nodes = reader.list(list, "trusted_proxies", MAX_TRUSTED_PROXIES).iter();
    nodes.filter_map(|node| read_trusted_proxy(reader, node)).collect()
}

/// Reads either `10.0.0.0/8` or `{from: 10.0.0.0/8, headers: [x-forwarded-for]}`.
fn read_trusted_proxy(reader: &mut Reader<'_>, node: &Node) -> Option<TrustedProxy> {
    let (from, headers) = match &node.value {
        Value::Map(_) => {
            let map = reader.map(node, "the trusted proxy", &["from", "headers"])?;
            let from = reader.require(&map, "from", "10.0.0.0/8");
            let listed = map.get("headers").map(|list| reader.list(list, "headers", MAX_HEADERS)).unwrap_or_default();
            (from?, listed.iter())
        }
        _ => (node, [].iter()),
    };
    let headers: Option<Vec<&str>> = headers.map(|node| reader.text(node, "the header", 64)).collect();
    let headers = headers?;
    reader.parse_with(from, "trusted_proxies", "use a range like 10.0.0.0/8, or a SPIFFE ID", |text| {
        TrustedProxy::new(text, headers)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::{HealthCheck, HealthPlan, parse};

    fn file(protocol: &str, health_yaml: &str) -> String {
        format!(
            "endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: pod-a\n    workload_ip: 10.0.0.1\n    ports:\n      \
             - {{name: p, port: 443, mode: mtls, protocol: {protocol}, health: {health_yaml}}}\n"
        )
    }

    fn health(protocol: &str, health: &str) -> (HealthCheck, HealthPlan) {
        let mut table = parse("endpoints.yaml", &file(protocol, health)).unwrap();
        let endpoint = table.endpoints.remove(0).endpoint;
        (endpoint.workload.ports[0].health.clone(), endpoint.health)
    }

    #[test]
    fn parses_health_settings() {
        let all = "{http_path: /live, interval_ms: 500, timeout_ms: 100, unhealthy_after: 5}";
        let (interval, timeout) = (Duration::from_millis(500), Duration::from_millis(100));
        let expected = (HealthCheck::Http("/live".to_owned()), HealthPlan { interval, timeout, unhealthy_after: 5 });
        assert_eq!(health("http", all), expected);
        assert_eq!(health("grpc", "{grpc: true}"), (HealthCheck::Grpc, HealthPlan::default()));
        let frequent = HealthPlan { interval: Duration::from_millis(50), ..HealthPlan::default() };
        assert_eq!(health("tcp", "{interval_ms: 50}"), (HealthCheck::Connect, frequent));
    }

    #[test]
    fn reports_position_of_misplaced_key() {
        for (protocol, key) in [
            ("http", "proxy_protocol_v2: true"),
            ("tcp", "strip_token: true"),
            ("tcp", "trusted_proxies: [10.0.0.0/8]"),
        ] {
            let text = file(protocol, &format!("{{}}, {key}"));
            let (name, value) = key.split_once(": ").unwrap();
            let column = text.lines().last().and_then(|line| line.find(value)).unwrap() + 1;
            let expected =
                format!("e.yaml:7:{column}: endpoint a: {name} has no meaning on this port (remedy: remove it");
            let report = parse("e.yaml", &text).expect_err(key).to_string();
            assert!(report.starts_with(&expected), "{report}");
        }
    }

    #[test]
    fn rejects_invalid_health_settings() {
        for (protocol, health, message) in [
            ("http", "{http_path: live}", "http_path"),
            ("http", "{http_path: '/a?b'}", "http_path"),
            ("http", "{http_path: '/a b'}", "http_path"),
            ("tcp", "{http_path: /live, grpc: true}", "both http_path and grpc"),
            ("grpc", "{http_path: /live}", "HTTP/1.1"),
            ("http", "{grpc: true}", "HTTP/2"),
            ("http", "{interval_ms: 49}", "interval_ms"),
            ("http", "{timeout_ms: 60001}", "timeout_ms"),
            ("http", "{unhealthy_after: 0}", "unhealthy_after"),
            ("http", "{path: /live}", "path"),
            ("http", "/live", "health"),
        ] {
            let report = parse("endpoints.yaml", &file(protocol, health)).expect_err(health).to_string();
            assert!(report.contains(message) && report.contains("remedy"), "{health}: {report}");
        }
    }
}
