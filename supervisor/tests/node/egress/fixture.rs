//! Fixture for the egress tests: a node and the destinations that its guest calls.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use nova_testkit::http::h2::{Event, H2Conn, find_field};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, Shared, Upstream, issue_cert, read_request, server_config,
};
use rustls::{ServerConnection, StreamOwned};
use serde_json::json;
use strum::{EnumIter, IntoEnumIterator};

use crate::intercept::support::fetch_trust_bundle;

/// The L7 grant shared by all targets. No rule allows `/v1/files/**`.
const HTTP_GRANT: &str = "http: {methods: [GET, HEAD, POST, PUT], paths: ['/v1/orders/**']}";

/// An additional grant for every target except [`Target::Plain`].
const SLASH_GRANT: &str = "http: {methods: [GET], paths: ['/*'], encoded_slash: true}";

/// Headers added to every HTTP/1 response. Only `X-Kept` may reach the app.
const RESPONSE_HEADERS: &str = "Alt-Svc: h3=\":443\"\r\nX-Nova-Decision-Id: evil\r\nX-Kept: 1\r\n";

/// The kind of destination under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumIter)]
pub(crate) enum Target {
    /// A plaintext external host.
    Plain,
    /// An external host with TLS origination.
    Originate,
    /// An external host with TLS origination and interception of the app's own TLS.
    Intercept,
    /// A workload on the same node.
    Workload,
}

impl Target {
    pub(crate) fn host(self) -> &'static str {
        match self {
            Self::Plain => "plain.test",
            Self::Originate => "api.test",
            Self::Intercept => "look.test",
            Self::Workload => "service-a.t.nova",
        }
    }

    pub(crate) fn port(self) -> u16 {
        match self {
            Self::Plain => 8080,
            Self::Originate => 9443,
            Self::Intercept => 9444,
            Self::Workload => HTTPS_PORT,
        }
    }

    /// Returns whether a rule for this target accepts `%2F` in paths.
    pub(crate) fn accepts_slash(self) -> bool {
        self != Self::Plain
    }

    pub(crate) fn authority(self) -> String {
        format!("{}:{}", self.host(), self.port())
    }
}

/// A node whose guest may call every target, with a log of the requests that the targets received.
pub(crate) struct Fixture {
    pub(crate) node: Node,
    requests: Shared<Vec<String>>,
    upstreams: [Upstream; 3],
    /// The guest's trust bundle, in PEM format.
    pub(crate) trust_pem: String,
}

impl Fixture {
    pub(crate) fn start() -> Self {
        Self::with("", &[])
    }

    /// Starts the fixture with additional rules and host names.
    pub(crate) fn with(extra_rules: &str, hosts: &[(&str, &str)]) -> Self {
        Self::with_options(NodeOptions::default(), extra_rules, hosts)
    }

    pub(crate) fn with_options(options: NodeOptions, extra_rules: &str, hosts: &[(&str, &str)]) -> Self {
        let dependencies: Vec<_> = Target::iter()
            .map(|target| {
                let guest_ip = format!("127.0.1.{}", 10 + target as u8);
                json!({"host": target.host(), "port": target.port(), "guest_ip": guest_ip})
            })
            .collect();

        let options = options.edit_endpoint("x", json!({"dependencies": dependencies}));
        let hosts = hosts.iter().chain(&[("look.test", "NET.80")]);
        let hosts = hosts.map(|&(name, address)| (name.to_owned(), address.to_owned())).collect();

        // Tests look up every denial in the audit log, so none may be throttled.
        let audit = "denials_per_second = 1000000";
        let node =
            Node::start_with(NodeOptions { rules: format!("{}{extra_rules}", rules()), hosts, audit, ..options });
        let requests: Shared<Vec<String>> = Arc::default();
        let start_tls = |target| start_tls_upstream(&node, target, &requests);
        let upstreams =
            [start_plain_upstream(&node, &requests), start_tls(Target::Originate), start_tls(Target::Intercept)];
        let trust_pem = fetch_trust_bundle(&node, POD_X).unwrap();
        let log = Arc::clone(&requests);
        node.guest(POD_A).serve(move |link, _| serve_http1(link, &log));
        Self { node, requests, upstreams, trust_pem }
    }

    /// Returns the head and body of every request that reached a target. HTTP/2 requests are rendered in HTTP/1 syntax.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns the number of connections accepted by the external hosts.
    pub(crate) fn accepted(&self) -> usize {
        self.upstreams.iter().map(Upstream::accepted).sum()
    }
}

