//! Egress requests must identify exactly one destination.

use std::io::Read;

use nova_testkit::{Node, POD_X, Upstream, has_fields};

use super::support::{
    assert_accepted, connect, connect_as, is_egress_request, options, read_status, socks_request, start_echo,
};

#[test]
fn rejects_duplicate_host_header() {
    let node = Node::start_with(options());
    let upstream = Upstream::http(&node.addr(80, 8080));

    for request in [
        "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\nHost: plain.test:8080\r\n\r\n",
        "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\nhost: other.test\r\n\r\n",
        "CONNECT plain.test:8080 HTTP/1.1\r\nHost: plain.test:8080\r\nHost: other.test\r\n\r\n",
    ] {
        let mut link = node.connect_proxy(POD_X);
        link.send(request);
        assert_eq!(read_status(&mut link), 400, "{request:?}");
        link.wait_closed();
    }

    let (status, mut link) = connect_as(&node, POD_X, "plain.test:8080");
    assert_eq!(status, 200);

    link.send("GET / HTTP/1.1\r\nHost: plain.test:8080\r\nHost: plain.test:8080\r\n\r\n");
    assert_eq!(read_status(&mut link), 400, "inside a tunnel");
    assert_eq!(upstream.received().len(), 0);
}

#[test]
fn requires_canonical_granted_port() {
    let node = Node::start_with(options());
    let upstream = Upstream::http(&node.addr(80, 8080));

    for port in
        ["0", "65536", "99999", "+8080", "08080", "-1", "8080x", " 8080", "8080 ", "", "0x1f90", "8080:8080", "\u{661}"]
    {
        assert_eq!(connect(&node, &format!("plain.test:{port}")), 400, "{port:?}");
    }

    assert_eq!(connect(&node, "plain.test"), 400, "CONNECT has no default port");
    for port in [1, 22, 80, 443, 8081, 65535] {
        assert_eq!(connect(&node, &format!("plain.test:{port}")), 403, "{port}");
    }

    // SOCKS5 ports are binary, so only the value can be wrong.
    assert_eq!(socks_request(&node, b"\x05\x01\x00\x03\x0aplain.test\x00\x00"), Some(1));
    assert_eq!(socks_request(&node, b"\x05\x01\x00\x03\x0aplain.test\x1f\x91"), Some(2));
    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn rejects_connect_with_body() {
    let node = Node::start_with(options());
    let upstream = Upstream::http(&node.addr(80, 8080));

    for framing in [
        "Content-Length: 4\r\n",
        "Transfer-Encoding: chunked\r\n",
        "Content-Length: 4\r\nTransfer-Encoding: chunked\r\n",
    ] {
        let mut link = node.connect_proxy(POD_X);
        link.send(format!("CONNECT plain.test:8080 HTTP/1.1\r\nHost: x\r\n{framing}\r\nabcd"));
        assert_eq!(read_status(&mut link), 400, "{framing:?}");
        link.wait_closed();
    }

    assert_eq!(upstream.accepted(), 0);
    node.wait_for_records(3, |record| is_egress_request(record) && has_fields(record, &[("reason", "malformed")]));
}

#[test]
fn accepts_only_socks5_connect_without_auth() {
    let node = Node::start_with(options());
    for (request, reply) in [
        (&b"\x05\x02\x00\x03\x08tcp.test\x15\x38"[..], Some(7)),
        (b"\x05\x03\x00\x03\x08tcp.test\x15\x38", Some(7)),
        (b"\x05\x01\x00\x02\x08tcp.test\x15\x38", Some(8)),
        (b"\x05\x01\x01\x03\x08tcp.test\x15\x38", Some(1)),
        (b"\x04\x01\x00\x03\x08tcp.test\x15\x38", Some(1)),
        (b"\x05\x01\x00\x03\x00\x15\x38", Some(1)),
        (b"\x05\x01\x00\x01\x7f\x00\x00\x01\x00\x50", Some(2)),
        (b"\x05\x01\x00\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\x00\x50", Some(2)),
    ] {
        assert_eq!(socks_request(&node, request), reply, "{request:?}");
    }

    // Greetings that offer no supported authentication method.
    for greeting in [&b"\x05\x01\x02"[..], b"\x05\x00", b"\x05\x02\x01\x02"] {
        let mut link = node.connect_proxy(POD_X);
        link.send(greeting);
        let mut method_reply = [0; 2];
        link.read_exact(&mut method_reply).unwrap();
        assert_eq!(method_reply, [5, 0xff], "{greeting:?}");
        link.wait_closed();
    }

    // Bytes pipelined after the request belong to the tunnel.
    let upstream = start_echo(&node.addr(80, 5432));
    let mut link = node.connect_proxy(POD_X);
    link.send(b"\x05\x01\x00\x05\x01\x00\x03\x08tcp.test\x15\x38trailing");
    let mut received = [0; 2 + 10 + 8];
    link.read_exact(&mut received).unwrap();
    assert_eq!(&received[12..], b"trailing");
    assert_accepted(&upstream, 1);
}

#[test]
fn rejects_authority_mismatch_in_tunnel() {
    let node = Node::start_with(options());
    let upstream = Upstream::http(&node.addr(80, 8080));
    let (status, mut link) = connect_as(&node, POD_X, "plain.test:8080");
    assert_eq!(status, 200);

    for request in [
        "GET / HTTP/1.1\r\nHost: other.test\r\n\r\n",
        "GET http://other.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n",
        "GET http://plain.test:8080/ HTTP/1.1\r\nHost: other.test:8080\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: plain.test:8081\r\n\r\n",
    ] {
        assert_eq!(link.round_trip(request).status, 400, "{request:?}");
    }

    assert_eq!(link.round_trip("GET http://plain.test:8080/a HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n").status, 200);
    assert_eq!(upstream.received().len(), 1);
}
