//! Ingress and egress clients for the two-instance tests.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;

use nova_testkit::node::relay::TestRelay;
use nova_testkit::{HTTPS_PORT, Node, TIMEOUT, TlsClient, read_response};
use serde_json::Value;

/// Sends a request and returns the response status, or `None` if there is no response.
pub(super) fn request_status(tls: &mut TlsClient) -> Option<u16> {
    tls.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n").ok()?;
    tls.read_response().ok().map(|response| response.status)
}

/// Returns whether an ingress request on this connection gets a 200.
pub(super) fn ingress_succeeds(tls: &mut TlsClient) -> bool {
    request_status(tls) == Some(200)
}

/// Opens `count` connections to service-a and completes one request on each.
pub(super) fn connect_clients(node: &Node, count: usize) -> Vec<TlsClient> {
    let svid = node.svid("x");
    let connect = |_| {
        let mut tls = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
        assert!(ingress_succeeds(&mut tls), "request on a new ingress connection failed");
        tls
    };
    (0..count).map(connect).collect()
}

/// Returns whether an absolute-form request on this connection gets a 200.
pub(super) fn proxy_request_succeeds(app: &mut TcpStream) -> bool {
    let request = b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    app.write_all(request).is_ok() && read_response(app).is_ok_and(|response| response.status == 200)
}

/// Connects to the relay's proxy port as an app and completes one request.
pub(super) fn connect_via_relay(relay: &TestRelay) -> TcpStream {
    let mut app = TcpStream::connect(relay.proxy_addr()).unwrap();
    app.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert!(proxy_request_succeeds(&mut app), "request on a new egress connection failed");
    app
}

/// Returns the decision IDs of the request records in an audit log.
pub(super) fn decision_ids(log: &[Value]) -> BTreeSet<String> {
    let requests = log.iter().filter(|record| record["kind"] == "request");
    requests.map(|record| record["decision_id"].as_str().unwrap().to_owned()).collect()
}
