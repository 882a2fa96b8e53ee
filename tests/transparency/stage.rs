//! A server twice, once without TLS and once with it, and a node between it and its clients: real supervisor, real relays.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use nova_testkit::relay::Relay;
use nova_testkit::{Node, Plan, X, free_port, issue};
use serde_json::{Value, json};

use crate::servers::{Server, Started};
use crate::site::Site;
use crate::task::Target;
use crate::ways::{By, MODES, Mode, PROTOCOLS, Protocol, TLS, Tls, Way};

const SERVICE: &str = "service-a.t.nova";
/// Whatever real programs ask for.
const HTTP: &str =
    "http: {methods: [GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS], paths: ['/**'], encoded_slash: true}";

pub(crate) struct Stage {
    node: Node,
    plain: u16,
    secure: u16,
    proxy: String,
    _servers: [Started; 2],
}

impl Stage {
    pub(crate) fn start(server: &Server) -> Self {
        let (plain, secure) = (free_port(), free_port());
        // The node waits until its apps answer.
        let first = server.start(Site::new(plain));
        let dependencies: Vec<Value> = TLS.iter().map(|tls| dependency(*tls, plain, secure)).collect();
        let node = Node::with(Plan {
            endpoints: endpoints(plain, &json!(dependencies)),
            rules: rules(plain, secure),
            hosts: TLS.iter().map(|tls| (host(*tls), "127.0.0.1".to_owned())).collect(),
            half_close: false,
            log: "warn",
            prepare: |dir, _| nova_testkit::muxer::stand_in(dir),
            ..Plan::default()
        });
        let who = issue(&node.web, "spiffe://web/host", "*.web.test");
        let second = server.start(Site::new(secure).with_pair(&who.chain_pem(), &who.key_pem()));
        let trust = node.dir.path().join("trust");
        let relay = Relay::start(node.dir.path(), X, &json!({"trust_dir": trust, "dependencies": dependencies}));
        let x = node.svid("x");
        let files = [
            ("ca.pem", node.ca.certificate_pem()),
            ("web.pem", node.web.certificate_pem()),
            ("x.crt", x.chain_pem()),
            ("x.key", x.key_pem().to_string()),
        ];
        for (name, text) in files {
            fs::write(node.dir.path().join(name), text).expect("written");
        }
        Self { node, plain, secure, proxy: relay.proxy(), _servers: [first, second] }
    }

    pub(crate) fn folder(&self) -> &Path {
        self.node.dir.path()
    }

    /// No supervisor between them.
    pub(crate) fn direct(&self, is_secure: bool) -> Target {
        let (scheme, port) = if is_secure { ("https", self.secure) } else { ("http", self.plain) };
        let connect = "127.0.0.1".to_owned();
        Target {
            base: format!("{scheme}://direct.web.test:{port}"),
            connect,
            ca: self.file("web.pem"),
            ..Target::default()
        }
    }

    pub(crate) fn through(&self, way: Way) -> Target {
        let scheme = if way.is_secure() { "https" } else { "http" };
        match way {
            Way::In(mode, protocol) => {
                let base = format!("{scheme}://{SERVICE}:{}", port(mode, protocol));
                let target = Target { base, connect: self.node.ip(21), ca: self.file("ca.pem"), ..Target::default() };
                match mode {
                    Mode::Mtls => Target { cert: self.file("x.crt"), key: self.file("x.key"), ..target },
                    Mode::Tls | Mode::Tcp => target,
                }
            }
            Way::Out(by, tls) => {
                let port = if tls.reaches_tls() { self.secure } else { self.plain };
                let ca = self.file(if tls == Tls::Intercept { "trust/ca.pem" } else { "web.pem" });
                let target = Target { base: format!("{scheme}://{}:{port}", host(tls)), ca, ..Target::default() };
                match by {
                    By::Absolute => Target { proxy: format!("http://{}", self.proxy), ..target },
                    By::Connect => Target { proxy: format!("http://{}", self.proxy), tunnel: true, ..target },
                    By::Socks => Target { proxy: format!("socks5h://{}", self.proxy), ..target },
                    By::Dependency => Target { connect: guest_ip(tls), ..target },
                }
            }
        }
    }

    fn file(&self, name: &str) -> String {
        self.folder().join(name).display().to_string()
    }
}

fn port(mode: Mode, protocol: Protocol) -> u16 {
    8000 + 10 * mode as u16 + protocol as u16
}

/// One name for each thing that a rule can say of TLS.
fn host(tls: Tls) -> String {
    format!("{tls:?}.web.test").to_lowercase()
}

fn guest_ip(tls: Tls) -> String {
    format!("127.0.1.{}", 10 + tls as u8)
}

fn dependency(tls: Tls, plain: u16, secure: u16) -> Value {
    let port = if tls.reaches_tls() { secure } else { plain };
    json!({"host": host(tls), "port": port, "guest_ip": guest_ip(tls)})
}

fn endpoints(target: u16, dependencies: &Value) -> String {
    let mut ports = String::new();
    for mode in MODES {
        for protocol in PROTOCOLS {
            let (mode_text, protocol_text) =
                (format!("{mode:?}").to_lowercase(), format!("{protocol:?}").to_lowercase());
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
    let mut add = |id: String, from: &str, to: String, more: &str| {
        let _ = writeln!(rules, "  - {{id: {id}, tenant: t, from: {{{from}}}, to: {{{to}}}{more}}}");
    };
    for mode in MODES {
        for protocol in PROTOCOLS {
            let name = format!("{mode:?}-{protocol:?}").to_lowercase();
            let from = if mode == Mode::Mtls { "workload: x" } else { "cidr: 127.0.0.0/8" };
            let more = if protocol == Protocol::Tcp { String::new() } else { format!(", {HTTP}") };
            add(name.clone(), from, format!("workload: service-a, port: {name}"), &more);
        }
    }
    for tls in TLS {
        let port = if tls.reaches_tls() { secure } else { plain };
        let (ca, more) = match tls {
            Tls::None => ("", format!(", {HTTP}, tls: none")),
            Tls::Originate => (", ca: web-ca", format!(", {HTTP}, tls: originate")),
            Tls::Passthrough => ("", ", tls: passthrough".to_owned()),
            Tls::Intercept => (", ca: web-ca", format!(", {HTTP}, tls: intercept")),
            Tls::Bytes => ("", String::new()),
        };
        let to = format!("external: {}, port: {port}, addresses: [127.0.0.1/32]{ca}", host(tls));
        add(format!("{tls:?}").to_lowercase(), "workload: x", to, &more);
    }
    rules
}
