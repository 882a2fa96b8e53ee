//! Ingress benchmark: compares the supervisor with HAProxy.
//!
//! ```text
//! clients (64, TLS 1.3, client certificates) --+-- HAProxy ----------- Unix socket or TCP --+
//!                                              +-- nova-supervisor --- Unix socket ---------+-- upstream
//!                                              +-- nova-supervisor --- guest link ----------+
//!                                              +-- nova-supervisor --- muxer, nova-relay ---+
//! ```

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use rustls_pki_types::ServerName;
use serde_json::json;
use tokio_rustls::TlsConnector;

use super::case::{Case, Denial, Pattern, Row};
use super::target::{Target, Transport, connector};
use super::testbed::{IdleCase, Proxy, TOKEN, Testbed, WORKERS, first_line, free_address, path_string};
use super::upstream::Upstream;
use crate::lab::files::write_secret;
use crate::lab::pki::Ca;
use crate::lab::spawn::run;

const HAPROXY: usize = 0;
const NOVA: usize = 1;

/// DNS name of the default callee.
const CALLEE: &str = "service-a.t.nova";
/// DNS name of the callee behind the relay.
const CALLEE_BEHIND_RELAY: &str = "service-b.t.nova";
/// DNS name of the callee that runs on the node.
const CALLEE_ON_NODE: &str = "service-c.t.nova";

/// The parameters of one case.
struct CaseSpec {
    id: &'static str,
    title: &'static str,
    clients: usize,
    pattern: Pattern,
    path: &'static str,
    headers: &'static str,
}

const CASES: [CaseSpec; 3] = [
    CaseSpec {
        id: "keep-alive",
        title: "keep-alive",
        clients: 64,
        pattern: Pattern::KeepAlive,
        path: "/v1/orders/42",
        headers: "",
    },
    CaseSpec {
        id: "new-connection",
        title: "new connection per request",
        clients: 64,
        pattern: Pattern::ConnectionPerRequest,
        path: "/v1/orders/42",
        headers: "connection: close\r\n",
    },
    CaseSpec {
        id: "megabyte",
        title: "1 MiB responses",
        clients: 16,
        pattern: Pattern::KeepAlive,
        path: "/large",
        headers: "",
    },
];

/// The CA and client identities for one run.
struct ClientIdentities {
    /// The CA that both proxies trust.
    ca: Ca,
    /// A client that the policy allows.
    allowed: TlsConnector,
    /// A client with a valid certificate but no matching rule.
    denied: TlsConnector,
    /// A client that claims the allowed identity with a certificate from another CA.
    untrusted: TlsConnector,
}

impl ClientIdentities {
    fn new() -> anyhow::Result<Self> {
        let ca = Ca::new("bench CA", Some("spiffe://dev.invalid"))?;
        let untrusted_ca = Ca::new("untrusted CA", Some("spiffe://dev.invalid"))?;
        let (x, y) = ("spiffe://dev.invalid/t/t/w/x", "spiffe://dev.invalid/t/t/w/y");
        Ok(Self {
            allowed: connector(ca.certificate(), Some(&ca.leaf_named("client-x", Some(x), None)?))?,
            denied: connector(ca.certificate(), Some(&ca.leaf_named("client-y", Some(y), None)?))?,
            untrusted: connector(ca.certificate(), Some(&untrusted_ca.leaf_named("client-x", Some(x), None)?))?,
            ca,
        })
    }
}

/// One route through a proxy to the app.
struct Route {
    name: &'static str,
    proxy: usize,
    relayed: bool,
    addr: SocketAddr,
    callee: &'static str,
}

