//! The node of these tests and the destinations that its guest calls.

use std::io::Read;
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use nova_testkit::h2::{Event, H2Conn, find_field};
use nova_testkit::{self, POD_A, HTTPS_PORT, Node, NodeOptions, Shared, Upstream, POD_X, read_request, boot_token};
use rustls::{ServerConnection, StreamOwned};
use serde_json::json;

/// What decides on requests to every target. `/v1/files/**` is granted to nobody.
const HTTP_GRANT: &str = "http: {methods: [GET, HEAD, POST, PUT], paths: ['/v1/orders/**']}";

/// One more of all targets but the first.
const SLASH_GRANT: &str = "http: {methods: [GET], paths: ['/*'], encoded_slash: true}";

/// Fields that no app must see of its destination, in every answer.
const RESPONSE_HEADERS: &str = "Alt-Svc: h3=\":443\"\r\nX-Nova-Decision-Id: evil\r\nX-Kept: 1\r\n";

/// A destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// A host outside, without TLS.
    Plain,
    /// A host outside, to which the supervisor adds TLS.
    Originate,
    /// A host outside, to which the supervisor adds TLS, and before which it answers TLS of the app's own.
    Intercept,
    /// A workload of the same node.
    Workload,
}

impl Target {
    /// Every one of them: a new one that is not given its place here does not compile.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        std::iter::successors(Some(Self::Plain), |target| match target {
            Self::Plain => Some(Self::Originate),
            Self::Originate => Some(Self::Intercept),
            Self::Intercept => Some(Self::Workload),
            Self::Workload => None,
        })
    }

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

    /// Whether a rule accepts an escaped slash in paths.
    pub(crate) fn accepts_slash(self) -> bool {
        self != Self::Plain
    }

    pub(crate) fn authority(self) -> String {
        format!("{}:{}", self.host(), self.port())
    }
}

/// A node whose guest may call every target, and what these saw.
pub(crate) struct Fixture {
    pub(crate) node: Node,
    requests: Shared<Vec<String>>,
    upstreams: [Upstream; 3],
    /// What the guest is told to trust.
    pub(crate) trust_pem: String,
}

impl Fixture {
    pub(crate) fn start() -> Self {
        Self::with("", &[])
    }

    /// The same with more rules, and more names.
    pub(crate) fn with(extra_rules: &str, hosts: &[(&str, &str)]) -> Self {
        let dependencies: Vec<_> = Target::all()
            .map(|target| {
                let guest_ip = format!("127.0.1.{}", 10 + target as u8);
                json!({"host": target.host(), "port": target.port(), "guest_ip": guest_ip})
            })
            .collect();
        let plan = NodeOptions::default().edit_endpoint("x", json!({"dependencies": dependencies}));
        let hosts = hosts
            .iter()
            .chain(&[("look.test", "NET.80")])
            .map(|(name, address)| ((*name).to_owned(), (*address).to_owned()))
            .collect();
        // Each denial is looked for in the log.
        let audit = "denials_per_second = 1000000";
        let node = Node::start_with(NodeOptions { rules: format!("{}{extra_rules}", rules()), hosts, audit, ..plan });
        let requests: Shared<Vec<String>> = Arc::default();
        let start_tls = |target| start_tls_upstream(&node, target, &requests);
        let upstreams = [start_plain_upstream(&node, &requests), start_tls(Target::Originate), start_tls(Target::Intercept)];
        let trust_pem = fetch_trust_bundle(&node);
        let log = Arc::clone(&requests);
        node.guest(POD_A).serve(move |link, _| serve_http1(link, &log));
        Self { node, requests, upstreams, trust_pem }
    }

    /// Every request that reached a target, head and body; of HTTP/2 in the form of HTTP/1.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("no panic").clone()
    }

    /// Connections that the hosts outside accepted.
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
    Upstream::start(&format!("{}:8080", node.ip(80)), move |stream| {
        if is_http2(&stream) { serve_http2(stream, &requests) } else { serve_http1(stream, &requests) }
    })
}

fn start_tls_upstream(node: &Node, target: Target, requests: &Shared<Vec<String>>) -> Upstream {
    let config = nova_testkit::server_config(&nova_testkit::issue_cert(&node.web_ca, "spiffe://web/host", target.host()));
    let requests = Arc::clone(requests);
    Upstream::start(&format!("{}:{}", node.ip(80), target.port()), move |stream| {
        let server = ServerConnection::new(Arc::clone(&config)).expect("a server");
        serve_http1(StreamOwned::new(server, stream), &requests);
    })
}

/// Asks as the guest does when it starts.
fn fetch_trust_bundle(node: &Node) -> String {
    let mut link = node.guest(POD_X).dial(6, boot_token(POD_X), "");
    let mut length = [0; 4];
    link.read_exact(&mut length).expect("a length");
    let mut pem = vec![0; usize::try_from(u32::from_be_bytes(length)).expect("short")];
    link.read_exact(&mut pem).expect("a bundle");
    String::from_utf8(pem).expect("text")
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

/// Answers each request with its first line.
fn serve_http1(mut stream: impl std::io::Read + std::io::Write, requests: &Mutex<Vec<String>>) {
    while let Ok(request) = read_request(&mut stream) {
        let request_line = request.lines().next().unwrap_or_default().to_owned();
        let body = if request_line.starts_with("HEAD ") { "" } else { &request_line };
        let response = format!("HTTP/1.1 200 OK\r\n{RESPONSE_HEADERS}Content-Length: {}\r\n\r\n{body}", request_line.len());
        requests.lock().expect("no panic").push(request);
        if stream.write_all(response.as_bytes()).and_then(|()| stream.flush()).is_err() {
            return;
        }
    }
}

/// The same in HTTP/2.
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
                let (_, request) = open_streams.iter_mut().find(|(id, _)| *id == stream).expect("an open stream");
                request.push_str(&String::from_utf8_lossy(&bytes));
                (stream, end)
            }
            Event::Reset { .. } => continue,
            Event::GoAway { .. } => return,
        };
        if end {
            let index = open_streams.iter().position(|(id, _)| *id == stream).expect("an open stream");
            let request = open_streams.remove(index).1;
            let request_line = request.lines().next().unwrap_or_default().to_owned();
            let is_head = request_line.starts_with("HEAD ");
            requests.lock().expect("no panic").push(request);
            h2.headers(
                stream,
                &[(":status", "200"), ("alt-svc", "h3=\":443\""), ("x-nova-decision-id", "evil"), ("x-kept", "1")],
                is_head,
            );
            if !is_head {
                h2.data(stream, request_line.as_bytes(), true);
            }
        }
    }
}
