//! Egress benchmark: compares the supervisor with Envoy as a forward proxy.
//!
//! ```text
//! clients --+-- Envoy ------------- Unix socket or TCP --+
//!           +-- nova-supervisor --- guest link ----------+-- upstream, plain or TLS
//!           +-- nova-relay, muxer, nova-supervisor ------+
//! ```

mod envoy;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use nova_proto::hello::HelloKind;
use rustls_pki_types::ServerName;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio_rustls::TlsConnector;

use super::case::{Case, Denial, Pattern, Row};
use super::client::Client;
use super::target::{Target, Transport, Tunnel, connector};
use super::testbed::{IdleCase, Proxy, TOKEN, Testbed, free_address, path_string};
use super::upstream::{BEARER_TOKEN, Upstream};
use crate::lab::files::write_secret;
use crate::lab::pki::Ca;
use crate::lab::spawn::run;
use crate::programs::block_on;

const ENVOY: usize = 0;
const NOVA: usize = 1;

const ORDERS_PATH: &str = "/v1/orders/";
const LARGE_PATH: &str = "/large";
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

/// The routes through each proxy, and the TLS connectors for intercepted connections.
struct Routes {
    dir: std::path::PathBuf,
    envoy_tcp: SocketAddr,
    relay: SocketAddr,
    hosts: Hosts,
    web_ca_connector: TlsConnector,
    pod_ca_connector: TlsConnector,
    relayed_pod_ca_connector: TlsConnector,
}

/// Starts the upstream and the proxies.
pub(super) fn start(bins: &Path, envoy: &Path) -> anyhow::Result<Testbed> {
    let mut testbed = Testbed::new()?;
    let dir = testbed.dir().to_owned();
    for subdir in ["guests/pod-x", "guests/pod-y", "credentials"] {
        fs::create_dir_all(dir.join(subdir))?;
    }
    let (ca, web) = (Ca::new("bench CA", Some("spiffe://dev.invalid"))?, Ca::new("web CA", None)?);
    let identity = web.leaf(None, Some("*.bench.test"))?;
    fs::write(dir.join("web-ca.pem"), web.certificate())?;
    write_secret(&dir.join("web.pem"), &identity)?;
    write_secret(&dir.join("credentials/key"), BEARER_TOKEN)?;
    let mut upstream = Upstream::new()?;
    let hosts =
        Hosts { plain_port: upstream.listen_tcp(None)?.port(), tls_port: upstream.listen_tls(&identity)?.port() };
    upstream.serve()?;
    let dns = start_dns(&mut testbed, bins)?;
    let envoy_tcp = free_address("127.0.0.1")?;
    testbed.versions.push(version(envoy)?);
    envoy::start(&mut testbed, envoy, &hosts, dns, envoy_tcp)?;
    let relay = start_nova(&mut testbed, bins, &ca, &hosts, dns)?;
    let web_ca_connector = connector(web.certificate(), None)?;
    let pod_ca_connector = connector(&fetch_pod_ca(&guest_transport(&dir, "pod-x"))?, None)?;
    let relayed_pod_ca_connector = connector(&fetch_pod_ca(&guest_transport(&dir, "pod-y"))?, None)?;
    let routes = Routes { dir, envoy_tcp, relay, hosts, web_ca_connector, pod_ca_connector, relayed_pod_ca_connector };
    testbed.cases = routes.cases()?;
    testbed.idle = routes.idle_cases();
    Ok(testbed)
}

fn start_dns(testbed: &mut Testbed, bins: &Path) -> anyhow::Result<SocketAddr> {
    let addr = free_address("127.0.0.1")?;
    let (program, listen) = (path_string(&bins.join("nova-lab")), addr.to_string());
    let records = ["plain", "raw", "tls", "key", "look"].map(|name| format!("{name}.bench.test=127.0.0.1"));
    let mut argv = vec![program.as_str(), "dns", "--listen", &listen];
    argv.extend(records.iter().flat_map(|record| ["--record", record.as_str()]));
    testbed.start("dns", &argv)?;
    // The DNS server also listens on TCP.
    testbed.wait_for_port("dns", addr)?;
    Ok(addr)
}