/// Starts the upstream and the proxies.
pub(super) fn start(bins: &Path) -> anyhow::Result<Testbed> {
    let clients = ClientIdentities::new()?;
    let mut testbed = Testbed::new()?;
    let path = testbed.dir().to_owned();
    for dir in ["guests/pod-x", "guests/pod-y", "guests/pod-a", "guests/pod-b", "sockets/pod-c"] {
        fs::create_dir_all(path.join(dir))?;
    }
    let unix = path.join("sockets/pod-c/app.sock");
    let mut upstream = Upstream::new()?;
    upstream.listen_unix(&unix, false)?;
    upstream.listen_unix(&path.join("guests/pod-a/v.sock"), true)?;
    let app = upstream.listen_tcp(None)?;
    upstream.serve()?;
    let (unix_frontend, tcp_frontend) = start_haproxy(&mut testbed, &clients, &unix, app)?;
    let relay = json!({"proxy_port": free_address("127.0.0.1")?.port(), "ingress": [{"tcp": app.port()}]});
    let relay_pids = testbed.start_guest(bins, "pod-b", &relay)?;
    let (direct, relayed) = (free_address("127.0.1.21")?, free_address("127.0.1.31")?);
    let on_node = free_address("127.0.1.41")?;
    let endpoints = endpoints(direct, relayed, app.port()) + &endpoint_on_node(on_node);
    let nova = testbed.start_nova(bins, &clients.ca, (&endpoints, &rules()), SOCKETS_CONFIG)?;
    testbed.proxies.push(Proxy { pids: vec![nova], relay_pids });
    let routes = [
        Route { name: "HAProxy, Unix socket", proxy: HAPROXY, relayed: false, addr: unix_frontend, callee: CALLEE },
        Route { name: "HAProxy, TCP", proxy: HAPROXY, relayed: false, addr: tcp_frontend, callee: CALLEE },
        Route { name: "nova, Unix socket", proxy: NOVA, relayed: false, addr: on_node, callee: CALLEE_ON_NODE },
        Route { name: "nova, guest link", proxy: NOVA, relayed: false, addr: direct, callee: CALLEE },
        Route {
            name: "nova, framed, through nova-relay",
            proxy: NOVA,
            relayed: true,
            addr: relayed,
            callee: CALLEE_BEHIND_RELAY,
        },
    ];
    for route in &routes {
        testbed.wait_for_port(route.name, route.addr)?;
    }
    testbed.cases = CASES.iter().map(|spec| build_case(spec, &routes, &clients)).collect::<anyhow::Result<_>>()?;
    for route in [&routes[0], &routes[3]] {
        let target = build_target(&CASES[0], route, &clients.allowed)?;
        testbed.idle.push(IdleCase { name: route.name, proxy: route.proxy, target });
    }
    Ok(testbed)
}

fn build_case(spec: &CaseSpec, routes: &[Route], clients: &ClientIdentities) -> anyhow::Result<Case> {
    let rows = routes.iter().map(|route| {
        let denied = vec![
            (build_target(spec, route, &clients.denied)?, Denial::ForbiddenOrClosed),
            (build_target(spec, route, &clients.untrusted)?, Denial::ConnectFails),
        ];
        let audit_kind = (route.proxy == NOVA).then_some("request");
        let target = build_target(spec, route, &clients.allowed)?;
        Ok(Row { name: route.name, proxy: route.proxy, relayed: route.relayed, target, denied, audit_kind })
    });
    let rows = rows.collect::<anyhow::Result<_>>()?;
    Ok(Case { id: spec.id, title: spec.title, clients: spec.clients, pattern: spec.pattern, rows })
}

