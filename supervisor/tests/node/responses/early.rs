//! Servers that respond before they have read the request body.

use std::io::{Read, Write};
use std::sync::mpsc;

use nova_testkit::http::h2::{CANCEL, Event, H2Conn};
use nova_testkit::{Node, NodeOptions, POD_A, POD_X, TIMEOUT, Upstream, read_head, read_response};

use super::support::{proxy_request, start_api_host};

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
fn complete_response_cancels_queued_upload() {
    const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;

    let node = Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() });
    let (sender, resets) = mpsc::channel();
    let _upstream = start_api_host(&node, &["h2"], move |_, tls| {
        let mut h2 = H2Conn::server(tls).unwrap();
        h2.settings(&[(SETTINGS_INITIAL_WINDOW_SIZE, 0)]);

        while let Ok(event) = h2.next_event() {
            match event {
                Event::Headers { stream, .. } => h2.headers(stream, &[(":status", "200")], true),
                Event::Reset { code, .. } => sender.send(code).unwrap(),
                Event::Data { .. } | Event::GoAway { .. } => {}
            }
        }
    });

    // After the first response, the window is known to be closed.
    let mut link = node.connect_proxy(POD_X);
    for (method, tail) in [("GET", "\r\n"), ("POST", "Content-Length: 4\r\n\r\nbody")] {
        let response = proxy_request(&mut link, method, "http://api.test:9443/v1/a", tail);
        assert_eq!(response.status, 200);
    }

    assert_eq!(resets.recv_timeout(TIMEOUT), Ok(CANCEL));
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
