//! Calls to a workload that are on their way when nobody vouches for the workload any more.

use std::io::{Read, Write};
use std::sync::Arc;

use nova_supervisor::identity::DevCa;
use nova_testkit::secure::{Host, TlsServer, speaks};
use nova_testkit::{
    HTTPS, Link, Node, Plan, X, is, read_answer, read_answer_to, read_head, read_request, svids, until,
};

const WRAPPED: u16 = 7443;
const ENDLESS: &str = "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";
const WHOLE: &str = "GET http://service-a.t.nova:8443/v1/orders/whole HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";
const SOCKETS: &str = "
  - id: sockets
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: https}
    http: {methods: [GET], paths: ['/ws/**']}
    upgrade: [websocket]
";
const SOCKET: &str = "GET http://service-a.t.nova:8443/ws/room HTTP/1.1\r\nHost: service-a.t.nova:8443\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
const SWITCH: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\nfirst";

/// Answers with `first`, and only those that ask for the whole get the rest.
fn answer(tls: &mut TlsServer) {
    while let Ok(request) = read_request(tls) {
        let rest = if request.contains("whole") { "-last" } else { "" };
        let mut answer = format!("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst{rest}");
        if request.contains("/ws/") {
            SWITCH.clone_into(&mut answer);
        }
        if tls.write_all(answer.as_bytes()).is_err() {
            return;
        }
    }
}

fn ask_and_get_half(link: &mut Link, request: &str) {
    link.send(request);
    let head = read_head(link).expect("a head");
    assert!(head.starts_with("HTTP/1.1 200") || head.starts_with("HTTP/1.1 101"), "{head}");
    let mut half = [0; 5];
    link.read_exact(&mut half).expect("half of an answer");
    assert_eq!(&half, b"first");
}

#[test]
fn tunnels_and_answers_of_a_workload_end_when_its_ca_is_trusted_no_more() {
    let hosts = vec![("service-a.t.nova".to_owned(), "NET.70".to_owned())];
    let plan = svids::plan();
    let node = Node::with(Plan { hosts, rules: format!("{}{SOCKETS}", plan.rules), ..plan });
    // On another node, which has not heard of it yet and ends nothing by itself.
    let served = speaks(&svids::of(&node.ca, "service-a"), &[]);
    let [host, _wrapped] = [HTTPS, WRAPPED].map(|port| {
        let address = format!("{}:{port}", node.ip(70));
        Host::start(&address, Arc::clone(&served), |_, mut tls| answer(&mut tls))
    });
    let (mut http, mut socket, mut tunnel) = (node.proxy(X), node.proxy(X), node.proxy(X));
    ask_and_get_half(&mut http, ENDLESS);
    ask_and_get_half(&mut socket, SOCKET);
    tunnel.send("CONNECT service-a.t.nova:7443 HTTP/1.1\r\nHost: service-a.t.nova:7443\r\n\r\n");
    assert_eq!(read_answer_to(&mut tunnel, true).expect("an answer").status, 200);
    ask_and_get_half(&mut tunnel, "GET / HTTP/1.1\r\nHost: a\r\n\r\n");

    let other = DevCa::generate().expect("a CA");
    svids::put_file(node.dir.path(), "bundle.pem", other.certificate_pem().as_bytes());
    assert!(http.is_closed() && socket.is_closed() && tunnel.is_closed(), "cut without another byte");
    for (kind, count) in [("request", 1), ("close", 2)] {
        node.audited(count, |line| {
            is(line, &[("kind", kind), ("direction", "egress"), ("close", "upstream_identity")])
        });
    }

    // Both have SVIDs of the new CA.
    svids::put(node.dir.path(), "x", &svids::of(&other, "x"));
    host.configure(speaks(&svids::of(&other, "service-a"), &[]));
    until("a new call works", || {
        let mut link = node.proxy(X);
        link.send(WHOLE);
        read_answer(&mut link).is_ok_and(|answer| answer.status == 200 && answer.text() == "first-last")
    });
}
