//! Ingress benchmark: compares the supervisor with other mTLS terminators.
//!
//! ```text
//! clients (TLS 1.3, client certificates) --+-- a peer ------------ Unix socket ---------+
//!                                          +-- nova-supervisor --- Unix socket ---------+-- upstream
//!                                          +-- nova-supervisor --- guest link ----------+
//!                                          +-- nova-supervisor --- muxer, nova-relay ---+
//! ```

use std::fs;
use std::sync::Arc;

use anyhow::Context;
use rustls::ClientConfig;
use serde_json::{Value, json};

use super::Args;
use super::case::{
    Case, Denial, ENVOY, GHOSTUNNEL, HAPROXY, HAPROXY_BARE, NGINX, NOVA, NOVA_RELAYED, Pattern, Row, Suite,
};
use super::measure::{idle_memory, under_load};
use super::peers::{CALLEE, Protocol, Route, TlsFiles, envoy, ghostunnel, haproxy, nginx};
use super::table::Table;
use super::target::{ORDER, Target, Transport, UNCACHED_ORDER, UNIQUE_ORDER, client_config, request_head};
use super::testbed::{Proxy, Testbed, endpoint, free_address, mtls_port, path_string, spiffe_id, workload_ca};
use super::upstream::Upstream;

pub(super) const REPEATED: &str = "repeated";
pub(super) const NEW_ID: &str = "new ID";
pub(super) const UNCACHED: &str = "uncached";

pub(super) const SUITE: Suite = Suite {
    name: "ingress",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "keep-alive", title: "Keep-alive requests", run: keep_alive },
        Case { id: "headers", title: "Requests with 15 headers", run: headers },
        Case { id: "tcp", title: "Round trips on a TCP port", run: tcp },
        Case { id: "grpc", title: "Unary gRPC calls", run: grpc },
        Case { id: "new-connection", title: "New connection per request", run: new_connection },
        Case { id: "megabyte", title: "1 MiB responses", run: megabyte },
        Case { id: "unique-path", title: "A different path in every request", run: unique_path },
        Case { id: "app-to-app", title: "From app to app on framed links", run: app_to_app },
        Case {
            id: "idle-mtls",
            title: "Memory per idle mTLS connection",
            run: |args| idle_memory(args, 1000, Ingress::start, |ingress| ingress.get(&[HAPROXY, NOVA], ORDER)),
        },
    ],
};

pub(super) const NOVA_HOST_APP: &str = "nova, host app";
const HTTP_PROXIES: [&str; 4] = [HAPROXY, NGINX, ENVOY, NOVA];
/// Headers besides the three of every request.
const EXTRA_HEADERS: usize = 12;
/// The benchmark runs without the CSI driver, so the socket directory is on an ordinary file system.
const CONFIG: &str = r#"
[sockets]
root = "sockets"
any_file_system = true
[resolver]
hosts = { "service-b.t.nova" = "127.0.1.31" }
"#;

/// The running proxies and the routes through them.
pub(super) struct Ingress {
    testbed: Testbed,
    /// An allowed client, one without a rule, and one that has the allowed identity from another CA.
    clients: [Arc<ClientConfig>; 3],
    routes: Vec<Route>,
}

fn keep_alive(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    under_load(args, ingress.get(&[HAPROXY_BARE, HAPROXY, NGINX, ENVOY, NOVA, NOVA_HOST_APP, NOVA_RELAYED], ORDER))
}

fn headers(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;

    let mut rows = ingress.get(&HTTP_PROXIES, ORDER);
    for row in &mut rows {
        for number in 0..EXTRA_HEADERS {
            row.target = row.target.with_header(&format!("X-Client-Field-{number}: value-{number}-0123456789"));
        }
    }

    under_load(args, rows)
}

fn tcp(args: &Args) -> anyhow::Result<Table> {
    let mut ingress = Ingress::start(args)?;
    for client in &mut ingress.clients {
        Arc::make_mut(client).alpn_protocols.clear();
    }

    let request = request_head(&format!("GET {ORDER}"), CALLEE);
    let routes = ingress.routes(Protocol::Tcp, &[HAPROXY, ENVOY, GHOSTUNNEL, NOVA]);
    under_load(args, routes.map(|route| Row { audit_kind: None, ..ingress.row(route, &request, None) }))
}

fn grpc(args: &Args) -> anyhow::Result<Table> {
    let mut ingress = Ingress::start(args)?;
    for client in &mut ingress.clients {
        Arc::make_mut(client).alpn_protocols = vec![b"h2".to_vec()];
    }

    let [allowed, denied] = ["Get", "Delete"].map(|method| format!("https://{CALLEE}/shop.v1.Orders/{method}"));
    let rows = ingress.routes(Protocol::Grpc, &HTTP_PROXIES).map(|route| ingress.row(route, &allowed, Some(&denied)));
    under_load(args, rows.map(|row| Row { pattern: Pattern::Grpc, connections: 16, ..row }))
}

