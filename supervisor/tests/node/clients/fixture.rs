//! The node under test, with a real supervisor and relay, and the connection parameters for clients.

use std::fs;

use nova_supervisor::identity::DevCa;
use nova_testkit::{Node, NodeOptions, muxer};
use serde_json::json;

use super::app::RecordingApp;

pub(crate) const SERVER_NAME: &str = "service-a.t.nova";
pub(crate) const MTLS_PORT: u16 = 8443;
/// Port with server-only TLS, which also accepts TLS 1.2.
pub(crate) const EDGE_PORT: u16 = 9443;
pub(crate) const PLAIN_PORT: u16 = 8080;

const HTTP_RULES: &str = "rules:
  - {id: x-to-mtls, tenant: t, from: {workload: x}, to: {workload: service-a, port: mtls}, http: {methods: [GET, HEAD, POST], paths: ['/v1/orders/**']}}
  - {id: outside-to-edge, tenant: t, from: {cidr: 127.0.0.1/32}, to: {workload: service-a, port: edge}, http: {methods: [GET, HEAD, POST], paths: ['/v1/orders/**']}}
  - {id: outside-to-plain, tenant: t, from: {cidr: 127.0.0.1/32}, to: {workload: service-a, port: plain}, http: {methods: [GET, HEAD, POST], paths: ['/v1/orders/**']}}
";

/// Starts a node whose service-a is an HTTP/1.1 app.
pub(crate) fn start_http_node() -> (Node, RecordingApp) {
    let app = RecordingApp::start();
    let node = start_node("http", app.port, HTTP_RULES);
    (node, app)
}

/// Starts a node whose service-a exposes mTLS, TLS and plaintext ports of `protocol`, all forwarded to guest port
/// `target_port`.
pub(crate) fn start_node(protocol: &str, target_port: u16, rules: &str) -> Node {
    let ports = json!([
        {"name": "mtls", "port": MTLS_PORT, "mode": "mtls"},
        {"name": "edge", "port": EDGE_PORT, "mode": "tls", "tls12": true},
        {"name": "plain", "port": PLAIN_PORT, "mode": "tcp"},
    ]);

    let options = NodeOptions::default()
        .edit_endpoint("service-a", json!({"ports": ports}))
        .edit_endpoint("service-a", json!({"ports": {"*": {"target_port": target_port, "protocol": protocol}}}));
    let node = Node::start_with(NodeOptions {
        rules: rules.to_owned(),
        half_close: false,
        prepare: |dir, _: &DevCa| muxer::replace_guest(dir),
        ..options
    });

    let x = node.svid("x");
    for (file, text) in
        [("ca.pem", node.ca.certificate_pem()), ("x.crt", x.chain_pem()), ("x.key", x.key_pem().to_string())]
    {
        fs::write(node.dir.path().join(file), text).unwrap();
    }

    fs::write(node.dir.path().join("hosts"), format!("{} {SERVER_NAME}\n", node.ip(21))).unwrap();
    node
}

/// The port and HTTP version that a client uses. The port determines its credentials.
#[derive(Clone, Copy)]
pub(crate) struct ClientTarget<'a> {
    pub(crate) node: &'a Node,
    pub(crate) port: u16,
    /// `h1` or `h2`.
    pub(crate) protocol: &'static str,
}

impl ClientTarget<'_> {
    pub(crate) fn url(&self) -> String {
        let scheme = if self.port == PLAIN_PORT { "http" } else { "https" };
        format!("{scheme}://{SERVER_NAME}:{}", self.port)
    }

    pub(crate) fn address(&self) -> String {
        self.node.ip(21)
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.node.dir.path().join(name).display().to_string()
    }

    /// Returns the command-line flags that all test clients accept.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut pairs = vec![("url", self.url()), ("connect", self.address()), ("protocol", self.protocol.to_owned())];
        if self.port != PLAIN_PORT {
            pairs.push(("ca", self.file("ca.pem")));
        }
        if self.port == MTLS_PORT {
            pairs.extend([("cert", self.file("x.crt")), ("key", self.file("x.key"))]);
        }

        pairs.into_iter().flat_map(|(name, value)| [format!("--{name}"), value]).collect()
    }
}
