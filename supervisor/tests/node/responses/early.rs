//! Servers that respond before they have read the request body.

use std::io::{Read, Write};
use std::sync::mpsc;

use nova_testkit::{Node, POD_A, POD_X, TIMEOUT, Upstream, read_head, read_response};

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
fn complete_response_ends_upload() {
    let node = Node::start();
    let (sender, bodies) = mpsc::channel();
    node.guest(POD_A).serve(move |mut link, _| {
        let Ok(_) = read_head(&mut link) else { return };
        link.read_exact(&mut [0; 5]).unwrap();
        link.send("HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n");

        sender.send(link.read_remaining().unwrap_or_default()).unwrap();
    });

    let mut client = node.connect_https();
    let response = client.round_trip("PUT /v1/orders/1 HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nfirst");
    assert_eq!((response.status, response.header("connection").as_deref()), (202, Some("close")));

    client.send("-last");
    assert_eq!(bodies.recv_timeout(TIMEOUT).unwrap(), b"");
    assert_eq!(node.expect_record(&[("kind", "request"), ("close", "done")])["bytes_in"], 5);
}

#[test]
fn client_may_finish_sending_first() {
    const LEN: usize = 32 << 20;

    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| {
        read_head(&mut stream).unwrap();
        stream.write_all(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n").unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    });

    // Like Python's http.client, this client fails on a write error without looking for a response.
    let mut link = node.connect_proxy(POD_X);
    link.send(format!("PUT http://plain.test:8080/ HTTP/1.1\r\nHost: a\r\nContent-Length: {LEN}\r\n\r\n"));
    link.write_all(&vec![b'q'; LEN]).unwrap();
    assert_eq!(read_response(&mut link).unwrap().status, 401);
}
