//! Ingress benchmark: compares the supervisor with other mTLS terminators.
//!
//! ```text
//! clients (TLS 1.3, client certificates) --+-- a peer ------------ Unix socket ----------------+
//!                                          +-- nova-supervisor --- framed link, nova-relay ----+-- upstream
//!                                          +-- nova-supervisor --- unframed link --------------+
//! ```

use std::fs;
use std::sync::Arc;

use anyhow::Context;
use nova_testkit::tokens::{ISSUER, IssuerKey, now, sign};
use rustls::ClientConfig;
use serde_json::{Value, json};

use super::Args;
use super::case::{Case, Denial, ENVOY, GHOSTUNNEL, HAPROXY, NGINX, NOVA, NOVA_NO_RELAY, Pattern, Row, Suite};
use super::measure::{idle_memory, under_load};
use super::peers::{CALLEE, Protocol, Route, TlsFiles, envoy, ghostunnel, haproxy, nginx};
use super::table::Table;
use super::target::{ORDER, Target, Transport, UNCACHED_ORDER, UNIQUE_ORDER, client_config, request_head};
use super::testbed::{Link, Proxy, Testbed, endpoint, free_address, mtls_port, path_string, spiffe_id, workload_ca};
use super::upstream::Upstream;

pub(super) const REPEATED: &str = "repeated";
pub(super) const NEW_ID: &str = "new ID";
pub(super) const UNCACHED: &str = "uncached";
pub(super) const CERTIFICATE: &str = "certificate";
pub(super) const TOKEN: &str = "token";

pub(super) const SUITE: Suite = Suite {
    name: "ingress",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "keep-alive", title: "Keep-alive requests", run: keep_alive },
        Case { id: "tcp", title: "Round trips on a TCP port", run: tcp },
        Case { id: "grpc", title: "Unary gRPC calls", run: grpc },
        Case { id: "new-connection", title: "New connection per request", run: new_connection },
        Case { id: "token", title: "A bearer token in place of a certificate", run: token },
        Case { id: "unique-path", title: "A different path in every request", run: unique_path },
        Case {
            id: "idle-mtls",
            title: "Memory per idle mTLS connection",
            run: |args| {
                idle_memory(args, 1000, Ingress::start, |ingress| ingress.get(&[HAPROXY, NOVA_NO_RELAY], ORDER))
            },
        },
    ],
};

pub(super) const NOVA_HOST_APP: &str = "nova, host app";
const HTTP_PROXIES: [&str; 5] = [HAPROXY, NGINX, ENVOY, NOVA, NOVA_NO_RELAY];
/// The benchmark runs without the CSI driver, so the socket directory is on an ordinary file system.
const CONFIG: &str = r#"
[sockets]
root = "sockets"
any_file_system = true
[[tokens]]
issuer = "https://issuer.test"
audiences = ["orders"]
jwks = "jwks.json"
algorithms = ["ES256"]
"#;

/// The running proxies and the routes through them.
pub(super) struct Ingress {
    testbed: Testbed,
    /// An allowed client, one without a rule, and one that has the allowed identity from another CA.
    clients: [Arc<ClientConfig>; 3],
    routes: Vec<Route>,
    issuer_key: IssuerKey,
}

fn keep_alive(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    under_load(args, ingress.get(&HTTP_PROXIES, ORDER))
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

    let rows = ingress.routes(Protocol::Grpc, &HTTP_PROXIES).map(|route| {
        let [allowed, denied] =
            ["Get", "Delete"].map(|method| format!("https://{}/shop.v1.Orders/{method}", route.callee));
        ingress.row(route, &allowed, Some(&denied))
    });
    under_load(args, rows.map(|row| Row { pattern: Pattern::Grpc, connections: 16, ..row }))
}

fn new_connection(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let rows = ingress.get(&[HAPROXY, NGINX, ENVOY, NOVA], ORDER).into_iter().map(|row| {
        let target = row.target.with_header("connection: close");
        Row { target, pattern: Pattern::ConnectionPerRequest, ..row }
    });
    under_load(args, rows)
}

fn token(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let with_certificate = ingress.path_rows(&[(CERTIFICATE, ORDER)]).pop().context("no route for a certificate")?;
    let with_token = ingress.get(&[TOKEN], ORDER).pop().context("no route for a token")?;

    let tls = Some((CALLEE, client_config(&ingress.testbed.ca.pem(), None)?));
    let anonymous = Target { tls, ..with_token.target.clone() };
    let authorize = |scope| anonymous.with_header(&format!("authorization: Bearer {}", ingress.issue_token(scope)));

    let denied = vec![(authorize("openid profile"), Denial::ForbiddenOrClosed)];
    let with_token = Row { target: authorize("openid profile orders.read"), denied, ..with_token };
    under_load(args, [with_certificate, with_token].map(|row| Row { baseline: CERTIFICATE, ..row }))
}

