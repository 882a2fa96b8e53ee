//! A node whose service-a has a port of each kind, and a host outside in either version of HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nova_supervisor::identity::Issued;
use nova_testkit::h2::H2;
use nova_testkit::{A, Answer, Link, Node, Plan, Shared, X, issue, read_answer, read_head, read_request};
use serde_json::json;

/// Ports of service-a on which HTTP is spoken: without TLS, and in TLS without a certificate of the caller.
pub(crate) const PLAIN: u16 = 8080;
pub(crate) const OPEN: u16 = 9444;

pub(crate) const H2_FIRST: &[&str] = &["h2", "http/1.1"];

pub(crate) fn start() -> Node {
    let plan = Plan::default()
        .with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
        .with_port("{name: open, port: 9444, target_port: 18080, mode: tls, protocol: http}")
        .edit_rule("x-to-api", json!({"http": {"methods": ["GET", "HEAD", "POST"]}}));
    let from_outside = |port: &str| {
        format!(
            "  - id: outside-to-{port}\n    tenant: t\n    from: {{cidr: NET.96/28}}\n    to: {{workload: service-a, port: {port}}}\n    \
             http: {{methods: [GET, HEAD, POST, PUT], paths: ['/v1/orders/**']}}\n"
        )
    };
    Node::with(Plan { rules: format!("{}{}{}", plan.rules, from_outside("plain"), from_outside("open")), ..plan })
}

pub(crate) fn certificate(node: &Node) -> Issued {
    issue(&node.web, "spiffe://web/api", "api.test")
}

/// HTTP/2 of x in a tunnel.
pub(crate) fn tunnel(node: &Node, authority: &str) -> H2<Link> {
    let mut link = node.proxy(X);
    link.send(format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n\r\n"));
    assert!(read_head(&mut link).expect("an answer").starts_with("HTTP/1.1 200"));
    H2::client(link)
}

pub(crate) fn fields<'a>(method: &'a str, authority: &'a str, path: &'a str) -> Vec<(&'a str, &'a str)> {
    vec![(":method", method), (":scheme", "http"), (":authority", authority), (":path", path)]
}

/// A request of x to the proxy, and its answer.
pub(crate) fn ask(link: &mut Link, method: &str, url: &str, more: &str) -> Answer {
    let host = url.split('/').nth(2).expect("a host");
    link.send(format!("{method} {url} HTTP/1.1\r\nHost: {host}\r\n{more}"));
    read_answer(link).expect("an answer")
}

/// Makes service-a say on which of its connections a request came. What it gives lists those that have ended.
pub(crate) fn numbered(node: &Node) -> Shared<Vec<usize>> {
    let (next, ended) = (AtomicUsize::new(0), Shared::<Vec<usize>>::default());
    let over = Arc::clone(&ended);
    node.guest(A).serve(move |mut link, _| {
        let number = next.fetch_add(1, Ordering::SeqCst);
        while let Ok(request) = read_request(&mut link) {
            link.send(answer(&request, number));
        }
        over.lock().expect("no panic").push(number);
    });
    ended
}

/// The number of a connection: as a body, or in the head where there is none.
pub(crate) fn answer(request: &str, number: usize) -> String {
    let body = number.to_string();
    let framing = if request.contains("/chunked") {
        "Transfer-Encoding: chunked".to_owned()
    } else {
        format!("Content-Length: {}", body.len())
    };
    match request {
        _ if request.starts_with("HEAD") => format!("HTTP/1.1 200 OK\r\n{framing}\r\nX-Number: {number}\r\n\r\n"),
        _ if request.contains("/same") => {
            format!("HTTP/1.1 304 Not Modified\r\n{framing}\r\nX-Number: {number}\r\n\r\n")
        }
        _ => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nX-Number: {number}\r\n\r\n{body}", body.len()),
    }
}
