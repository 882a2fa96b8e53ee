//! Starts the pairs of proxies between a client and an app.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::bench::Args;
use crate::bench::case::{Denial, NOVA, NOVA_UNFRAMED, Pattern, Row, TWO_ENVOYS, TWO_HAPROXIES};
use crate::bench::peers::{CALLEE, Protocol, Route, TlsFiles, envoy, haproxy};
use crate::bench::target::{ORDER, Target, Transport, request_head};
use crate::bench::testbed::{Link, Proxy, Testbed, endpoint, free_address, mtls_port};
use crate::bench::upstream::Upstream;

pub(super) const GRPC_METHOD: &str = "/shop.v1.Orders/Get";

/// A caller and a callee of nova.
struct WorkloadPair {
    row: &'static str,
    link: Link,
    caller: &'static str,
    caller_ip: &'static str,
    callee: &'static str,
    callee_ip: &'static str,
}

const WORKLOADS: [WorkloadPair; 2] = [
    WorkloadPair {
        row: NOVA,
        link: Link::Framed,
        caller: "x",
        caller_ip: "127.0.1.11",
        callee: "service-a",
        callee_ip: "127.0.1.21",
    },
    WorkloadPair {
        row: NOVA_UNFRAMED,
        link: Link::Unframed,
        caller: "y",
        caller_ip: "127.0.1.12",
        callee: "service-b",
        callee_ip: "127.0.1.31",
    },
];

/// The running proxies.
pub(super) struct Paths {
    paths: Vec<Path>,
    _nodes: [Testbed; 2],
}

/// One route from the client to the app.
pub(super) struct Path {
    pub(super) name: &'static str,
    protocol: Protocol,
    /// The processes of both sides.
    proxy: Proxy,
    /// The address that the client dials.
    entry: SocketAddr,
    /// The address on which the callee's proxy accepts mutual TLS.
    pub(super) callee: SocketAddr,
    /// The callee's host and port, if `entry` is a forward proxy.
    authority: Option<String>,
}

impl Paths {
    pub(super) fn start(args: &Args) -> anyhow::Result<Self> {
        let mut upstream = Upstream::new()?;
        let app = upstream.listen_tcp(None)?;
        upstream.serve()?;

        let mut callers = Testbed::new(args)?;
        let mut callees = callers.second_node(args)?;
        let mut paths = start_peers(args, &mut callers, &mut callees, app)?;
        paths.extend(start_nova(&mut callers, &mut callees, app.port())?);

        for path in paths.iter().filter(|path| path.protocol == Protocol::Http) {
            callers.wait_for_response(&path.target(ORDER))?;
        }

        Ok(Self { paths, _nodes: [callers, callees] })
    }

    pub(super) fn select(&self, protocol: Protocol, names: &[&str]) -> impl Iterator<Item = &Path> {
        self.paths.iter().filter(move |path| path.protocol == protocol && names.contains(&path.name))
    }

    /// Returns rows that request `resource` on the paths with these names.
    pub(super) fn rows(&self, protocol: Protocol, names: &[&str], resource: &str) -> Vec<Row> {
        self.select(protocol, names).map(|path| path.row(resource)).collect()
    }
}

impl Path {
    pub(super) fn row(&self, resource: &str) -> Row {
        let deny = |resource| vec![(self.target(resource), Denial::ForbiddenOrClosed)];
        let row = Row::new(self.name, TWO_HAPROXIES, &self.proxy, self.target(resource), Vec::new());

        match self.protocol {
            Protocol::Http => Row { denied: deny("/v2/orders/42"), ..row },
            Protocol::Grpc => Row { denied: deny("/shop.v1.Orders/Delete"), pattern: Pattern::Grpc, ..row },
            Protocol::Tcp => Row { audit_kind: None, ..row },
        }
    }

    fn target(&self, resource: &str) -> Target {
        let transport = Transport::Tcp(self.entry);
        let host = self.authority.as_deref().unwrap_or(CALLEE);

        let request = match self.protocol {
            Protocol::Http if self.authority.is_some() => {
                return Target::new(transport, &request_head(&format!("GET http://{host}{resource}"), host));
            }
            Protocol::Http | Protocol::Tcp => request_head(&format!("GET {resource}"), host),
            Protocol::Grpc => format!("http://{host}{resource}"),
        };
        Target { tunnel: self.authority.clone(), ..Target::new(transport, &request) }
    }

