//! Servers that vanish without a reset, and one that only seems to.

use std::io::{Read, Write};
use std::time::Duration;

use nova_testkit::namespaces::{enter_netns_with_loopback, ip};
use nova_testkit::{Node, POD_X, Upstream, read_head, read_response, read_until, wait_until};

use super::support::{
    Channel, SLOW, assert_echoes, echo, open_websocket, options, send_post, serve_grpc, start_stalling_server,
    start_websocket_server,
};

/// Drops the packets that match an `ip rule` selector. The sender of the other direction gets no error.
fn drop_packets(selector: &str) {
    ip("rule add pref 10 lookup local");
    ip("rule del pref 0");
    ip(&format!("rule add pref 1 {selector} blackhole"));
}

#[test]
#[ignore = "needs user namespaces"]
fn partition_fails_requests_but_not_tunnels() {
    if !enter_netns_with_loopback(&partition_fails_requests_but_not_tunnels) {
        return;
    }
    let node = Node::start_with(options());
    let http1 = start_stalling_server(&node);
    let _websockets = start_websocket_server(&node);
    let _http2 = Upstream::start(&node.addr(80, 8082), |stream| serve_grpc(stream, |_| ()));
    let _tcp = Upstream::start(&node.addr(80, 5432), echo);
    let mut tunnels = [node.open_tunnel(POD_X, "tcp.test:5432"), open_websocket(&node)];
    assert_echoes(&mut tunnels[0]);
    let mut waiting = send_post(&node, "/silent");
    let mut streaming = send_post(&node, "/stream");
    read_until(&mut streaming, "half").unwrap();
    wait_until("both requests are connected", || http1.accepted() == 2);
    let [mut quiet, mut busy] = [(); 2].map(|()| Channel::open(&node, "h2c.test:8082"));
    let quiet_call = quiet.start(SLOW);
    let busy_call = busy.start(SLOW);
    assert_eq!([quiet.call(), busy.call()], ["0", "0"]);

    drop_packets(&format!("from {}", node.ip(80)));
    tunnels.iter_mut().for_each(|tunnel| tunnel.send("lost?"));
    assert_eq!(busy.finish(busy_call), "14");
    assert_eq!(quiet.status(quiet_call), "14");
    assert_eq!(read_response(&mut waiting).unwrap().status, 502);
    node.expect_record(&[("path", "/silent"), ("reason", "upstream_closed")]);
    let rest = streaming.read_remaining().unwrap_or_default();
    assert!(!rest.ends_with(b"0\r\n\r\n"), "a truncated response looks complete");
    node.expect_record(&[("path", "/stream"), ("close", "upstream_closed")]);

    // Outlast the time at which the tunnels would have been found dead too.
    std::thread::sleep(Duration::from_secs(2));
    ip("rule del pref 1");
    for tunnel in &mut tunnels {
        assert_eq!(read_until(tunnel, "?").unwrap(), "lost?");
    }
}

#[test]
fn waits_for_server_that_stops_reading() {
    /// More than the socket buffers hold, so that the server's receive window closes.
    const BODY_LEN: u64 = 16 << 20;
    let node = Node::start();
    let _server = Upstream::start(&node.addr(80, 8080), |mut stream| {
        read_head(&mut stream).unwrap();
        std::thread::sleep(Duration::from_secs(14));
        std::io::copy(&mut (&stream).take(BODY_LEN), &mut std::io::sink()).unwrap();
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    });

    let mut link = node.connect_proxy(POD_X);
    link.send(format!(
        "PUT http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\nContent-Length: {BODY_LEN}\r\n\r\n"
    ));
    std::io::copy(&mut std::io::repeat(b'x').take(BODY_LEN), &mut link).unwrap();
    assert_eq!(read_response(&mut link).unwrap().status, 204);
}
