//! Ingress benchmark: compares the supervisor with HAProxy.
//!
//! ```text
//! clients (TLS 1.3, client certificates) --+-- HAProxy ----------- Unix socket ---------+
//!                                          +-- nova-supervisor --- Unix socket ---------+-- upstream
//!                                          +-- nova-supervisor --- guest link ----------+
//!                                          +-- nova-supervisor --- muxer, nova-relay ---+
//! ```

mod haproxy;

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ClientConfig;
use serde_json::{Value, json};

use super::Args;
use super::case::{Case, Denial, NOVA, NOVA_RELAYED, Pattern, Row, Suite};
use super::measure::{idle_memory, under_load};
use super::table::Table;
use super::target::{ORDER, Target, Transport, UNIQUE_ORDER, client_config, request_head};
use super::testbed::{Proxy, Testbed, endpoint, free_address, mtls_port, spiffe_id, workload_ca};
use super::upstream::Upstream;

pub(super) const HAPROXY: &str = "HAProxy";
pub(super) const HAPROXY_BARE: &str = "HAProxy, bare";
pub(super) const REGO_UNIQUE: &str = "regorus, unique";
pub(super) const WASM_UNIQUE: &str = "opa-wasm, unique";

pub(super) const SUITE: Suite = Suite {
    name: "ingress",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "keep-alive", title: "Keep-alive requests", run: keep_alive },
        Case { id: "grpc", title: "Unary gRPC calls", run: grpc },
        Case { id: "new-connection", title: "New connection per request", run: new_connection },
        Case { id: "megabyte", title: "1 MiB responses", run: megabyte },
        Case { id: "unique-path", title: "A different path in every request", run: unique_path },
        Case { id: "app-to-app", title: "The whole path from app to app", run: app_to_app },
        Case {
            id: "idle-mtls",
            title: "Memory per idle mTLS connection",
            run: |args| idle_memory(args, 1000, Ingress::start, |ingress| ingress.compare(ORDER).into()),
        },
    ],
};

/// DNS name of the callee on the guest link, which HAProxy also uses.
const CALLEE: &str = "service-a.t.nova";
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
    haproxy: Route,
    haproxy_bare: Route,
    haproxy_grpc: Route,
    nova: Route,
    nova_grpc: Route,
    nova_relayed: Route,
    nova_unix: Route,
}

/// One route through a proxy to the app.
struct Route {
    name: &'static str,
    proxy: Proxy,
    addr: SocketAddr,
    callee: &'static str,
}

fn keep_alive(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let routes = [&ingress.haproxy_bare, &ingress.haproxy, &ingress.nova, &ingress.nova_unix, &ingress.nova_relayed];
    under_load(args, routes.map(|route| ingress.get(route, ORDER)))
}

fn grpc(args: &Args) -> anyhow::Result<Table> {
    let mut ingress = Ingress::start(args)?;
    for client in &mut ingress.clients {
        Arc::make_mut(client).alpn_protocols = vec![b"h2".to_vec()];
    }
    let [allowed, denied] = ["Get", "Delete"].map(|method| format!("https://{CALLEE}/shop.v1.Orders/{method}"));
    let rows = [&ingress.haproxy_grpc, &ingress.nova_grpc].map(|route| ingress.row(route, &allowed, &denied));
    under_load(args, rows.map(|row| Row { pattern: Pattern::Grpc, connections: 16, ..row }))
}

fn new_connection(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let rows = [&ingress.haproxy_bare, &ingress.nova].map(|route| {
        let row = ingress.get(route, ORDER);
        let target = row.target.with_header("connection: close");
        Row { target, baseline: HAPROXY_BARE, pattern: Pattern::ConnectionPerRequest, ..row }
    });
    under_load(args, rows)
}

fn megabyte(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    under_load(args, ingress.compare("/large").map(|row| Row { connections: 16, ..row }))
}

fn unique_path(args: &Args) -> anyhow::Result<Table> {
    let rego = Ingress::start_with(args, Some("rego"), 1)?;
    let wasm = Ingress::start_with(args, Some("wasm"), 1)?;
    let rows = [rego.cache_rows("regorus, cached", REGO_UNIQUE), wasm.cache_rows("opa-wasm, cached", WASM_UNIQUE)];
    under_load(args, rows.concat())
}

fn app_to_app(args: &Args) -> anyhow::Result<Table> {
    let mut ingress = Ingress::start(args)?;
    let Route { mut proxy, addr, callee, .. } = ingress.nova_relayed;
    let (relay, relay_pids) = ingress.testbed.start_guest("x", None)?;
    proxy.relay_pids.extend(relay_pids);
    let host = format!("{callee}:{}", addr.port());
    let get = |path| Target::new(Transport::Tcp(relay), &request_head(&format!("GET http://{host}{path}"), &host));
    let denied = vec![(get("/v2/orders/42"), Denial::ForbiddenOrClosed)];
    ingress.testbed.wait_for_response(&get(ORDER))?;
    under_load(args, [Row::new(NOVA_RELAYED, HAPROXY, &proxy, get(ORDER), denied)])
}

impl Ingress {
    pub(super) fn start(args: &Args) -> anyhow::Result<Self> {
        Self::start_with(args, args.engine.as_deref(), 1)
    }

