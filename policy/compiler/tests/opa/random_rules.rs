//! Generates random rule sets.

use std::fmt::Write;

use super::generator::Random;

/// Returns the workload file shared by all rule sets.
pub(crate) fn workloads() -> String {
    WORKLOADS.replace("PORTS", PORTS)
}

const WORKLOADS: &str = "
trust_domain: n
tenants: {u: {audit: true}}
endpoints:
- {workload_id: w0, tenant: t, labels: {parity: even}, pod_uid: p0, workload_ip: 10.0.0.1, node: node-1, ports: PORTS}
- {workload_id: w1, tenant: t, labels: {parity: odd}, pod_uid: p1, workload_ip: 10.0.0.2, node: node-1, ports: PORTS}
- {workload_id: w2, tenant: t, labels: {parity: even}, pod_uid: p2, workload_ip: 10.0.0.3, node: node-2, ports: PORTS}
- {workload_id: w1, tenant: t, labels: {parity: odd, track: new}, pod_uid: p3, workload_ip: 10.0.0.4, node: node-2, ports: [{name: web, port: 9000, mode: mtls, protocol: grpc}]}
- {workload_id: w0, tenant: u, labels: {parity: odd, track: new}, pod_uid: p4, workload_ip: 10.0.0.5, node: node-1, ports: PORTS}
- {workload_id: w1, tenant: u, labels: {parity: even}, pod_uid: p5, workload_ip: 10.0.0.6, node: node-2, ports: PORTS}
- {workload_id: w2, tenant: u, labels: {parity: even}, pod_uid: p6, workload_ip: 10.0.0.7, node: node-1, ports: PORTS}
";

const DEFINITIONS: &str = "external_cas: [{name: p, pem_file: p}, {name: q, pem_file: q}]
credentials:
- {name: mesh-t, tenant: t, form: svid, hosts: [api.example.com], owner: o}
- {name: mesh-u, tenant: u, form: svid, hosts: [api.example.com], owner: o}
";
const PORTS: &str = "[{name: web, port: 443, mode: mtls, protocol: http}, {name: raw, port: 9000, mode: mtls}, {name: lb, port: 8080, mode: tls, protocol: http}, {name: rpc, port: 50051, mode: mtls, protocol: grpc}, {name: api, port: 8443, mode: tls, protocol: grpc}]";
const WORKLOAD_SELECTORS: [&str; 8] = [
    "workload: '*'",
    "workload: w0",
    "workload: w1",
    "workload: w2",
    "labels: {parity: even}",
    "labels: {parity: odd}",
    "labels: {track: new}",
    "labels: {parity: odd, track: new}",
];
/// Optional source CIDR conditions for a caller.
const SOURCE_CIDRS: [&str; 3] = ["", ", cidr: 10.1.0.0/16", ", cidr: 'fd00::/16'"];
const EXTERNAL_DESTINATIONS: [&str; 22] = [
    "external: '*', port: 443",
    "external: api.example.com, port: 443, protocol: udp",
    "external: '*.api.example.com', port: 9000, protocol: udp",
    "cidr: 10.1.0.0/16, port: 443, protocol: udp",
    "external: api.example.com, port: 443",
    "external: '*.example.com', port: 443",
    "external: '*.api.example.com', port: 443",
    "external: a.api.example.com, port: 443",
    "external: '*.b.a.api.example.com', port: 443",
    "cidr: 10.0.0.0/8, port: 443",
    "cidr: 10.1.0.0/16, port: 443",
    "cidr: 10.1.2.0/24, port: 443",
    "cidr: 10.1.2.3/32, port: 443",
    "cidr: 11.0.0.0/8, port: 9000",
    "cidr: 'fd00:1::/32', port: 443",
    "cidr: 'fd00:1::/64', port: 443",
    VIA,
    "external: '*.via.example.com', port: 443",
    RPC,
    "cidr: 10.0.0.0/8, protocol: icmp",
    "cidr: 10.1.2.0/24, protocol: icmp",
    "cidr: 'fd00:1::/32', protocol: icmp",
];
/// A host reached through a parent proxy, although wildcard rules that cover it connect directly.
const VIA: &str = "external: a.via.example.com, port: 443, via: corp";
/// A gRPC host. Its rules cannot mix `grpc` and `http`.
const RPC: &str = "external: rpc.example.com, port: 443";
/// External callers, each with its target port.
const EXTERNAL_CALLERS: [(&str, &str); 19] = [
    ("external_ca: p, uri: 'spiffe://partner/*'", "web"),
    ("external_ca: p, uri: 'spiffe://partner/a/*'", "web"),
    ("external_ca: p, uri: spiffe://partner/a/b", "raw"),
    ("external_ca: q, uri: 'spiffe://partner/a/*'", "web"),
    ("external_ca: q, uri: spiffe://partner/a", "web"),
    ("cidr: 10.0.0.0/8", "lb"),
    ("cidr: 10.1.0.0/16", "lb"),
    ("cidr: 10.1.0.1/32", "lb"),
    ("cidr: '::/0'", "lb"),
    ("external_ca: p, uri: 'spiffe://partner/*', cidr: 10.1.0.0/16", "web"),
    ("external_ca: p, dns: one.partner.example", "web"),
    ("external_ca: p, dns: '*.partner.example'", "rpc"),
    ("external_ca: q, dns: '*.partner.example', cidr: 10.1.0.0/32", "web"),
    ("external_ca: p, cn: Robot", "raw"),
    ("external_ca: q, cn: one.partner.example", "web"),
    ("jwt: {issuer: i, subject: s}", "lb"),
    ("jwt: {issuer: i, claims: {role: [a, b]}}", "api"),
    ("jwt: {issuer: j, subject: s, claims: {role: a, team: [c]}}", "lb"),
    ("cidr: 10.0.0.0/8, jwt: {issuer: j, claims: {role: a}}", "lb"),
];
const GRPC: [&str; 3] = [
    "services: [o.v1.Orders]",
    "services: [o.v1.Orders], methods: [Get]",
    "services: [o.v1.Orders, o.v1.Admin], methods: [Get, List]",
];
const METHODS: [&str; 4] = ["", "methods: [GET]", "methods: [GET, POST]", "methods: ['*']"];
const PATHS: [&str; 11] = [
    "",
    "paths: ['/**']",
    "paths: [/a, /a/b]",
    "paths: ['/a/**']",
    "paths: ['/a/b/**', /a]",
    "paths: ['/a/*/c']",
    "paths: ['/*/b/**']",
    "paths: ['/*/*/*']",
    "paths: ['/a/**', '*']",
    "paths: ['/*']",
    "paths: ['/*/**']",
];

