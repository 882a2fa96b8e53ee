//! Runs a cleartext and a TLS instance of a server, and a node with a real supervisor and relays between them and the
//! clients.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use nova_testkit::relay::TestRelay;
use nova_testkit::{Node, NodeOptions, POD_X, free_port, issue_cert};
use serde_json::{Value, json};

use crate::routes::{EgressMethod, MODES, Mode, PROTOCOLS, Protocol, Route, TLS_MODES, TlsMode};
use crate::server_env::ServerEnv;
use crate::servers::{RunningServer, Server};
use crate::task::Target;

const SERVICE: &str = "service-a.t.nova";
/// A rule that allows every request that the clients send.
const ALLOW_ALL_HTTP: &str =
    "http: {methods: [GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS], paths: ['/**'], encoded_slash: true}";

pub(crate) struct Fixture {
    node: Node,
    plain: u16,
    secure: u16,
    proxy: String,
    _servers: [RunningServer; 2],
}

impl Fixture {
    pub(crate) fn start(server: &Server) -> Self {
        let plain = free_port();
        let secure = free_port();

        // Start this server first, because the node waits for its apps to be healthy.
        let plain_server = server.start(ServerEnv::new(plain));
        let dependencies: Vec<Value> = TLS_MODES.iter().map(|tls| dependency(*tls, plain, secure)).collect();
        let node = Node::start_with(NodeOptions {
            endpoints: endpoints(plain, &json!(dependencies)),
            rules: rules(plain, secure),
            hosts: TLS_MODES.iter().map(|tls| (host(*tls), "127.0.0.1".to_owned())).collect(),
            half_close: false,
            log: "warn",
            prepare: |dir, _| nova_testkit::muxer::replace_guest(dir),
            ..NodeOptions::default()
        });

        let web_cert = issue_cert(&node.web_ca, "spiffe://web/host", "*.web.test");
        let tls_server = server.start(ServerEnv::new(secure).with_tls(&web_cert.chain_pem(), &web_cert.key_pem()));
        let trust = node.dir.path().join("trust");
        let relay =
            TestRelay::start(node.dir.path(), POD_X, &json!({"trust_dir": trust, "dependencies": dependencies}));

        let x = node.svid("x");
        let files = [
            ("ca.pem", node.ca.certificate_pem()),
            ("web.pem", node.web_ca.certificate_pem()),
            ("x.crt", x.chain_pem()),
            ("x.key", x.key_pem().to_string()),
        ];

        for (name, text) in files {
            fs::write(node.dir.path().join(name), text).unwrap();
        }

        Self { node, plain, secure, proxy: relay.proxy_addr(), _servers: [plain_server, tls_server] }
    }

    pub(crate) fn dir(&self) -> &Path {
        self.node.dir.path()
    }

    /// Returns a target that bypasses the supervisor.
    pub(crate) fn direct(&self, uses_tls: bool) -> Target {
        let (scheme, port) = if uses_tls { ("https", self.secure) } else { ("http", self.plain) };
        let connect = "127.0.0.1".to_owned();
        Target {
            base: format!("{scheme}://direct.web.test:{port}"),
            connect,
            ca: self.file("web.pem"),
            ..Target::default()
        }
    }

    pub(crate) fn proxied(&self, route: Route) -> Target {
        let scheme = if route.client_uses_tls() { "https" } else { "http" };
        match route {
            Route::In(mode, protocol) => {
                let base = format!("{scheme}://{SERVICE}:{}", port(mode, protocol));
                let target = Target { base, connect: self.node.ip(21), ca: self.file("ca.pem"), ..Target::default() };
                match mode {
                    Mode::Mtls => Target { cert: self.file("x.crt"), key: self.file("x.key"), ..target },
                    Mode::Tls | Mode::Tcp => target,
                }
            }
            Route::Out(method, tls) => {
                let port = if tls.server_uses_tls() { self.secure } else { self.plain };
                let ca = self.file(if tls == TlsMode::Intercept { "trust/ca.pem" } else { "web.pem" });
                let target = Target { base: format!("{scheme}://{}:{port}", host(tls)), ca, ..Target::default() };

                match method {
                    EgressMethod::Absolute => Target { proxy: format!("http://{}", self.proxy), ..target },
                    EgressMethod::Connect => Target { proxy: format!("http://{}", self.proxy), tunnel: true, ..target },
                    EgressMethod::Socks => Target { proxy: format!("socks5h://{}", self.proxy), ..target },
                    EgressMethod::Dependency => Target { connect: guest_ip(tls), ..target },
                }
            }
        }
    }