    fn through_peers(name: &'static str, caller: &Route, callee: &Route) -> Self {
        let proxy = caller.proxy.join(&callee.proxy);
        Self { name, protocol: callee.protocol, proxy, entry: caller.addr, callee: callee.addr, authority: None }
    }
}

fn start_peers(
    args: &Args,
    callers: &mut Testbed,
    callees: &mut Testbed,
    app: SocketAddr,
) -> anyhow::Result<Vec<Path>> {
    let files = TlsFiles::issue(callees, CALLEE)?;
    let client_files = TlsFiles::issue(callers, "x")?;
    let mut paths = Vec::new();

    let routes = haproxy::start(callees, &files, &app.to_string())?;
    for (caller, callee) in haproxy::start_caller(callers, &client_files, &routes)?.iter().zip(&routes) {
        paths.push(Path::through_peers(TWO_HAPROXIES, caller, callee));
    }

    let routes = envoy::start(callees, &args.envoy, &files, &envoy::address(app))?;
    for (caller, callee) in envoy::start_caller(callers, &args.envoy, &client_files, &routes)?.iter().zip(&routes) {
        paths.push(Path::through_peers(TWO_ENVOYS, caller, callee));
    }

    Ok(paths)
}

fn start_nova(callers: &mut Testbed, callees: &mut Testbed, app_port: u16) -> anyhow::Result<Vec<Path>> {
    let mut paths = Vec::new();
    let mut caller_endpoints = Vec::new();
    let mut callee_endpoints = Vec::new();
    let mut hosts = "[resolver.hosts]\n".to_owned();

    for pair in &WORKLOADS {
        let (entry, caller_relay) = callers.start_guest(pair.caller, pair.link, None)?;
        let (_, callee_relay) = callees.start_guest(pair.callee, pair.link, Some(app_port))?;
        let host = format!("{}.t.nova", pair.callee);
        hosts += &format!("\"{host}\" = \"{}\"\n", pair.callee_ip);

        let mut ports = Vec::new();
        for (name, protocol) in [("http", Protocol::Http), ("grpc", Protocol::Grpc), ("tcp", Protocol::Tcp)] {
            let callee = free_address(pair.callee_ip)?;
            ports.push(mtls_port(name, callee, app_port));

            let proxy = Proxy { other_pids: vec![caller_relay, callee_relay], ..Proxy::default() };
            let authority = Some(format!("{host}:{}", callee.port()));
            paths.push(Path { name: pair.row, protocol, proxy, entry, callee, authority });
        }

        caller_endpoints.push(endpoint(pair.caller, pair.caller_ip, pair.link, &[]));
        callee_endpoints.push(endpoint(pair.callee, pair.callee_ip, pair.link, &ports));
    }

    let workloads = [caller_endpoints.as_slice(), &callee_endpoints].concat();
    let caller = start_supervisor(callers, &workloads, &caller_endpoints, &hosts)?;
    let callee = start_supervisor(callees, &workloads, &callee_endpoints, "")?;

    for path in &mut paths {
        path.proxy = caller.join(&callee).join(&path.proxy);
    }
    Ok(paths)
}

/// Starts a supervisor that has the rules of all `workloads`, and serves `endpoints`.
fn start_supervisor(
    node: &mut Testbed,
    workloads: &[Value],
    endpoints: &[Value],
    config: &str,
) -> anyhow::Result<Proxy> {
    node.write_endpoints(workloads)?;
    node.build_bundle(1, &rules())?;

    node.write_endpoints(endpoints)?;
    node.start_nova(config)
}

fn rules() -> Value {
    let mut rules = Vec::new();
    for WorkloadPair { caller, callee, .. } in WORKLOADS {
        let rule = |port: &str| {
            let to = json!({"workload": callee, "port": port});
            json!({"id": format!("{caller}-{port}"), "tenant": "t", "from": {"workload": caller}, "to": to})
        };

        let mut http = rule("http");
        http["http"] = json!({"methods": ["GET"], "paths": ["/v1/orders/**"]});
        let mut grpc = rule("grpc");
        grpc["grpc"] = json!({"services": ["shop.v1.Orders"], "methods": ["Get"]});
        rules.extend([http, grpc, rule("tcp")]);
    }

    json!({"rules": rules})
}