fn new_connection(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let rows = ingress.get(&[HAPROXY_BARE, NGINX, ENVOY, NOVA], ORDER).into_iter().map(|row| {
        let target = row.target.with_header("connection: close");
        Row { target, baseline: HAPROXY_BARE, pattern: Pattern::ConnectionPerRequest, ..row }
    });
    under_load(args, rows)
}

fn megabyte(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let rows = ingress.get(&[HAPROXY, NOVA], "/large");
    under_load(args, rows.into_iter().map(|row| Row { connections: 16, ..row }))
}

fn unique_path(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let mut rows = ingress.path_rows(&[(REPEATED, ORDER), (NEW_ID, UNIQUE_ORDER), (UNCACHED, UNCACHED_ORDER)]);
    rows.extend(ingress.get(&[HAPROXY], UNIQUE_ORDER));
    under_load(args, rows.into_iter().map(|row| Row { baseline: REPEATED, ..row }))
}

fn app_to_app(args: &Args) -> anyhow::Result<Table> {
    let mut ingress = Ingress::start(args)?;
    let route = ingress.routes.into_iter().find(|route| route.name == NOVA_RELAYED);
    let Route { mut proxy, addr, callee, .. } = route.context("no route has a relay")?;

    let (relay, other_pids) = ingress.testbed.start_guest("x", None)?;
    proxy.other_pids.extend(other_pids);
    let host = format!("{callee}:{}", addr.port());
    let get = |path| Target::new(Transport::Tcp(relay), &request_head(&format!("GET http://{host}{path}"), &host));
    let denied = vec![(get("/v2/orders/42"), Denial::ForbiddenOrClosed)];
    ingress.testbed.wait_for_response(&get(ORDER))?;
    under_load(args, [Row { audit_records: 2, ..Row::new(NOVA_RELAYED, HAPROXY, &proxy, get(ORDER), denied) }])
}

impl Ingress {
    pub(super) fn start(args: &Args) -> anyhow::Result<Self> {
        Self::start_with(args, 1)
    }

    /// Starts the upstream and the proxies, with `rule_count` rules for the client on the guest link's HTTP port.
    pub(super) fn start_with(args: &Args, rule_count: u32) -> anyhow::Result<Self> {
        let mut testbed = Testbed::new(args)?;
        let socket = testbed.dir().join("sockets/service-c/app.sock");
        fs::create_dir_all(testbed.dir().join("sockets/service-c"))?;

        let mut upstream = Upstream::new()?;
        upstream.listen_unix(&socket, false)?;
        upstream.listen_unix(&testbed.guest_socket("service-a")?, true)?;
        let app_port = upstream.listen_tcp(None)?.port();
        upstream.serve()?;

        let mut routes = start_peers(&mut testbed, args, &path_string(&socket))?;
        routes.extend(start_nova(&mut testbed, app_port, rule_count)?);

        let ca = &testbed.ca;
        let untrusted = workload_ca("untrusted CA");
        let [x, y, forged] = [(ca, "x"), (ca, "y"), (&untrusted, "x")].map(|(issuer, name)| {
            let identity = issuer.issue_pem_named(name, Some(&spiffe_id(name)), None);
            client_config(&ca.pem(), Some(&identity.combined()))
        });

        Ok(Self { testbed, clients: [x?, y?, forged?], routes })
    }

    /// Returns rows that request `path` on the HTTP routes with these names.
    pub(super) fn get(&self, names: &[&str], path: &str) -> Vec<Row> {
        let mut rows = Vec::new();
        for route in self.routes(Protocol::Http, names) {
            let allowed = request_head(&format!("GET {path}"), route.callee);
            let denied = if route.name == HAPROXY_BARE { "DELETE /" } else { "GET /v2/orders/42" };
            rows.push(self.row(route, &allowed, Some(&request_head(denied, route.callee))));
        }
        rows
    }