fn unique_path(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    under_load(args, ingress.path_rows(&[(REPEATED, ORDER), (NEW_ID, UNIQUE_ORDER), (UNCACHED, UNCACHED_ORDER)]))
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

        let issuer_key = IssuerKey::ec("bench");
        fs::write(testbed.dir().join("jwks.json"), json!({"keys": [issuer_key.jwk()]}).to_string())?;

        let mut routes = start_peers(&mut testbed, args, &path_string(&socket))?;
        routes.extend(start_nova(&mut testbed, app_port, rule_count)?);

        let ca = testbed.ca.as_ref();
        let untrusted = workload_ca("untrusted CA");
        let [x, y, forged] = [(ca, "x"), (ca, "y"), (&untrusted, "x")].map(|(issuer, name)| {
            let identity = issuer.issue_pem_named(name, Some(&spiffe_id(name)), None);
            client_config(&ca.pem(), Some(&identity.combined()))
        });

        Ok(Self { testbed, clients: [x?, y?, forged?], routes, issuer_key })
    }

    /// Returns rows that request `path` on the HTTP routes with these names.
    pub(super) fn get(&self, names: &[&str], path: &str) -> Vec<Row> {
        let mut rows = Vec::new();
        for route in self.routes(Protocol::Http, names) {
            let allowed = request_head(&format!("GET {path}"), route.callee);
            rows.push(self.row(route, &allowed, Some(&request_head("GET /v2/orders/42", route.callee))));
        }
        rows
    }

    /// Returns a row through the supervisor alone for each name and path.
    pub(super) fn path_rows(&self, paths: &[(&'static str, &str)]) -> Vec<Row> {
        let mut rows = Vec::new();
        for &(name, path) in paths {
            rows.extend(self.get(&[NOVA_NO_RELAY], path).into_iter().map(|row| Row {
                name,
                baseline: REPEATED,
                ..row
            }));
        }
        rows
    }

    /// Returns an access token with the usual claims of RFC 9068.
    fn issue_token(&self, scope: &str) -> String {
        let claims = json!({
            "iss": ISSUER, "sub": "5ba552d6-7c1e-4f0b-9d3a-2e8f41c6b790", "aud": "orders", "client_id": "shop-web",
            "iat": now(), "exp": now() + 3600, "jti": "dbe39bf3a3ba4238a513f51d6e1691c4", "scope": scope,
        });
        sign(&self.issuer_key.header(), &claims, &self.issuer_key)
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
    routes.extend(envoy::start(testbed, &args.envoy, &files, &json!({"pipe": {"path": socket}}))?);
    if let Some(program) = &args.ghostunnel {
        routes.push(ghostunnel::start(testbed, program, &files, socket)?);
    }

    Ok(routes)
}

fn start_nova(testbed: &mut Testbed, app: u16, rule_count: u32) -> anyhow::Result<Vec<Route>> {
    let http = free_address("127.0.1.21")?;
    let grpc = free_address("127.0.1.21")?;
    let edge = free_address("127.0.1.21")?;
    let relayed_http = free_address("127.0.1.31")?;
    let relayed_grpc = free_address("127.0.1.31")?;
    let relayed_tcp = free_address("127.0.1.31")?;
    let on_node = free_address("127.0.1.41")?;

    let edge_port = json!({"name": "edge", "port": edge.port(), "target_port": app, "mode": "tls", "protocol": "http"});
    let ports = [mtls_port("http", http, app), mtls_port("grpc", grpc, app), edge_port];
    let relayed_ports = [
        mtls_port("http", relayed_http, app),
        mtls_port("grpc", relayed_grpc, app),
        mtls_port("tcp", relayed_tcp, app),
    ];
    testbed.write_endpoints(&[
        endpoint("x", "127.0.1.11", Link::Unframed, &[]),
        endpoint("y", "127.0.1.12", Link::Unframed, &[]),
        endpoint("service-a", "127.0.1.21", Link::Unframed, &ports),
        endpoint("service-b", "127.0.1.31", Link::Framed, &relayed_ports),
        json!({
            "workload_id": "service-c", "tenant": "t", "pod_uid": "service-c", "workload_ip": on_node.ip(),
            "backend": {"uds": {"file": "app.sock"}},
            "ports": [{"name": "http", "port": on_node.port(), "mode": "mtls", "protocol": "http"}],
        }),
    ])?;

    let (_, relay) = testbed.start_guest("service-b", Link::Framed, Some(app))?;
    testbed.build_bundle(1, &rules(rule_count))?;
    let nova = testbed.start_nova(CONFIG)?;

    let with_relay = Proxy { other_pids: vec![relay], ..nova.clone() };
    let relayed =
        |protocol, addr| Route { callee: "service-b.t.nova", ..Route::new(NOVA, protocol, &with_relay, addr) };
    let routes = vec![
        relayed(Protocol::Http, relayed_http),
        relayed(Protocol::Grpc, relayed_grpc),
        relayed(Protocol::Tcp, relayed_tcp),
        Route::new(NOVA_NO_RELAY, Protocol::Http, &nova, http),
        Route::new(NOVA_NO_RELAY, Protocol::Grpc, &nova, grpc),
        Route::new(TOKEN, Protocol::Http, &nova, edge),
        Route { callee: "service-c.t.nova", ..Route::new(NOVA_HOST_APP, Protocol::Http, &nova, on_node) },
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
    rules.extend(["service-a", "service-b"].map(|id| rule(id, id, "http", get(&["/v1/orders/**"]))));

    let with_floods = json!({"methods": ["GET", "POST"], "paths": ["/v1/orders/**", "/endless/*", "/sink"]});
    rules.push(rule("service-c", "service-c", "http", with_floods));
    for callee in ["service-a", "service-b"] {
        let methods = json!({"services": ["shop.v1.Orders"], "methods": ["Get"]});
        rules.push(rule(&format!("{callee}-grpc"), callee, "grpc", methods));
    }

    let reader = json!({"jwt": {"issuer": ISSUER, "claims": {"scope": ["orders.read"]}}});
    let edge_port = json!({"workload": "service-a", "port": "edge"});
    rules.push(json!({"id": "token", "tenant": "t", "from": reader, "to": edge_port, "http": get(&["/v1/orders/**"])}));

    let tcp_port = json!({"workload": "service-b", "port": "tcp"});
    rules.push(json!({"id": "tcp", "tenant": "t", "from": {"workload": "x"}, "to": tcp_port}));
    json!({"rules": rules})
}
