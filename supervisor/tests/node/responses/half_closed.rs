//! HTTP/1.1 clients that half-close after sending the request, as `nc -N` and `socat` do.

use std::io::{Read, Write};
use std::net::Shutdown;

use nova_testkit::{HTTPS_PORT, POD_X, Upstream, dial};

use super::support::{PLAIN_PORT, start};

const REQUEST: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

#[test]
fn responds_after_client_half_close() {
    let node = start();
    let _plain = Upstream::http(&node.addr(80, 8080));
    let mut tcp = dial(&node.ip(99), &node.addr(21, PLAIN_PORT)).unwrap();
    tcp.write_all(REQUEST.as_bytes()).unwrap();
    tcp.shutdown(Shutdown::Write).unwrap();
    let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    tls.send(REQUEST);
    tls.close_notify();
    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    link.finish();

    let clients: [(&str, &mut dyn Read); 3] = [("tcp", &mut tcp), ("tls", &mut tls), ("proxy", &mut link)];
    for (name, client) in clients {
        let mut response = Vec::new();
        client.read_to_end(&mut response).unwrap();
        assert!(response.starts_with(b"HTTP/1.1 200 "), "{name}: {}", String::from_utf8_lossy(&response));
    }
}