fn rules() -> String {
    format!(
        "
external_cas: [{{name: web-ca, pem_file: web-ca.pem}}]
rules:
  - {{id: to-plain, tenant: t, from: {{workload: x}}, to: {{external: plain.test, port: 8080, addresses: [NET.80/32]}}, {HTTP_GRANT}, tls: none}}
  - {{id: to-api, tenant: t, from: {{workload: x}}, to: {{external: api.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}}, {HTTP_GRANT}}}
  - {{id: slash-api, tenant: t, from: {{workload: x}}, to: {{external: api.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}}, {SLASH_GRANT}}}
  - {{id: to-look, tenant: t, from: {{workload: x}}, to: {{external: look.test, port: 9444, ca: web-ca, addresses: [NET.80/32]}}, {HTTP_GRANT}, tls: intercept}}
  - {{id: slash-look, tenant: t, from: {{workload: x}}, to: {{external: look.test, port: 9444, ca: web-ca, addresses: [NET.80/32]}}, {SLASH_GRANT}, tls: intercept}}
  - {{id: to-a, tenant: t, from: {{workload: x}}, to: {{workload: service-a, port: https}}, {HTTP_GRANT}}}
  - {{id: slash-a, tenant: t, from: {{workload: x}}, to: {{workload: service-a, port: https}}, {SLASH_GRANT}}}
  - {{id: to-tcp, tenant: t, from: {{workload: x}}, to: {{external: tcp.test, port: 5432, addresses: [NET.80/32]}}}}
  - {{id: b-to-a, tenant: t, from: {{workload: x}}, to: {{workload: b, port: https}}, {HTTP_GRANT}}}
"
    )
}

fn start_plain_upstream(node: &Node, requests: &Shared<Vec<String>>) -> Upstream {
    let requests = Arc::clone(requests);
    Upstream::start(&node.addr(80, 8080), move |stream| {
        if is_http2(&stream) { serve_http2(stream, &requests) } else { serve_http1(stream, &requests) }
    })
}

fn start_tls_upstream(node: &Node, target: Target, requests: &Shared<Vec<String>>) -> Upstream {
    let config = server_config(&issue_cert(&node.web_ca, "spiffe://web/host", target.host()));
    let requests = Arc::clone(requests);
    Upstream::start(&node.addr(80, target.port()), move |stream| {
        let server = ServerConnection::new(Arc::clone(&config)).unwrap();
        serve_http1(StreamOwned::new(server, stream), &requests);
    })
}

fn is_http2(stream: &TcpStream) -> bool {
    let mut prefix = [0; 4];
    while let Ok(read @ 1..) = stream.peek(&mut prefix) {
        if !b"PRI ".starts_with(&prefix[..read]) {
            return false;
        }
        if read == prefix.len() {
            return true;
        }
    }

    false
}

/// Responds to each request with its request line.
fn serve_http1(mut stream: impl Read + Write, requests: &Mutex<Vec<String>>) {
    while let Ok(request) = read_request(&mut stream) {
        let request_line = request.lines().next().unwrap_or_default().to_owned();
        let body = if request_line.starts_with("HEAD ") { "" } else { &request_line };
        let response =
            format!("HTTP/1.1 200 OK\r\n{RESPONSE_HEADERS}Content-Length: {}\r\n\r\n{body}", request_line.len());
        requests.lock().unwrap().push(request);

        if stream.write_all(response.as_bytes()).and_then(|()| stream.flush()).is_err() {
            return;
        }
    }
}

/// Like [`serve_http1`], for HTTP/2.
fn serve_http2(stream: TcpStream, requests: &Mutex<Vec<String>>) {
    let Ok(mut h2) = H2Conn::server(stream) else { return };
    let mut open_streams: Vec<(u32, String)> = Vec::new();
    while let Ok(event) = h2.next_event() {
        let (stream, end) = match event {
            Event::Headers { stream, fields, end } => {
                let get = |name| find_field(&fields, name).unwrap_or("?");
                let mut request =
                    format!("{} {} HTTP/2\r\nHost: {}\r\n", get(":method"), get(":path"), get(":authority"));
                for (name, value) in fields.iter().filter(|(name, _)| !name.starts_with(':')) {
                    request.push_str(&format!("{name}: {value}\r\n"));
                }

                open_streams.push((stream, request + "\r\n"));
                (stream, end)
            }
            Event::Data { stream, bytes, end } => {
                let (_, request) = open_streams.iter_mut().find(|(id, _)| *id == stream).unwrap();
                request.push_str(&String::from_utf8_lossy(&bytes));
                (stream, end)
            }
            Event::Reset { .. } => continue,
            Event::GoAway { .. } => return,
        };
        if end {
            let index = open_streams.iter().position(|(id, _)| *id == stream).unwrap();
            let request = open_streams.remove(index).1;
            let request_line = request.lines().next().unwrap_or_default().to_owned();
            let is_head = request_line.starts_with("HEAD ");
            requests.lock().unwrap().push(request);
            let head =
                [(":status", "200"), ("alt-svc", "h3=\":443\""), ("x-nova-decision-id", "evil"), ("x-kept", "1")];
            h2.headers(stream, &head, is_head);

            if !is_head {
                h2.data(stream, request_line.as_bytes(), true);
            }
        }
    }
}