/// Starts the supervisor and a relayed guest. Returns the address of the relay's proxy port.
fn start_nova(
    testbed: &mut Testbed,
    bins: &Path,
    ca: &Ca,
    hosts: &Hosts,
    dns: SocketAddr,
) -> anyhow::Result<SocketAddr> {
    let dir = testbed.dir().to_owned();
    let extra_config = format!(
        "\n[resolver]\nservers = [\"{dns}\"]\n\n[lab]\nallow_destinations = [\"127.0.0.0/8\"]\n\n[credentials]\ndir = \"{}\"\n",
        dir.join("credentials").display()
    );
    let nova = testbed.start_nova(bins, ca, (&endpoints(), &rules(hosts)), &extra_config)?;
    for pod in ["pod-x", "pod-y"] {
        testbed.wait_for_file(&dir.join("guests").join(pod).join("v.sock_15001"))?;
    }
    let relay = free_address("127.0.0.1")?;
    let relay_pids = testbed.start_guest(bins, "pod-y", &json!({"proxy_port": relay.port(), "ingress": []}))?;
    testbed.proxies.push(Proxy { pids: vec![nova], relay_pids });
    testbed.wait_for_port("relay", relay)?;
    let target = absolute_target(guest_transport(&dir, "pod-x"), &hosts.plain_host(), "GET", "/v1/orders/42");
    testbed.wait_for("egress", || {
        let status = block_on(async { Client::connect(&target).await?.round_trip(&target.request).await })?;
        ensure!(status == 200, "{status}");
        Ok(())
    })?;
    Ok(relay)
}

