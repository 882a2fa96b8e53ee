//! Egress benchmark: compares the supervisor with Envoy as a forward proxy.
//!
//! ```text
//! clients --+-- Envoy ---------------------------------------+
//!           +-- nova-relay, framed link, nova-supervisor ----+-- upstream, plain or TLS
//! ```

mod envoy;

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use nova_programs::block_on;
use nova_proto::hello::HelloKind;
use nova_testkit::pki::Ca;
use nova_testkit::workspace_binary;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::Args;
use super::case::{Case, Denial, ENVOY, NOVA, Pattern, Row, Suite};
use super::measure::{idle_memory, under_load};
use super::table::{Metric, Table};
use super::target::{ORDER, Target, Transport, client_config, request_head};
use super::testbed::{Link, Proxy, Testbed, endpoint, free_address, path_string};
use super::upstream::{BEARER_TOKEN, Upstream};
use crate::lab::files::write_secret;

pub(super) const WITH_CREDENTIAL: &str = "credential";
pub(super) const WITHOUT_CREDENTIAL: &str = "no credential";

pub(super) const SUITE: Suite = Suite {
    name: "egress",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "plain", title: "Proxy requests, plaintext upstream", run: plain },
        Case { id: "credential", title: "Credential injection, TLS upstream", run: credential },
        Case { id: "intercepted", title: "TLS interception, TLS upstream", run: intercepted },
        Case { id: "events", title: "Streamed events, with and without a credential", run: events },
        Case { id: "new-tunnel", title: "New tunnel per request", run: new_tunnel },
        Case { id: "download", title: "Bulk download in one tunnel", run: download },
        Case { id: "upload", title: "Bulk upload in one tunnel", run: upload },
        Case {
            id: "idle-proxy",
            title: "Memory per idle proxy connection",
            run: |args| idle_memory(args, IDLE_COUNT, Egress::start, |egress| egress.plain_requests().into()),
        },
        Case {
            id: "idle-tunnel",
            title: "Memory per idle tunnel",
            run: |args| idle_memory(args, IDLE_COUNT, Egress::start, |egress| egress.tunnels("GET", ORDER).into()),
        },
    ],
};

/// Connections per step of the memory measurement. From 660, the supervisor closes a guest's idle HTTP connections.
const IDLE_COUNT: usize = 300;
const EVENT_STREAMS: usize = 16;
const CALLER: &str = "x";
const ORDERS_PATH: &str = "/v1/orders/";
const LOCKED_PATH: &str = "/v1/locked";

/// The upstream's ports. All host names resolve to the same upstream; the name only selects the policy rule.
struct Hosts {
    plain_port: u16,
    tls_port: u16,
}

impl Hosts {
    fn plain_host(&self) -> String {
        format!("plain.bench.test:{}", self.plain_port)
    }

    fn raw_host(&self) -> String {
        format!("raw.bench.test:{}", self.plain_port)
    }

    fn credential_host(&self) -> String {
        format!("key.bench.test:{}", self.tls_port)
    }

    fn intercept_host(&self) -> String {
        format!("look.bench.test:{}", self.tls_port)
    }
}

/// The running proxies.
struct Egress {
    testbed: Testbed,
    hosts: Hosts,
    /// The CA of the upstream, and of Envoy's TLS listener.
    web_ca: Ca,
    envoy: Proxy,
    nova: Proxy,
    relay: SocketAddr,
}

fn plain(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    under_load(args, egress.plain_requests())
}

fn credential(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    let rows = egress.requests(envoy::CREDENTIAL_SOCKET, &egress.hosts.credential_host(), LOCKED_PATH);
    under_load(args, rows)
}

/// Measures TLS interception. Envoy terminates TLS without a tunnel, which does not affect its cost per request.
fn intercepted(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    let host = egress.hosts.intercept_host();
    let pod_ca = fetch_pod_ca(&egress.testbed.direct_link(CALLER))?;
    let web_ca = egress.web_ca.pem();

    let row = |(name, proxy, transport), tunnel, ca: &str| {
        let tls = Some(("look.bench.test", client_config(ca, None)?));
        let target = Target { transport, tunnel, tls, request: request_head(&format!("GET {ORDER}"), &host).into() };
        let denied = ["POST /v1/orders/42", "GET /v2/orders/42"]
            .map(|request| (target.with_request(&request_head(request, &host)), Denial::ForbiddenOrClosed));
        anyhow::Ok(Row::new(name, ENVOY, proxy, target, denied.into()))
    };

    let [envoy, nova] = egress.routes(envoy::INTERCEPT_SOCKET);
    under_load(args, [row(envoy, None, &web_ca)?, row(nova, Some(host.clone()), &pod_ca)?])
}

