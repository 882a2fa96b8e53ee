//! A node with a real supervisor and relays, which offers every [`Route`] to one server.
//!
//! The server is both the app of service-a and the external hosts `*.web.test`. Egress clients act as the app of x.

use std::cell::OnceCell;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use nova_identity::IssuedCertificate;
use nova_testkit::node::relay::TestRelay;
use nova_testkit::{Node, NodeOptions, POD_X, free_port, issue_cert};
use serde_json::{Value, json};

use crate::origin::Origin;
use crate::routes::{EgressMethod, MODES, Mode, PROTOCOLS, Protocol, Route, TLS_MODES, TlsMode};
use crate::task::Target;

pub(crate) const SERVICE: &str = "service-a.t.nova";
/// The identity that clients present on mTLS ports.
pub(crate) const CLIENT_ID: &str = "spiffe://dev.invalid/t/t/w/x";

/// The server's cleartext and TLS ports on 127.0.0.1.
#[derive(Clone, Copy)]
pub(crate) struct ServerPorts {
    pub(crate) plain: u16,
    pub(crate) secure: u16,
}

impl ServerPorts {
    fn for_mode(self, tls: TlsMode) -> u16 {
        if tls.server_uses_tls() { self.secure } else { self.plain }
    }
}

pub(crate) struct FixtureBuilder {
    pub(crate) ports: ServerPorts,
    rules: String,
    sections: String,
    tls12: bool,
    intercepts: bool,
}

impl FixtureBuilder {
    /// Adds a rule for `route`. `conditions` holds further YAML keys of the rule, such as `http`, or is empty. An
    /// egress rule covers every [`EgressMethod`].
    pub(crate) fn allow(mut self, id: &str, route: Route, conditions: &str) -> Self {
        let mut rule = match route {
            Route::In(mode, protocol) => ingress_rule(mode, protocol),
            Route::Out(_, tls) => egress_rule(tls, self.ports.for_mode(tls)),
        };
        if !conditions.is_empty() {
            let _ = write!(rule, ", {conditions}");
        }

        let _ = writeln!(self.rules, "  - {{id: {id}, tenant: t, {rule}}}");
        self.intercepts |= matches!(route, Route::Out(_, TlsMode::Intercept));
        self
    }

    /// Accepts TLS 1.2 on the ports with server-only TLS.
    pub(crate) fn with_tls12(self) -> Self {
        Self { tls12: true, ..self }
    }

    /// Appends `sections` to the supervisor's configuration.
    pub(crate) fn with_config(self, sections: &str) -> Self {
        Self { sections: sections.to_owned(), ..self }
    }

    /// Starts the node, with an [`Origin`] as the server.
    pub(crate) fn start_with_origin(self) -> (Fixture, Origin) {
        let origin = Origin::default();
        origin.listen(self.ports.plain);

        let fixture = self.start();
        origin.listen_tls(fixture.ports.secure, &fixture.web_certificate());
        (fixture, origin)
    }

    /// Starts the node. The cleartext server must be running, because the node waits for its apps to be healthy.
    pub(crate) fn start(self) -> Fixture {
        let options = NodeOptions::default()
            .edit_endpoint("x", json!({"dependencies": dependencies(self.ports)}))
            .edit_endpoint("service-a", json!({"ports": ingress_ports(self.ports, self.tls12)}));
        let node = Node::start_with(NodeOptions {
            rules: self.rules,
            sections: self.sections,
            hosts: TLS_MODES.iter().map(|tls| (host(*tls), "127.0.0.1".to_owned())).collect(),
            half_close: false,
            log: "warn",
            prepare: |dir, _| nova_testkit::node::muxer::replace_guest(dir),
            ..options
        });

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

        Fixture { node, ports: self.ports, intercepts: self.intercepts, relay: OnceCell::new() }
    }
}

pub(crate) struct Fixture {
    pub(crate) node: Node,
    pub(crate) ports: ServerPorts,
    intercepts: bool,
    relay: OnceCell<TestRelay>,
}

impl Fixture {
    /// Returns a builder whose policy allows nothing.
    pub(crate) fn builder() -> FixtureBuilder {
        FixtureBuilder {
            ports: ServerPorts { plain: free_port(), secure: free_port() },
            rules: "external_cas: [{name: web-ca, pem_file: web-ca.pem}]\nrules:\n".to_owned(),
            sections: String::new(),
            tls12: false,
            intercepts: false,
        }
    }