fn guest_transport(dir: &Path, pod: &str) -> Transport {
    Transport::Guest { socket: dir.join("guests").join(pod).join("v.sock_15001"), token: TOKEN }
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

fn version(envoy: &Path) -> anyhow::Result<String> {
    let output = String::from_utf8(run(Command::new(envoy).arg("--version"))?.stdout)?;
    // envoy  version: <commit>/<version>/<state>/<build>/<TLS library>
    let version = output.trim().rsplit(' ').next().unwrap_or_default().split('/').skip(1).collect::<Vec<_>>().join(" ");
    Ok(format!("Envoy {version}"))
}

fn endpoints() -> String {
    let token = hex::encode(TOKEN);
    let endpoint = |id: &str, ip: &str, half_close: bool| {
        format!(
            "  - workload_id: {id}\n    tenant: t\n    labels: {{ bench: caller }}\n    pod_uid: pod-{id}\n    generation: 1\n    \
             workload_ip: {ip}\n    backend: {{ hybrid: {{ file: v.sock, half_close: {half_close} }} }}\n    ports: []\n    \
             state: ready\n    boot_token: {token}\n    credentials: [key]\n    limits: {{ max_connections: 4000, lookups_per_second: 4000 }}\n"
        )
    };
    format!("endpoints:\n{}{}", endpoint("x", "127.0.1.11", true), endpoint("y", "127.0.1.12", false))
}

fn rules(hosts: &Hosts) -> String {
    let rule = |id: &str, host: &str, suffix: &str| {
        let (name, port) = host.split_once(':').unwrap_or((host, "0"));
        format!(
            "  - id: {id}\n    tenant: t\n    from: {{ labels: {{ bench: caller }} }}\n    \
             to: {{ external: {name}, port: {port}{suffix}\n"
        )
    };
    let http = "    http: { methods: [GET], paths: [\"/v1/**\", /large] }\n";
    let ca = ", ca: web-ca }";
    [
        "external_cas: [{ name: web-ca, pem_file: web-ca.pem }]\n".to_owned(),
        "credentials: [{ name: key, form: bearer, hosts: [key.bench.test], owner: bench }]\nrules:\n".to_owned(),
        rule("plain", &hosts.plain_host(), " }") + http + "    tls: none\n",
        rule("tls", &hosts.tls_host(), ca) + http,
        rule("key", &hosts.credential_host(), ca) + http + "    credential: key\n",
        rule("look", &hosts.intercept_host(), ca) + http + "    tls: intercept\n",
        rule("raw", &hosts.raw_host(), " }"),
    ]
    .concat()
}

impl Routes {
    fn envoy(&self, socket: &str) -> Transport {
        Transport::Unix(self.dir.join(socket))
    }

    fn nova(&self) -> Transport {
        guest_transport(&self.dir, "pod-x")
    }

    fn relay(&self) -> Transport {
        Transport::Tcp(self.relay)
    }

    fn cases(&self) -> anyhow::Result<Vec<Case>> {
        let Hosts { plain_port: plain, .. } = self.hosts;
        let keep_alive = |id, title, clients, rows| Case { id, title, clients, pattern: Pattern::KeepAlive, rows };
        let proxied = |host: &str, path: &'static str, envoy: Transport| {
            vec![
                absolute_form_row("Envoy, Unix socket", ENVOY, envoy, host, path),
                absolute_form_row("nova, guest link", NOVA, self.nova(), host, path),
                absolute_form_row("nova, framed, through nova-relay", NOVA, self.relay(), host, path),
            ]
        };
        let (host, tcp) = (self.hosts.plain_host(), Transport::Tcp(self.envoy_tcp));
        let mut plain_rows = proxied(&host, "/v1/orders/42", self.envoy(envoy::PLAIN_SOCKET));
        plain_rows.insert(1, absolute_form_row("Envoy, TCP", ENVOY, tcp, &host, "/v1/orders/42"));
        let tls_rows = proxied(&self.hosts.tls_host(), "/v1/orders/42", self.envoy(envoy::TLS_SOCKET));
        let credential_rows = proxied(&self.hosts.credential_host(), LOCKED_PATH, self.envoy(envoy::CREDENTIAL_SOCKET));
        let tunnel_rows = |path: &str, method: &str| self.tunnel_rows(&format!("{method} {path} HTTP/1.1"));
        let mut new_tunnels = tunnel_rows("/v1/orders/42", "GET");
        let socks = Tunnel::Socks("raw.bench.test".into(), plain);
        let denied = Tunnel::Socks("other.bench.test".into(), plain);
        let request_line = "GET /v1/orders/42 HTTP/1.1";
        let socks_row = self.tunnel_row("nova, SOCKS5, guest link", NOVA, self.nova(), (socks, denied), request_line);
        new_tunnels.insert(2, socks_row);
        for row in new_tunnels.iter_mut().filter(|row| row.proxy == NOVA) {
            row.audit_kind = Some("close");
        }
        let case = |id, title, clients, pattern, rows| Case { id, title, clients, pattern, rows };
        Ok(vec![
            keep_alive("absolute-form", "absolute form, plaintext upstream, keep-alive", 64, plain_rows),
            keep_alive("tls", "absolute form, TLS upstream, keep-alive", 64, tls_rows),
            keep_alive("credential", "absolute form, TLS upstream, credential injection", 64, credential_rows),
            keep_alive("intercepted", "TLS interception, TLS upstream, keep-alive", 64, self.intercepted_rows()?),
            case("new-tunnel", "new tunnel for each request", 64, Pattern::ConnectionPerRequest, new_tunnels),
            keep_alive("megabyte", "1 MiB responses in tunnels", 16, tunnel_rows("/large", "GET")),
            case("download", "512 MiB responses in one tunnel", 1, Pattern::Download, tunnel_rows("/huge", "GET")),
            case("upload", "upload in one tunnel", 1, Pattern::Upload, tunnel_rows("/sink", "POST")),
        ])
    }

    fn tunnel_rows(&self, request_line: &str) -> Vec<Row> {
        let connect_to = |host: &str| Tunnel::Connect(format!("{host}.bench.test:{}", self.hosts.plain_port));
        let row = |name, proxy, transport| {
            self.tunnel_row(name, proxy, transport, (connect_to("raw"), connect_to("other")), request_line)
        };
        vec![
            row("Envoy, CONNECT, Unix socket", ENVOY, self.envoy(envoy::PLAIN_SOCKET)),
            row("nova, CONNECT, guest link", NOVA, self.nova()),
            row("nova, CONNECT, framed, through nova-relay", NOVA, self.relay()),
        ]
    }

    fn tunnel_row(
        &self,
        name: &'static str,
        proxy: usize,
        transport: Transport,
        (allowed, denied): (Tunnel, Tunnel),
        request_line: &str,
    ) -> Row {
        let request =
            format!("{request_line}\r\nhost: {}\r\ncontent-length: {}\r\n\r\n", self.hosts.raw_host(), u64::MAX >> 8);
        let request =
            if request_line.starts_with("POST") { request } else { request_head(request_line, &self.hosts.raw_host()) };
        let relayed = proxy == NOVA && matches!(transport, Transport::Tcp(_));
        let target = Target { transport, tunnel: Some(allowed), tls: None, request: request.into() };
        let denials = vec![(Target { tunnel: Some(denied), ..target.clone() }, Denial::ConnectFails)];
        Row { name, proxy, relayed, target, denied: denials, audit_kind: None }
    }

    /// Builds the TLS interception rows. Envoy terminates TLS without a tunnel, which does not affect its cost per
    /// request.
    fn intercepted_rows(&self) -> anyhow::Result<Vec<Row>> {
        let host = self.hosts.intercept_host();
        let name = ServerName::try_from("look.bench.test")?;
        let row = |row_name, proxy, transport: Transport, tls: &TlsConnector| {
            let tunnel = (proxy == NOVA).then(|| Tunnel::Connect(host.clone()));
            let relayed = proxy == NOVA && matches!(transport, Transport::Tcp(_));
            let request = |request_line: &str| request_head(request_line, &host).into();
            let tls = Some((name.clone(), tls.clone()));
            let target = Target { transport, tunnel, tls, request: request("GET /v1/orders/42 HTTP/1.1") };
            let denials = ["POST /v1/orders/42 HTTP/1.1", "GET /v2/orders/42 HTTP/1.1"].map(|request_line| {
                (target.with_request(&request_head(request_line, &host)), Denial::ForbiddenOrClosed)
            });
            let audit_kind = (proxy == NOVA).then_some("request");
            Row { name: row_name, proxy, relayed, target, denied: denials.into(), audit_kind }
        };
        Ok(vec![
            row("Envoy, TLS on a Unix socket", ENVOY, self.envoy(envoy::INTERCEPT_SOCKET), &self.web_ca_connector),
            row("nova, CONNECT, guest link", NOVA, self.nova(), &self.pod_ca_connector),
            row("nova, CONNECT, framed, through nova-relay", NOVA, self.relay(), &self.relayed_pod_ca_connector),
        ])
    }

    fn idle_cases(&self) -> Vec<IdleCase> {
        let host = self.hosts.plain_host();
        let persistent = |transport| absolute_target(transport, &host, "GET", "/v1/orders/42");
        let tunnel = |transport| Target {
            transport,
            tunnel: Some(Tunnel::Connect(self.hosts.raw_host())),
            tls: None,
            request: request_head("GET /v1/orders/42 HTTP/1.1", &self.hosts.raw_host()).into(),
        };
        let envoy = || self.envoy(envoy::PLAIN_SOCKET);
        vec![
            IdleCase { name: "Envoy, connection to the proxy", proxy: ENVOY, target: persistent(envoy()) },
            IdleCase { name: "nova, connection to the proxy", proxy: NOVA, target: persistent(self.nova()) },
            IdleCase { name: "Envoy, CONNECT tunnel", proxy: ENVOY, target: tunnel(envoy()) },
            IdleCase { name: "nova, CONNECT tunnel", proxy: NOVA, target: tunnel(self.nova()) },
        ]
    }
}