/// Measures the scan of a streamed response for an echo of the credential. Both rows are intercepted.
fn events(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    let config = client_config(&fetch_pod_ca(&egress.testbed.direct_link(CALLER))?, None)?;

    let row = |name, server_name: &'static str, path: &str| {
        let host = format!("{server_name}:{}", egress.hosts.tls_port);
        let request = request_head(&format!("GET {path}"), &host).into();
        let tls = Some((server_name, Arc::clone(&config)));
        let target = Target { transport: Transport::Tcp(egress.relay), tunnel: Some(host), tls, request };

        let row = Row::new(name, WITHOUT_CREDENTIAL, &egress.nova, target, Vec::new());
        Row { pattern: Pattern::Events, connections: EVENT_STREAMS, audit_kind: None, ..row }
    };

    let plain = row(WITHOUT_CREDENTIAL, "look.bench.test", "/v1/events");
    let mut table = under_load(args, [plain, row(WITH_CREDENTIAL, "model.bench.test", "/v1/locked/events")])?;

    // The server's interval determines these.
    table.remove_column(Metric::P50Ms);
    table.remove_column(Metric::P99Ms);
    Ok(table)
}

fn new_tunnel(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    let rows = egress.tunnels("GET", ORDER);
    under_load(args, rows.map(|row| Row { pattern: Pattern::ConnectionPerRequest, audit_kind: Some("close"), ..row }))
}

fn download(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    under_load(
        args,
        egress.tunnels("GET", "/huge").map(|row| Row { pattern: Pattern::Download, connections: 1, ..row }),
    )
}

fn upload(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    let rows = egress.tunnels("POST", "/sink").map(|row| {
        let target = row.target.with_header(&format!("content-length: {}", u64::MAX >> 8));
        Row { target, pattern: Pattern::Upload, connections: 1, ..row }
    });
    under_load(args, rows)
}

impl Egress {
    /// Starts the upstream and the proxies.
    fn start(args: &Args) -> anyhow::Result<Self> {
        let mut testbed = Testbed::new(args)?;
        let dir = testbed.dir();
        let web_ca = Ca::permanent("web CA", None);
        let identity = web_ca.issue_pem(None, Some("*.bench.test")).combined();
        fs::write(dir.join("web-ca.pem"), web_ca.pem())?;
        write_secret(&dir.join("web.pem"), &identity)?;
        fs::create_dir(dir.join("credentials"))?;
        write_secret(&dir.join("credentials/key"), BEARER_TOKEN)?;
        let mut upstream = Upstream::new()?;
        let hosts =
            Hosts { plain_port: upstream.listen_tcp(None)?.port(), tls_port: upstream.listen_tls(&identity)?.port() };
        upstream.serve()?;
        let dns = start_dns(&mut testbed)?;
        let envoy = envoy::start(&mut testbed, &args.envoy, &hosts, dns)?;

        let mut caller = endpoint(CALLER, "127.0.1.11", Link::Framed, &[]);
        caller["credentials"] = json!(["key"]);
        testbed.write_endpoints(&[caller])?;
        let (relay, relay_pid) = testbed.start_guest(CALLER, Link::Framed, None)?;

        testbed.build_bundle(1, &rules(&hosts))?;
        let nova = testbed
            .start_nova(&format!("[resolver]\nservers = [\"{dns}\"]\n[credentials]\ndir = \"credentials\"\n"))?;

        let nova = Proxy { other_pids: vec![relay_pid], ..nova };
        let mut egress = Self { testbed, hosts, web_ca, envoy, nova, relay };
        for row in egress.plain_requests() {
            egress.testbed.wait_for_response(&row.target)?;
        }

        Ok(egress)
    }