fn build_target(spec: &CaseSpec, route: &Route, connector: &TlsConnector) -> anyhow::Result<Target> {
    let CaseSpec { path, headers, .. } = spec;
    let host = route.callee;
    let request =
        format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nuser-agent: nova-lab\r\naccept: */*\r\n{headers}\r\n");
    let tls = Some((ServerName::try_from(host)?, connector.clone()));
    Ok(Target { transport: Transport::Tcp(route.addr), tunnel: None, tls, request: request.into() })
}

fn start_haproxy(
    testbed: &mut Testbed,
    clients: &ClientIdentities,
    unix: &Path,
    app: SocketAddr,
) -> anyhow::Result<(SocketAddr, SocketAddr)> {
    let dir = testbed.dir().to_owned();
    fs::write(dir.join("ca.pem"), clients.ca.certificate())?;
    write_secret(&dir.join("server.pem"), &clients.ca.leaf_named(CALLEE, None, Some(CALLEE))?)?;
    let (unix_frontend, tcp_frontend) = (free_address("127.0.0.1")?, free_address("127.0.0.1")?);
    let mut config = format!(
        "global\n  nbthread {WORKERS}\n  maxconn 4000\n  ssl-default-bind-options ssl-min-ver TLSv1.3 no-tls-tickets\n  \
         tune.ssl.cachesize 0\ndefaults\n  mode http\n  timeout client 60s\n  timeout server 60s\n  \
         timeout connect 5s\n  http-reuse always\n"
    );
    for (name, listen, server) in
        [("unix", unix_frontend, format!("unix@{}", unix.display())), ("tcp", tcp_frontend, app.to_string())]
    {
        config.push_str(&format!(
            "frontend in_{name}\n  bind {listen} ssl crt {0}/server.pem ca-file {0}/ca.pem verify required alpn \
             http/1.1\n  acl x ssl_c_s_dn(cn) -m str client-x\n  acl get method GET\n  \
             http-request deny unless x get\n  default_backend to_{name}\nbackend to_{name}\n  server a {server}\n",
            dir.display()
        ));
    }
    let file = dir.join("haproxy.cfg");
    fs::write(&file, config)?;
    testbed.versions.push(first_line(&run(Command::new("haproxy").arg("-v"))?.stdout));
    let pid = testbed.start("haproxy", &["haproxy", "-db", "-f", &path_string(&file)])?;
    testbed.proxies.push(Proxy { pids: vec![pid], relay_pids: Vec::new() });
    Ok((unix_frontend, tcp_frontend))
}

/// Returns rules that let x call each callee.
fn rules() -> String {
    let rule = |letter| {
        format!(
            "  - id: x-to-{letter}\n    tenant: t\n    from: {{ workload: x }}\n    \
             to: {{ workload: service-{letter}, port: https }}\n    \
             http: {{ methods: [GET], paths: [\"/v1/orders/**\", /large] }}\n"
        )
    };
    format!("rules:\n{}", ["a", "b", "c"].map(rule).concat())
}

/// The benchmark runs without the CSI driver, so the socket directory is on an ordinary file system.
const SOCKETS_CONFIG: &str = "
[sockets]
root = \"sockets\"
any_file_system = true
";

fn endpoints(direct: SocketAddr, relayed: SocketAddr, app_port: u16) -> String {
    let token = hex::encode(TOKEN);
    let caller = |id: &str, ip: &str| {
        format!(
            "  - workload_id: {id}\n    tenant: t\n    pod_uid: pod-{id}\n    generation: 1\n    workload_ip: {ip}\n    \
             backend: {{ hybrid: {{ file: v.sock, half_close: false }} }}\n    ports: []\n    state: ready\n    \
             boot_token: {token}\n"
        )
    };
    let callee = |letter: &str, addr: SocketAddr, half_close: bool| {
        format!(
            "  - workload_id: service-{letter}\n    tenant: t\n    pod_uid: pod-{letter}\n    generation: 1\n    \
             workload_ip: {}\n    backend: {{ hybrid: {{ file: v.sock, half_close: {half_close} }} }}\n    ports:\n      \
             - {{ name: https, port: {}, target_port: {app_port}, mode: mtls, protocol: http }}\n    state: ready\n    \
             boot_token: {token}\n    limits: {{ max_connections: 4000 }}\n",
            addr.ip(),
            addr.port()
        )
    };
    ["endpoints:\n".to_owned(), caller("x", "127.0.1.11"), caller("y", "127.0.1.12"), callee("a", direct, true)]
        .concat()
        + &callee("b", relayed, false)
}

fn endpoint_on_node(addr: SocketAddr) -> String {
    format!(
        "  - workload_id: service-c\n    tenant: t\n    pod_uid: pod-c\n    generation: 1\n    workload_ip: {}\n    \
         backend: {{ uds: {{ file: app.sock }} }}\n    ports:\n      - {{ name: https, port: {}, mode: mtls, protocol: http }}\n    \
         state: ready\n    limits: {{ max_connections: 4000 }}\n",
        addr.ip(),
        addr.port()
    )
}

/// Introduction to this suite's section of the report.
pub(super) const DESCRIPTION: &str = "64 clients (16 for 1 MiB responses) using TLS 1.3 with P-256 client certificates and no resumption. \
     Clients, proxy and app share the same cores, so requests/s is only indicative; the primary metric is CPU \
     time per request. Each proxy runs two threads. Before measuring, each is checked to allow the client in \
     its rule and to deny both another client and a certificate from another CA.\n\n- HAProxy: client \
     certificate required, ACL on its CN and on the method, no access log, no added headers.\n- nova: SPIFFE \
     ID authentication, HTTP framing validation, path canonicalization, one decision per request (signed \
     bundle, Rego), identity header replacement, and an audit file with one record per request. The benchmark \
     fails if a record is missing.\n- CPU is the user and system time of all threads of the proxy process. \
     *guest link*: the app responds to the link hello itself, so there is one hop, as with HAProxy. *Unix \
     socket*: the app runs on the node, and its socket is reopened for each connection, by descriptor and \
     without following symlinks. *through nova-relay*: traffic also passes through an emulated muxer and the \
     real relay, with framing; their additional CPU time is shown after the plus sign.\n- ratio: CPU time per \
     request divided by that of HAProxy over a Unix socket in the same round, as median and range.\n- RSS: \
     one process serves all nova rows, and one serves both HAProxy rows.\n";