/// Builds a row that sends absolute-form requests.
fn absolute_form_row(name: &'static str, proxy: usize, transport: Transport, host: &str, path: &'static str) -> Row {
    let relayed = proxy == NOVA && matches!(transport, Transport::Tcp(_));
    let target = absolute_target(transport, host, "GET", path);
    let (_, port) = host.split_once(':').unwrap_or_default();
    let deny = |host: &str, method, path| {
        (absolute_target(target.transport.clone(), host, method, path), Denial::ForbiddenOrClosed)
    };
    let other_host = format!("other.bench.test:{port}");
    let denied = vec![deny(host, "POST", path), deny(host, "GET", "/v2/orders/42"), deny(&other_host, "GET", path)];
    Row { name, proxy, relayed, target, denied, audit_kind: (proxy == NOVA).then_some("request") }
}

fn absolute_target(transport: Transport, host: &str, method: &str, path: &str) -> Target {
    let request = request_head(&format!("{method} http://{host}{path} HTTP/1.1"), host);
    Target { transport, tunnel: None, tls: None, request: request.into() }
}

fn request_head(request_line: &str, host: &str) -> String {
    format!("{request_line}\r\nhost: {host}\r\nuser-agent: nova-lab\r\naccept: */*\r\n\r\n")
}

/// Introduction to this suite's section of the report.
pub(super) const DESCRIPTION: &str = "64 clients (16 for 1 MiB responses, one for long streams). Clients, proxy and upstream share the same \
     cores, so throughput is only indicative; the primary metric is CPU time per request, tunnel or MiB. Each \
     proxy runs two threads and uses the same DNS server. Before measuring, each is checked to allow the \
     requests in its rules and to deny any other method, path, host or tunnel. TLS is 1.3 with P-256.\n\n- \
     Envoy: dynamic forward proxy, RBAC on authority, method and path (authority only for CONNECT), no access \
     log. Credential injection is a header added by the route. Envoy does not support SOCKS5. Instead of an \
     intercepted tunnel, it uses a listener that terminates TLS with a single certificate.\n- nova: HTTP \
     framing validation, path canonicalization, one decision per request or tunnel (signed bundle, Rego), the \
     SSRF guard, inspection of each tunnel's first bytes, header sanitizing, and an audit file with one \
     record per request and two per tunnel. The benchmark fails if a record is missing.\n- CPU is the user \
     and system time of all threads of the proxy process. *guest link*: the client sends the relay hello \
     itself, so there is one hop, as with Envoy. *through nova-relay*: traffic also passes through the real \
     relay and an emulated muxer, with framing; their additional CPU time is shown after the plus sign.\n- \
     ratio: CPU time divided by that of Envoy over a Unix socket in the same round, as median and range.\n- \
     RSS: a single process serves all rows of a proxy.\n";