/// Options that allow ambiguous paths to match and to appear in patterns.
const PATH_OPTIONS: [&str; 7] = [
    "",
    "encoded_slash: false",
    "encoded_slash: true",
    "encoded_slash: true, paths: ['/a%2Fb', '/a%2Fb/**']",
    "encoded_percent: true",
    "empty_segments: true",
    "encoded_slash: true, encoded_percent: true, empty_segments: true",
];

pub(crate) fn rules(random: &mut Random) -> String {
    let mut text = format!("{DEFINITIONS}rules:\n");
    for index in 0..=random.below(150) {
        let (tenant, other) = if random.one_in(3) { ("u", ", tenant: t") } else { ("t", ", tenant: u") };
        let (from, to, port) = match random.below(3) {
            0 => {
                let port = *random.pick(&["web", "raw", "rpc"]);
                let (caller, callee) = *random.pick(&[("", ""), ("", ""), (other, ""), ("", other)]);
                let from = format!("{}{caller}{}", random.pick(&WORKLOAD_SELECTORS), random.pick(&SOURCE_CIDRS));
                (from, format!("{}{callee}, port: {port}", random.pick(&WORKLOAD_SELECTORS)), port)
            }
            1 => {
                ((*random.pick(&WORKLOAD_SELECTORS)).to_owned(), (*random.pick(&EXTERNAL_DESTINATIONS)).to_owned(), "")
            }
            _ => {
                let (from, port) = *random.pick(&EXTERNAL_CALLERS);
                (from.to_owned(), format!("{}, port: {port}", random.pick(&WORKLOAD_SELECTORS)), port)
            }
        };

        let mut conditions = protocol_conditions(random, &to, port);
        if to == "external: api.example.com, port: 443" && random.one_in(2) {
            conditions += &format!(", credential: mesh-{tenant}");
        }

        let audit = random.one_in(3) && !conditions.contains("mcp");
        let _ = writeln!(
            text,
            "- {{id: r{index}, tenant: {tenant}, from: {{{from}}}, to: {{{to}}}{conditions}, audit: {audit}}}"
        );
    }

    text
}

/// Generates the protocol-level conditions that are valid for this destination.
fn protocol_conditions(random: &mut Random, to: &str, port: &str) -> String {
    if to.contains("icmp") {
        return ", icmp: {types: [echo], rate_per_s: 5}".to_owned();
    }
    if to.contains("udp") {
        return String::new();
    }
    if to == RPC || (matches!(port, "rpc" | "api") && random.one_in(2)) {
        return format!(", grpc: {{{}}}", random.pick(&GRPC));
    }

    let methods = *random.pick(&METHODS);
    let paths = *random.pick(&PATHS);

    let path_options = *random.pick(&PATH_OPTIONS);
    let paths = if path_options.contains("paths") { "" } else { paths };
    let parts: Vec<&str> = [methods, paths, path_options].into_iter().filter(|part| !part.is_empty()).collect();
    if port == "raw" || parts.is_empty() || random.one_in(3) {
        return String::new();
    }

    let suits_tools = !paths.is_empty() && methods != "methods: [GET]" && !to.contains('*');
    let extra = match random.below(3) {
        0 => ", upgrade: [websocket]",
        1 if suits_tools => ", mcp: {tools: [read]}",
        _ => "",
    };
    let filter = match random.below(4) {
        0 if to.contains("external") => ", get_body: deny",
        1 if to.contains("external") && !to.contains('*') => ", app_credentials: deny",
        _ => "",
    };

    format!(", http: {{{}}}{extra}{filter}", parts.join(", "))
}
