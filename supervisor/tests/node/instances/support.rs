//! Callers and apps that count what they see.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;

use nova_testkit::relay::Relay;
use nova_testkit::{HTTPS, Node, PATIENCE, Tls, read_answer};
use serde_json::Value;

/// The status of what a request on this connection is answered with; none without an answer.
pub(super) fn status(tls: &mut Tls) -> Option<u16> {
    tls.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n").ok()?;
    tls.answer().ok().map(|answer| answer.status)
}

/// Whether a request on this connection is answered by the app.
pub(super) fn answers(tls: &mut Tls) -> bool {
    status(tls) == Some(200)
}

/// Callers of service-a, each on a connection of its own that has been answered.
pub(super) fn callers(node: &Node, count: usize) -> Vec<Tls> {
    let x = node.svid("x");
    let caller = |_| {
        let mut tls = node.call(Some(&x), HTTPS).expect("connected");
        assert!(answers(&mut tls), "a new caller is not answered");
        tls
    };
    (0..count).map(caller).collect()
}

/// Whether a request of an app to a host outside is answered.
pub(super) fn is_answered(app: &mut TcpStream) -> bool {
    let request = b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    app.write_all(request).is_ok() && read_answer(app).is_ok_and(|answer| answer.status == 200)
}

/// A connection of an app to its proxy that has been answered.
pub(super) fn through(relay: &Relay) -> TcpStream {
    let mut app = TcpStream::connect(relay.proxy()).expect("the relay listens");
    app.set_read_timeout(Some(PATIENCE)).expect("set");
    assert!(is_answered(&mut app), "a new call is not answered");
    app
}

/// The requests of a log.
pub(super) fn ids(log: &[Value]) -> BTreeSet<String> {
    let requests = log.iter().filter(|line| line["kind"] == "request");
    requests.map(|line| line["decision_id"].as_str().expect("an id").to_owned()).collect()
}