    /// Returns the relay of x. It starts on first use, so that a test can run its own guest instead.
    pub(crate) fn relay(&self) -> &TestRelay {
        self.relay.get_or_init(|| self.start_relay())
    }

    /// Issues a certificate for the external hosts.
    pub(crate) fn web_certificate(&self) -> IssuedCertificate {
        issue_cert(&self.node.web_ca, "spiffe://web/host", "*.web.test")
    }

    /// Returns the host and port of the external host for `tls`.
    pub(crate) fn authority(&self, tls: TlsMode) -> String {
        format!("{}:{}", host(tls), self.ports.for_mode(tls))
    }

    pub(crate) fn dir(&self) -> &Path {
        self.node.dir.path()
    }

    /// Returns a target that bypasses the supervisor.
    pub(crate) fn direct(&self, uses_tls: bool) -> Target {
        let (scheme, port) = if uses_tls { ("https", self.ports.secure) } else { ("http", self.ports.plain) };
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
                let proxy = self.relay().proxy_addr();
                let ca = self.file(if tls == TlsMode::Intercept { "trust/ca.pem" } else { "web.pem" });
                let target = Target { base: format!("{scheme}://{}", self.authority(tls)), ca, ..Target::default() };

                match method {
                    EgressMethod::Absolute => Target { proxy: format!("http://{proxy}"), ..target },
                    EgressMethod::Connect => Target { proxy: format!("http://{proxy}"), tunnel: true, ..target },
                    EgressMethod::Socks => Target { proxy: format!("socks5h://{proxy}"), ..target },
                    EgressMethod::Dependency => Target { connect: guest_ip(tls), ..target },
                }
            }
        }
    }

    /// Returns the path of a file in the node's directory.
    pub(crate) fn file(&self, name: &str) -> String {
        self.dir().join(name).display().to_string()
    }

    fn start_relay(&self) -> TestRelay {
        let mut config = json!({"dependencies": dependencies(self.ports)});
        if self.intercepts {
            config["trust_dir"] = json!(self.file("trust"));
        } else {
            // Stands in for an image that trusts the CA of the external hosts.
            let roots = self.file("web.pem");
            config["env"] = json!({"SSL_CERT_FILE": roots, "REQUESTS_CA_BUNDLE": roots});
        }

        TestRelay::start(self.dir(), POD_X, &config)
    }
}

fn port_name(mode: Mode, protocol: Protocol) -> String {
    format!("{mode:?}-{protocol:?}").to_lowercase()
}

fn port(mode: Mode, protocol: Protocol) -> u16 {
    8000 + 10 * mode as u16 + protocol as u16
}

/// Returns a distinct host name for each TLS mode of an egress rule.
pub(crate) fn host(tls: TlsMode) -> String {
    format!("{tls:?}.web.test").to_lowercase()
}

fn guest_ip(tls: TlsMode) -> String {
    format!("127.0.1.{}", 10 + tls as u8)
}

fn dependencies(ports: ServerPorts) -> Value {
    let dependency = |tls| json!({"host": host(tls), "port": ports.for_mode(tls), "guest_ip": guest_ip(tls)});
    TLS_MODES.into_iter().map(dependency).collect()
}

fn ingress_ports(server: ServerPorts, tls12: bool) -> Vec<Value> {
    let mut ports = Vec::new();
    for mode in MODES {
        for protocol in PROTOCOLS {
            ports.push(json!({
                "name": port_name(mode, protocol),
                "port": port(mode, protocol),
                "target_port": server.plain,
                "mode": format!("{mode:?}").to_lowercase(),
                "protocol": format!("{protocol:?}").to_lowercase(),
                "tls12": tls12 && mode == Mode::Tls,
            }));
        }
    }

    ports
}

fn ingress_rule(mode: Mode, protocol: Protocol) -> String {
    let from = if mode == Mode::Mtls { "workload: x" } else { "cidr: 127.0.0.1/32" };
    format!("from: {{{from}}}, to: {{workload: service-a, port: {}}}", port_name(mode, protocol))
}

fn egress_rule(tls: TlsMode, port: u16) -> String {
    let mut to = format!("external: {}, port: {port}, addresses: [127.0.0.1/32]", host(tls));
    if matches!(tls, TlsMode::Originate | TlsMode::Intercept) {
        to.push_str(", ca: web-ca");
    }

    let mode = match tls {
        TlsMode::Bytes | TlsMode::Opaque => String::new(),
        _ => format!(", tls: {tls:?}").to_lowercase(),
    };
    format!("from: {{workload: x}}, to: {{{to}}}{mode}")
}