    /// Starts the upstream and the proxies, with `rule_count` rules for the client on the guest link's HTTP port.
    pub(super) fn start_with(args: &Args, engine: Option<&str>, rule_count: u32) -> anyhow::Result<Self> {
        let mut testbed = Testbed::new(args, engine)?;
        let unix = testbed.dir().join("sockets/service-c/app.sock");
        fs::create_dir_all(testbed.dir().join("sockets/service-c"))?;
        let mut upstream = Upstream::new()?;
        upstream.listen_unix(&unix, false)?;
        upstream.listen_unix(&testbed.guest_socket("service-a")?, true)?;
        let app = upstream.listen_tcp(None)?.port();
        upstream.serve()?;
        let [haproxy, haproxy_bare, haproxy_grpc] = haproxy::start(&mut testbed, &unix)?;
        let (_, relay_pids) = testbed.start_guest("service-b", Some(app))?;
        let direct = free_address("127.0.1.21")?;
        let grpc = free_address("127.0.1.21")?;

        let relayed = free_address("127.0.1.31")?;
        let on_node = free_address("127.0.1.41")?;
        testbed.write_endpoints(&[
            endpoint("x", "127.0.1.11", false, &[]),
            endpoint("y", "127.0.1.12", false, &[]),
            endpoint("service-a", "127.0.1.21", true, &[mtls_port("http", direct, app), mtls_port("grpc", grpc, app)]),
            endpoint("service-b", "127.0.1.31", false, &[mtls_port("http", relayed, app)]),
            json!({
                "workload_id": "service-c", "tenant": "t", "pod_uid": "service-c", "workload_ip": on_node.ip(),
                "backend": {"uds": {"file": "app.sock"}},
                "ports": [{"name": "http", "port": on_node.port(), "mode": "mtls", "protocol": "http"}],
            }),
        ])?;

        testbed.build_bundle(1, &rules(rule_count))?;
        let nova = testbed.start_nova(CONFIG)?;

        for addr in [direct, grpc, relayed, on_node] {
            testbed.wait_for_port("supervisor", addr)?;
        }

        let ca = &testbed.ca;
        let untrusted = workload_ca("untrusted CA");
        let [x, y, forged] = [(ca, "x"), (ca, "y"), (&untrusted, "x")].map(|(issuer, name)| {
            let identity = issuer.issue_pem_named(name, Some(&spiffe_id(name)), None);
            client_config(&ca.pem(), Some(&identity.combined()))
        });
        let route = |name, addr, callee| Route { name, proxy: nova.clone(), addr, callee };
        let mut nova_relayed = route(NOVA_RELAYED, relayed, "service-b.t.nova");
        nova_relayed.proxy.relay_pids = relay_pids;
        let nova_unix = route("nova, host app", on_node, "service-c.t.nova");
        let nova = route(NOVA, direct, CALLEE);
        let nova_grpc = route(NOVA, grpc, CALLEE);
        let clients = [x?, y?, forged?];
        Ok(Self { testbed, clients, haproxy, haproxy_bare, haproxy_grpc, nova, nova_grpc, nova_relayed, nova_unix })
    }

    /// Returns rows that request `path` through HAProxy and through the supervisor.
    pub(super) fn compare(&self, path: &str) -> [Row; 2] {
        [&self.haproxy, &self.nova].map(|route| self.get(route, path))
    }

    /// Returns a row that requests `path` from the app on the node, which has no relay to limit its connections.
    pub(super) fn host_app(&self, path: &str) -> Row {
        Row { name: "host app", ..self.get(&self.nova_unix, path) }
    }

    /// Returns rows with these names that always hit and always miss the supervisor's decision cache.
    pub(super) fn cache_rows(&self, cached: &'static str, unique: &'static str) -> [Row; 2] {
        [(cached, ORDER), (unique, UNIQUE_ORDER)].map(|(name, path)| Row {
            name,
            baseline: cached,
            ..self.get(&self.nova, path)
        })
    }

    fn get(&self, route: &Route, path: &str) -> Row {
        let denied = if route.name == HAPROXY_BARE { "DELETE /" } else { "GET /v2/orders/42" };
        self.row(route, &request_head(&format!("GET {path}"), route.callee), &request_head(denied, route.callee))
    }

    fn row(&self, route: &Route, request: &str, denied_request: &str) -> Row {
        let plain = Target::new(Transport::Tcp(route.addr), request);
        let [allowed, other, forged] =
            self.clients.clone().map(|client| Target { tls: Some((route.callee, client)), ..plain.clone() });
        let denied = vec![
            (allowed.with_request(denied_request), Denial::ForbiddenOrClosed),
            (other, Denial::ForbiddenOrClosed),
            (forged, Denial::ConnectFails),
        ];
        Row::new(route.name, HAPROXY, &route.proxy, allowed, denied)
    }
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
    rules.extend(
        ["service-a", "service-b", "service-c"].map(|id| rule(id, id, "http", get(&["/v1/orders/**", "/large"]))),
    );
    rules.push(rule("grpc", "service-a", "grpc", json!({"services": ["shop.v1.Orders"], "methods": ["Get"]})));
    json!({"rules": rules})
}
