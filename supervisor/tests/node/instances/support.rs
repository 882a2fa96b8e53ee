//! Callers and apps that count what they see.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;

use nova_testkit::relay::TestRelay;
use nova_testkit::{HTTPS_PORT, Node, TIMEOUT, TlsClient, read_response};
use serde_json::Value;

/// The status of what a request on this connection is answered with; none without an answer.
pub(super) fn request_status(tls: &mut TlsClient) -> Option<u16> {
    tls.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n").ok()?;
    tls.read_response().ok().map(|response| response.status)
}

/// Whether a request on this connection is answered by the app.
pub(super) fn ingress_succeeds(tls: &mut TlsClient) -> bool {
    request_status(tls) == Some(200)
}

/// Callers of service-a, each on a connection of its own that has been answered.
pub(super) fn connect_clients(node: &Node, count: usize) -> Vec<TlsClient> {
    let svid = node.svid("x");
    let connect = |_| {
        let mut tls = node.connect_mtls(Some(&svid), HTTPS_PORT).expect("connected");
        assert!(ingress_succeeds(&mut tls), "a new caller is not answered");
        tls
    };
    (0..count).map(connect).collect()
}

/// Whether a request of an app to a host outside is answered.
pub(super) fn proxy_request_succeeds(app: &mut TcpStream) -> bool {
    let request = b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    app.write_all(request).is_ok() && read_response(app).is_ok_and(|response| response.status == 200)
}

/// A connection of an app to its proxy that has been answered.
pub(super) fn connect_via_relay(relay: &TestRelay) -> TcpStream {
    let mut app = TcpStream::connect(relay.proxy_addr()).expect("the relay listens");
    app.set_read_timeout(Some(TIMEOUT)).expect("set");
    assert!(proxy_request_succeeds(&mut app), "a new call is not answered");
    app
}

/// The requests of a log.
pub(super) fn decision_ids(log: &[Value]) -> BTreeSet<String> {
    let requests = log.iter().filter(|record| record["kind"] == "request");
    requests.map(|record| record["decision_id"].as_str().expect("an id").to_owned()).collect()
}
