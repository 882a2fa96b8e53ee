//! Fixture for the client interoperability tests: a node, its guest's relay and the external hosts.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};

use nova_testkit::relay::TestRelay;
use nova_testkit::{Node, NodeOptions, POD_X, Shared, Upstream, issue_cert, read_request, server_config};
use rustls::{ServerConnection, StreamOwned};
use serde_json::json;

use super::websocket;

/// A plaintext host with per-request HTTP rules.
pub(crate) const PLAIN_URL: &str = "http://plain.test:8080";
/// A gRPC host with per-method rules.
pub(crate) const GRPC_URL: &str = "http://grpc.test:50051";
/// A host with a connection-level grant, for the app's own TLS.
pub(crate) const TLS_URL: &str = "https://tls.test:9443";

/// An allowed path that redirects to a denied one.
pub(crate) const REDIRECT_PATH: &str = "/files/away";

const RULES: &str = "
rules:
  - {id: plain, tenant: t, from: {workload: x}, to: {external: plain.test, port: 8080, addresses: [NET.80/32]}, http: {methods: [GET, HEAD, POST], paths: ['/files/**']}, tls: none}
  - {id: chat, tenant: t, from: {workload: x}, to: {external: plain.test, port: 8080, addresses: [NET.80/32]}, http: {methods: [GET], paths: [/chat]}, tls: none, upgrade: [websocket]}
  - {id: scoped, tenant: t, from: {workload: x}, to: {external: plain.test, port: 8080, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/npm/**'], encoded_slash: true}, tls: none}
  - {id: calls, tenant: t, from: {workload: x}, to: {external: grpc.test, port: 50051, addresses: [NET.80/32]}, tls: none, grpc: {services: [grpc.testing.TestService], methods: [EmptyCall, UnaryCall, StreamingInputCall, StreamingOutputCall, FullDuplexCall]}}
  - {id: secure, tenant: t, from: {workload: x}, to: {external: tls.test, port: 9443, addresses: [NET.80/32]}}
";

/// Paths and contents of the files that the external hosts serve.
pub(crate) type Files = Vec<(&'static str, Vec<u8>)>;

pub(crate) struct Fixture {
    pub(crate) node: Node,
    /// The guest's proxy address, as `127.0.0.1:port`.
    pub(crate) proxy: String,
    relay: TestRelay,
    requests: Shared<Vec<String>>,
    _hosts: [Upstream; 2],
}

impl Fixture {
    /// Starts the fixture with hosts that serve `files` and `/files/hello`.
    pub(crate) fn start(mut files: Files) -> Self {
        files.push(("/files/hello", b"hello".to_vec()));
        let node = Node::start_with(NodeOptions {
            rules: RULES.to_owned(),
            hosts: ["tls.test", "grpc.test"].map(|name| (name.to_owned(), "NET.80".to_owned())).to_vec(),
            half_close: false,
            ..NodeOptions::default()
        });

        let ca_file = node.dir.path().join("web.pem");
        fs::write(&ca_file, node.web_ca.certificate_pem()).unwrap();
        let files = Arc::new(files);
        let requests = Shared::<Vec<String>>::default();
        let served_files = Arc::clone(&files);
        let log = Arc::clone(&requests);
        let plain = Upstream::start(&node.addr(80, 8080), move |stream| serve(stream, &served_files, &log));

        let config = server_config(&issue_cert(&node.web_ca, "spiffe://web/tls", "tls.test"));
        let log = Arc::clone(&requests);
        let secure = Upstream::start(&node.addr(80, 9443), move |stream| {
            let server = ServerConnection::new(Arc::clone(&config)).unwrap();
            serve(StreamOwned::new(server, stream), &files, &log);
        });

        let roots = json!({"SSL_CERT_FILE": ca_file, "REQUESTS_CA_BUNDLE": ca_file});
        let relay = TestRelay::start(node.dir.path(), POD_X, &json!({"env": roots}));
        Self { proxy: relay.proxy_addr(), node, relay, requests, _hosts: [plain, secure] }
    }

    /// Returns the environment of the guest's app, as in an image that trusts the hosts' CA.
    pub(crate) fn environment(&self) -> BTreeMap<String, String> {
        self.relay.environment()
    }

    pub(crate) fn file_path(&self, name: &str) -> String {
        self.node.dir.path().join(name).display().to_string()
    }

    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns whether an external host received a request for `path` from `user_agent`.
    pub(crate) fn has_received(&self, path: &str, user_agent: &str) -> bool {
        let user_agent = format!("user-agent: {user_agent}").to_ascii_lowercase();
        self.requests().iter().any(|request| {
            request.split(' ').nth(1).is_some_and(|target| target.starts_with(path))
                && request.to_ascii_lowercase().contains(&user_agent)
        })
    }
}

fn serve(mut stream: impl Read + Write, files: &Files, requests: &Mutex<Vec<String>>) {
    while let Ok(request) = read_request(&mut stream) {
        let mut parts = request.split(' ');
        let method = parts.next().unwrap_or_default();
        let target = parts.next().unwrap_or_default();
        let path = target.split('?').next().unwrap_or_default();

        if websocket::is_upgrade_request(&request) {
            websocket::serve(stream, &request);
            return requests.lock().unwrap().push(request);
        }

        let found = files.iter().find(|(name, _)| *name == path);
        let (status, body) = found.map_or(("404 Not Found", &b"none"[..]), |(_, body)| ("200 OK", body));

        let content_type = match path.rsplit_once('.') {
            Some((_, "json")) => "application/json",
            _ if path.ends_with('/') => "text/html",
            _ => "application/octet-stream",
        };

        let (status, location) = if path == REDIRECT_PATH {
            ("302 Found", format!("Location: {PLAIN_URL}/secret\r\n"))
        } else {
            (status, String::new())
        };

        let head = format!(
            "HTTP/1.1 {status}\r\n{location}Content-Type: {content_type}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );

        let is_head = method == "HEAD";
        requests.lock().unwrap().push(request);

        let sent = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(if is_head { b"" } else { body }));
        if sent.and_then(|()| stream.flush()).is_err() {
            return;
        }
    }
}
