//! Egress benchmark: compares the supervisor with Envoy as a forward proxy.
//!
//! ```text
//! clients --+-- Envoy ------------- Unix socket ---------+
//!           +-- nova-supervisor --- guest link ----------+-- upstream, plain or TLS
//!           +-- nova-relay, muxer, nova-supervisor ------+
//! ```

mod envoy;

use std::fs;
use std::net::SocketAddr;

use nova_programs::block_on;
use nova_proto::hello::HelloKind;
use nova_testkit::pki::Ca;
use nova_testkit::workspace_binary;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::Args;
use super::case::{Case, Denial, ENVOY, NOVA, NOVA_RELAYED, Pattern, Row, Suite};
use super::measure::{idle_memory, under_load};
use super::table::Table;
use super::target::{ORDER, Target, Transport, client_config, request_head};
use super::testbed::{Proxy, Testbed, endpoint, free_address, path_string};
use super::upstream::{BEARER_TOKEN, Upstream};
use crate::lab::files::write_secret;

pub(super) const SUITE: Suite = Suite {
    name: "egress",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "plain", title: "Proxy requests, plaintext upstream", run: plain },
        Case { id: "tls", title: "Proxy requests, TLS upstream", run: tls },
        Case { id: "credential", title: "Credential injection, TLS upstream", run: credential },
        Case { id: "intercepted", title: "TLS interception, TLS upstream", run: intercepted },
        Case { id: "new-tunnel", title: "New tunnel per request", run: new_tunnel },
        Case { id: "download", title: "Bulk download in one tunnel", run: download },
        Case { id: "upload", title: "Bulk upload in one tunnel", run: upload },
        Case {
            id: "idle-proxy",
            title: "Memory per idle proxy connection",
            run: |args| idle_memory(args, IDLE_COUNT, Egress::start, |egress| without_relay(egress.plain_requests())),
        },
        Case {
            id: "idle-tunnel",
            title: "Memory per idle tunnel",
            run: |args| {
                idle_memory(args, IDLE_COUNT, Egress::start, |egress| without_relay(egress.tunnels("GET", ORDER)))
            },
        },
    ],
};

/// Connections per step of the memory measurement. From 660, the supervisor closes a guest's idle HTTP connections.
const IDLE_COUNT: usize = 300;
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

    fn tls_host(&self) -> String {
        format!("tls.bench.test:{}", self.tls_port)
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
    nova_relayed: Proxy,
    relay: SocketAddr,
}

fn plain(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    under_load(args, egress.plain_requests())
}

fn tls(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    under_load(args, without_relay(egress.requests(envoy::TLS_SOCKET, &egress.hosts.tls_host(), ORDER)))
}

fn credential(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    let rows = egress.requests(envoy::CREDENTIAL_SOCKET, &egress.hosts.credential_host(), LOCKED_PATH);
    under_load(args, without_relay(rows))
}

/// Measures TLS interception. Envoy terminates TLS without a tunnel, which does not affect its cost per request.
fn intercepted(args: &Args) -> anyhow::Result<Table> {
    let egress = Egress::start(args)?;
    let host = egress.hosts.intercept_host();
    let pod_ca = fetch_pod_ca(&egress.testbed.guest_link("x"))?;
    let web_ca = egress.web_ca.pem();

    let row = |(name, proxy, transport), tunnel, ca: &str| {
        let tls = Some(("look.bench.test", client_config(ca, None)?));
        let target = Target { transport, tunnel, tls, request: request_head(&format!("GET {ORDER}"), &host).into() };
        let denied = ["POST /v1/orders/42", "GET /v2/orders/42"]
            .map(|request| (target.with_request(&request_head(request, &host)), Denial::ForbiddenOrClosed));
        anyhow::Ok(Row::new(name, ENVOY, proxy, target, denied.into()))
    };

    let [envoy, nova, _] = egress.routes(envoy::INTERCEPT_SOCKET);
    under_load(args, [row(envoy, None, &web_ca)?, row(nova, Some(host.clone()), &pod_ca)?])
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

fn without_relay([envoy, nova, _]: [Row; 3]) -> Vec<Row> {
    vec![envoy, nova]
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
        testbed.write_endpoints(&[caller("x", "127.0.1.11", true), caller("y", "127.0.1.12", false)])?;
        testbed.build_bundle(1, &rules(&hosts))?;
        let nova = testbed
            .start_nova(&format!("[resolver]\nservers = [\"{dns}\"]\n[credentials]\ndir = \"credentials\"\n"))?;

        let (relay, other_pids) = testbed.start_guest("y", None)?;
        let nova_relayed = Proxy { other_pids, ..nova.clone() };
        let mut egress = Self { testbed, hosts, web_ca, envoy, nova, nova_relayed, relay };
        for row in egress.plain_requests() {
            egress.testbed.wait_for_response(&row.target)?;
        }

        Ok(egress)
    }

    fn routes(&self, envoy_socket: &str) -> [(&'static str, &Proxy, Transport); 3] {
        [
            (ENVOY, &self.envoy, Transport::Unix(self.testbed.dir().join(envoy_socket))),
            (NOVA, &self.nova, self.testbed.guest_link("x")),
            (NOVA_RELAYED, &self.nova_relayed, Transport::Tcp(self.relay)),
        ]
    }

    fn plain_requests(&self) -> [Row; 3] {
        self.requests(envoy::PLAIN_SOCKET, &self.hosts.plain_host(), ORDER)
    }

    /// Returns rows that send absolute-form requests.
    fn requests(&self, envoy_socket: &str, host: &str, path: &str) -> [Row; 3] {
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
    fn tunnels(&self, method: &str, path: &str) -> [Row; 3] {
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
    let records = ["plain", "raw", "tls", "key", "look"].map(|name| format!("{name}.bench.test=127.0.0.1"));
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

fn caller(name: &str, ip: &str, half_close: bool) -> Value {
    let mut caller = endpoint(name, ip, half_close, &[]);
    caller["labels"] = json!({"bench": "caller"});
    caller["credentials"] = json!(["key"]);
    caller
}

fn rules(hosts: &Hosts) -> Value {
    let plain = |name| json!({"external": format!("{name}.bench.test"), "port": hosts.plain_port});
    let tls = |name| json!({"external": format!("{name}.bench.test"), "port": hosts.tls_port, "ca": "web-ca"});

    let from = json!({"labels": {"bench": "caller"}});
    let http = json!({"methods": ["GET"], "paths": ["/v1/**"]});
    json!({
        "external_cas": [{"name": "web-ca", "pem_file": "web-ca.pem"}],
        "credentials": [{"name": "key", "form": "bearer", "hosts": ["key.bench.test"], "owner": "bench"}],
        "rules": [
            {"id": "plain", "tenant": "t", "from": from, "to": plain("plain"), "http": http, "tls": "none"},
            {"id": "tls", "tenant": "t", "from": from, "to": tls("tls"), "http": http},
            {"id": "key", "tenant": "t", "from": from, "to": tls("key"), "http": http, "credential": "key"},
            {"id": "look", "tenant": "t", "from": from, "to": tls("look"), "http": http, "tls": "intercept"},
            {"id": "raw", "tenant": "t", "from": from, "to": plain("raw")},
        ],
    })
}
