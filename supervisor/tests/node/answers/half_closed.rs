//! Callers of HTTP/1.1 that end their side behind their request, as `nc -N` and `socat` do.

use std::io::{Read, Write};
use std::net::Shutdown;

use nova_testkit::{HTTPS, Upstream, X, dial};

use super::support::{PLAIN, start};

const ORDER: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

#[test]
fn a_caller_that_ends_its_side_behind_its_request_gets_the_answer() {
    let node = start();
    let _plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let mut tcp = dial(&node.ip(99), &format!("{}:{PLAIN}", node.ip(21))).expect("connected");
    tcp.write_all(ORDER.as_bytes()).expect("sent");
    tcp.shutdown(Shutdown::Write).expect("shut");
    let mut tls = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    tls.send(ORDER);
    tls.close_notify();
    let mut link = node.proxy(X);
    link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    link.finish();
    let callers: [(&str, &mut dyn Read); 3] = [("tcp", &mut tcp), ("tls", &mut tls), ("proxy", &mut link)];
    for (name, caller) in callers {
        let mut all = Vec::new();
        caller.read_to_end(&mut all).expect("a good end");
        assert!(all.starts_with(b"HTTP/1.1 200 "), "{name}: {}", String::from_utf8_lossy(&all));
    }
}