    fn routes(&self, envoy_socket: &str) -> [(&'static str, &Proxy, Transport); 2] {
        [
            (ENVOY, &self.envoy, Transport::Unix(self.testbed.dir().join(envoy_socket))),
            (NOVA, &self.nova, Transport::Tcp(self.relay)),
        ]
    }

    fn plain_requests(&self) -> [Row; 2] {
        self.requests(envoy::PLAIN_SOCKET, &self.hosts.plain_host(), ORDER)
    }

    /// Returns rows that send absolute-form requests.
    fn requests(&self, envoy_socket: &str, host: &str, path: &str) -> [Row; 2] {
        let other_host = format!("other.{}", host.split_once('.').unwrap_or_default().1);
        self.routes(envoy_socket).map(|(name, proxy, transport)| {
            let send = |method: &str, host: &str, path: &str| {
                Target::new(transport.clone(), &request_head(&format!("{method} http://{host}{path}"), host))
            };
            let denied = [send("POST", host, path), send("GET", host, "/v2/orders/42"), send("GET", &other_host, path)];
            let denied = denied.map(|target| (target, Denial::ForbiddenOrClosed));
            Row::new(name, ENVOY, proxy, send("GET", host, path), denied.into())
        })
    }

    /// Returns rows that send requests inside an opaque tunnel.
    fn tunnels(&self, method: &str, path: &str) -> [Row; 2] {
        let request = request_head(&format!("{method} {path}"), &self.hosts.raw_host());
        self.routes(envoy::PLAIN_SOCKET).map(|(name, proxy, transport)| {
            let to = |authority| Target { tunnel: Some(authority), ..Target::new(transport.clone(), &request) };
            let denied = vec![(to(format!("other.bench.test:{}", self.hosts.plain_port)), Denial::ConnectFails)];
            Row { audit_kind: None, ..Row::new(name, ENVOY, proxy, to(self.hosts.raw_host()), denied) }
        })
    }
}

fn start_dns(testbed: &mut Testbed) -> anyhow::Result<SocketAddr> {
    let addr = free_address("127.0.0.1")?;
    let program = path_string(&workspace_binary("nova-lab"));
    let listen = addr.to_string();
    let records = ["plain", "raw", "key", "look", "model"].map(|name| format!("{name}.bench.test=127.0.0.1"));
    let mut argv = vec![program.as_str(), "dns", "--listen", &listen];
    argv.extend(records.iter().flat_map(|record| ["--record", record.as_str()]));
    testbed.start("dns", &argv)?;

    // The DNS server also listens on TCP.
    testbed.wait_for_port("dns", addr)?;
    Ok(addr)
}

/// Fetches the pod CA from the supervisor over the guest link.
fn fetch_pod_ca(transport: &Transport) -> anyhow::Result<String> {
    block_on(async {
        let mut stream = transport.open(HelloKind::Trust).await?;
        let mut pem = vec![0; usize::try_from(stream.read_u32().await?)?];
        stream.read_exact(&mut pem).await?;
        Ok(String::from_utf8(pem)?)
    })
}

fn rules(hosts: &Hosts) -> Value {
    let plain = |name| json!({"external": format!("{name}.bench.test"), "port": hosts.plain_port});
    let tls = |name| json!({"external": format!("{name}.bench.test"), "port": hosts.tls_port, "ca": "web-ca"});

    let from = json!({"workload": CALLER});
    let http = json!({"methods": ["GET"], "paths": ["/v1/**"]});
    json!({
        "external_cas": [{"name": "web-ca", "pem_file": "web-ca.pem"}],
        "credentials": [{"name": "key", "form": "bearer", "hosts": ["key.bench.test", "model.bench.test"], "owner": "bench"}],
        "rules": [
            {"id": "plain", "tenant": "t", "from": from, "to": plain("plain"), "http": http, "tls": "none"},
            {"id": "key", "tenant": "t", "from": from, "to": tls("key"), "http": http, "credential": "key"},
            {"id": "look", "tenant": "t", "from": from, "to": tls("look"), "http": http, "tls": "intercept"},
            {"id": "model", "tenant": "t", "from": from, "to": tls("model"), "http": http, "tls": "intercept", "credential": "key"},
            {"id": "raw", "tenant": "t", "from": from, "to": plain("raw")},
        ],
    })
}
