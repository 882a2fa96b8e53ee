//! Servers that respond before they have read the request body.

use std::io::{Read, Write};
use std::sync::mpsc;

use nova_testkit::{Node, POD_A, POD_X, TIMEOUT, Upstream, read_head};

#[test]
fn uploads_while_response_is_blocked() {
    const LEN: usize = 16 << 20;

    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let Ok(_) = read_head(&mut link) else { return };
        let mut writer = link.duplicate();
        std::thread::spawn(move || {
            writer.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {LEN}\r\n\r\n"));
            writer.send(vec![b'r'; LEN]);
        });
        link.read_exact(&mut vec![0; LEN]).unwrap();
    });

    // This client reads nothing until it has sent everything.
    let mut client = node.connect_https();
    client.send(format!("PUT /v1/orders/1 HTTP/1.1\r\nHost: a\r\nContent-Length: {LEN}\r\n\r\n"));
    client.write_all(&vec![b'q'; LEN]).unwrap();
    assert_eq!(client.read_response().unwrap().body.len(), LEN);
}

#[test]
fn finishes_and_counts_upload() {
    for fields in ["", "Connection: close\r\n"] {
        let node = Node::start();
        let (sender, bodies) = mpsc::channel();
        node.guest(POD_A).serve(move |mut link, _| {
            let Ok(_) = read_head(&mut link) else { return };
            link.send(format!("HTTP/1.1 202 Accepted\r\n{fields}Content-Length: 0\r\n\r\n"));

            let mut body = [0; 10];
            link.read_exact(&mut body).unwrap();
            sender.send(body).unwrap();
        });

        let mut client = node.connect_https();
        let response = client.round_trip("PUT /v1/orders/1 HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nfirst");
        assert_eq!(response.status, 202);

        client.send("-last");
        assert_eq!(&bodies.recv_timeout(TIMEOUT).unwrap(), b"first-last");
        assert_eq!(node.expect_record(&[("kind", "request"), ("close", "done")])["bytes_in"], 10);
    }
}

#[test]
fn revokes_upload_after_response() {
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| {
        read_head(&mut stream).unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    });

    let mut link = node.connect_proxy(POD_X);
    let response =
        link.round_trip("PUT http://plain.test:8080/ HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nfirst");
    assert_eq!(response.status, 200);

    node.publish("rules: []");
    assert_eq!(node.expect_record(&[("kind", "request")])["close"], "policy_revoked");
    link.wait_closed();
}