    /// Returns a row through the supervisor for each name and path.
    pub(super) fn path_rows(&self, paths: &[(&'static str, &str)]) -> Vec<Row> {
        let mut rows = Vec::new();
        for &(name, path) in paths {
            rows.extend(self.get(&[NOVA], path).into_iter().map(|row| Row { name, baseline: REPEATED, ..row }));
        }
        rows
    }

    fn routes(&self, protocol: Protocol, names: &[&str]) -> impl Iterator<Item = &Route> {
        self.routes.iter().filter(move |route| route.protocol == protocol && names.contains(&route.name))
    }

    fn row(&self, route: &Route, request: &str, denied_request: Option<&str>) -> Row {
        let plain = Target::new(Transport::Tcp(route.addr), request);
        let [allowed, other, forged] =
            self.clients.clone().map(|client| Target { tls: Some((route.callee, client)), ..plain.clone() });

        let mut denied = vec![(other, Denial::ForbiddenOrClosed), (forged, Denial::ConnectFails)];
        denied.extend(denied_request.map(|request| (allowed.with_request(request), Denial::ForbiddenOrClosed)));
        Row::new(route.name, HAPROXY, &route.proxy, allowed, denied)
    }
}

fn start_peers(testbed: &mut Testbed, args: &Args, socket: &str) -> anyhow::Result<Vec<Route>> {
    let files = TlsFiles::issue(testbed, CALLEE)?;

    let mut routes = haproxy::start(testbed, &files, &format!("unix@{socket}"))?;
    routes.extend(nginx::start(testbed, &files, socket)?);
    routes.extend(envoy::start(testbed, &args.envoy, &files, socket)?);
    if let Some(program) = &args.ghostunnel {
        routes.push(ghostunnel::start(testbed, program, &files, socket)?);
    }

    Ok(routes)
}

fn start_nova(testbed: &mut Testbed, app: u16, rule_count: u32) -> anyhow::Result<Vec<Route>> {
    let http = free_address("127.0.1.21")?;
    let grpc = free_address("127.0.1.21")?;
    let tcp = free_address("127.0.1.21")?;
    let relayed = free_address("127.0.1.31")?;
    let on_node = free_address("127.0.1.41")?;

    let ports = [mtls_port("http", http, app), mtls_port("grpc", grpc, app), mtls_port("tcp", tcp, app)];
    testbed.write_endpoints(&[
        endpoint("x", "127.0.1.11", false, &[]),
        endpoint("y", "127.0.1.12", false, &[]),
        endpoint("service-a", "127.0.1.21", true, &ports),
        endpoint("service-b", "127.0.1.31", false, &[mtls_port("http", relayed, app)]),
        json!({
            "workload_id": "service-c", "tenant": "t", "pod_uid": "service-c", "workload_ip": on_node.ip(),
            "backend": {"uds": {"file": "app.sock"}},
            "ports": [{"name": "http", "port": on_node.port(), "mode": "mtls", "protocol": "http"}],
        }),
    ])?;

    let (_, other_pids) = testbed.start_guest("service-b", Some(app))?;
    testbed.build_bundle(1, &rules(rule_count))?;
    let nova = testbed.start_nova(CONFIG)?;
    let nova_relayed = Proxy { other_pids, ..nova.clone() };

    let routes = vec![
        Route::new(NOVA, Protocol::Http, &nova, http),
        Route::new(NOVA, Protocol::Grpc, &nova, grpc),
        Route::new(NOVA, Protocol::Tcp, &nova, tcp),
        Route { callee: "service-c.t.nova", ..Route::new(NOVA_HOST_APP, Protocol::Http, &nova, on_node) },
        Route { callee: "service-b.t.nova", ..Route::new(NOVA_RELAYED, Protocol::Http, &nova_relayed, relayed) },
    ];
    for route in &routes {
        testbed.wait_for_port("supervisor", route.addr)?;
    }

    Ok(routes)
}

/// Returns rules that let x call each callee. Of the `count` rules for service-a's HTTP port, only the last matches.
fn rules(count: u32) -> Value {
    let rule = |id: &str, callee: &str, protocol: &str, requests: Value| {
        let to = json!({"workload": callee, "port": protocol});
        json!({"id": id, "tenant": "t", "from": {"workload": "x"}, "to": to, protocol: requests})
    };

    let get = |paths: &[&str]| json!({"methods": ["GET"], "paths": paths});
    let other = |n| rule(&format!("other-{n}"), "service-a", "http", get(&[&format!("/v1/other-{n}/**")]));
    let mut rules: Vec<_> = (1..count).map(other).collect();
    rules.extend(["service-a", "service-b"].map(|id| rule(id, id, "http", get(&["/v1/orders/**", "/large"]))));

    let with_floods = json!({"methods": ["GET", "POST"], "paths": ["/v1/orders/**", "/endless/*", "/sink"]});
    rules.push(rule("service-c", "service-c", "http", with_floods));
    rules.push(rule("grpc", "service-a", "grpc", json!({"services": ["shop.v1.Orders"], "methods": ["Get"]})));

    let tcp_port = json!({"workload": "service-a", "port": "tcp"});
    rules.push(json!({"id": "tcp", "tenant": "t", "from": {"workload": "x"}, "to": tcp_port}));
    json!({"rules": rules})
}
