//! In-flight calls to a workload are aborted when its CA is removed from the trust bundle.

use std::io::{Read, Write};
use std::sync::Arc;

use nova_identity::DevCa;
use nova_testkit::node::svids;
use nova_testkit::upstream::tls::{TlsServer, TlsUpstream, server_tls_config};
use nova_testkit::{GuestStream, HTTPS_PORT, Node, POD_X, read_head, read_request, read_response, wait_until};

const TUNNEL_PORT: u16 = 7443;
const STALLED_REQUEST: &str =
    "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";
const COMPLETE_REQUEST: &str =
    "GET http://service-a.t.nova:8443/v1/orders/whole HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";
const WEBSOCKET_RULE: &str = "
  - id: sockets
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: https}
    http: {methods: [GET], paths: ['/ws/**']}
    upgrade: [websocket]
";
const UPGRADE_REQUEST: &str = "GET http://service-a.t.nova:8443/ws/room HTTP/1.1\r\nHost: service-a.t.nova:8443\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
const UPGRADE_RESPONSE: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\nfirst";

/// Responds with `first`. Only requests for `/whole` receive the remainder of the body.
fn serve(tls: &mut TlsServer) {
    while let Ok(request) = read_request(tls) {
        let suffix = if request.contains("whole") { "-last" } else { "" };
        let mut response = format!("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst{suffix}");
        if request.contains("/ws/") {
            UPGRADE_RESPONSE.clone_into(&mut response);
        }
        if tls.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

fn read_partial_response(link: &mut GuestStream, request: &str) {
    link.send(request);
    let head = read_head(link).unwrap();
    assert!(head.starts_with("HTTP/1.1 200") || head.starts_with("HTTP/1.1 101"), "{head}");
    let mut prefix = [0; 5];
    link.read_exact(&mut prefix).unwrap();
    assert_eq!(&prefix, b"first");
}

#[test]
fn aborts_calls_when_callee_ca_is_removed() {
    let node =
        Node::start_with(svids::node_config().with_host("service-a.t.nova", "NET.70").with_rules(WEBSOCKET_RULE));
    // The callee simulates another node that has not seen the new bundle yet, so it never closes connections itself.
    let server_config = server_tls_config(&svids::issue_for(&node.ca, "service-a"), &[]);
    let [host, _tunnel_host] = [HTTPS_PORT, TUNNEL_PORT].map(|port| {
        let address = node.addr(70, port);
        TlsUpstream::start(&address, Arc::clone(&server_config), |_, mut tls| serve(&mut tls))
    });
    let [mut http, mut websocket] = [(); 2].map(|()| node.connect_proxy(POD_X));
    read_partial_response(&mut http, STALLED_REQUEST);
    read_partial_response(&mut websocket, UPGRADE_REQUEST);
    let mut tunnel = node.open_tunnel(POD_X, "service-a.t.nova:7443");
    read_partial_response(&mut tunnel, "GET / HTTP/1.1\r\nHost: a\r\n\r\n");

    let new_ca = DevCa::generate().unwrap();
    svids::write_file(node.dir.path(), "bundle.pem", new_ca.certificate_pem().as_bytes());
    let mut links = [http, websocket, tunnel];
    assert!(links.iter_mut().all(GuestStream::is_closed), "the connections should close without further data");
    for (kind, count) in [("request", 1), ("close", 2)] {
        node.expect_records(count, &[("kind", kind), ("direction", "egress"), ("close", "upstream_identity")]);
    }

    // Give both workloads SVIDs from the new CA.
    svids::write_pair(node.dir.path(), "x", &svids::issue_for(&new_ca, "x"));
    host.set_config(server_tls_config(&svids::issue_for(&new_ca, "service-a"), &[]));
    wait_until("a new request succeeds", || {
        let mut link = node.connect_proxy(POD_X);
        link.send(COMPLETE_REQUEST);
        read_response(&mut link).is_ok_and(|response| response.status == 200 && response.text() == "first-last")
    });
}