    fn file(&self, name: &str) -> String {
        self.dir().join(name).display().to_string()
    }
}

fn port(mode: Mode, protocol: Protocol) -> u16 {
    8000 + 10 * mode as u16 + protocol as u16
}

/// Returns a distinct host name for each TLS mode of an egress rule.
fn host(tls: TlsMode) -> String {
    format!("{tls:?}.web.test").to_lowercase()
}

fn guest_ip(tls: TlsMode) -> String {
    format!("127.0.1.{}", 10 + tls as u8)
}

fn dependency(tls: TlsMode, plain: u16, secure: u16) -> Value {
    let port = if tls.server_uses_tls() { secure } else { plain };
    json!({"host": host(tls), "port": port, "guest_ip": guest_ip(tls)})
}

fn endpoints(target: u16, dependencies: &Value) -> String {
    let mut ports = String::new();
    for mode in MODES {
        for protocol in PROTOCOLS {
            let mode_text = format!("{mode:?}").to_lowercase();
            let protocol_text = format!("{protocol:?}").to_lowercase();
            let _ = writeln!(
                ports,
                "      - {{name: {mode_text}-{protocol_text}, port: {}, target_port: {target}, mode: {mode_text}, protocol: {protocol_text}}}",
                port(mode, protocol)
            );
        }
    }

    format!(
        "endpoints:
  - workload_id: x
    tenant: t
    pod_uid: pod-x
    workload_ip: NET.11
    backend: {{hybrid: {{file: v.sock}}}}
    boot_token: 00000000000000000000000000000011
    dependencies: {dependencies}
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    workload_ip: NET.21
    backend: {{hybrid: {{file: v.sock}}}}
    boot_token: 00000000000000000000000000000021
    ports:
{ports}"
    )
}

fn rules(plain: u16, secure: u16) -> String {
    let mut rules = "external_cas: [{name: web-ca, pem_file: web-ca.pem}]\nrules:\n".to_owned();
    let mut add = |id: String, from: &str, to: String, extra: &str| {
        let _ = writeln!(rules, "  - {{id: {id}, tenant: t, from: {{{from}}}, to: {{{to}}}{extra}}}");
    };
    for mode in MODES {
        for protocol in PROTOCOLS {
            let name = format!("{mode:?}-{protocol:?}").to_lowercase();
            let from = if mode == Mode::Mtls { "workload: x" } else { "cidr: 127.0.0.0/8" };
            let extra = if protocol == Protocol::Tcp { String::new() } else { format!(", {ALLOW_ALL_HTTP}") };
            add(name.clone(), from, format!("workload: service-a, port: {name}"), &extra);
        }
    }

    for tls in TLS_MODES {
        let port = if tls.server_uses_tls() { secure } else { plain };
        let (ca, extra) = match tls {
            TlsMode::None => ("", format!(", {ALLOW_ALL_HTTP}, tls: none")),
            TlsMode::Originate => (", ca: web-ca", format!(", {ALLOW_ALL_HTTP}, tls: originate")),
            TlsMode::Passthrough => ("", ", tls: passthrough".to_owned()),
            TlsMode::Intercept => (", ca: web-ca", format!(", {ALLOW_ALL_HTTP}, tls: intercept")),
            TlsMode::Bytes => ("", String::new()),
        };

        let to = format!("external: {}, port: {port}, addresses: [127.0.0.1/32]{ca}", host(tls));
        add(format!("{tls:?}").to_lowercase(), "workload: x", to, &extra);
    }

    rules
}
