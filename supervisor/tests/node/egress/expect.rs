//! `Expect: 100-continue` on egress.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_testkit::{Node, POD_X, Upstream, read_head};

const REQUEST: &str = "PUT http://plain.test:8080/k HTTP/1.1\r\nHost: plain.test:8080\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n";
const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine";
/// Lower bound for the one-second wait after which the body is sent without a 100 response. A loaded machine can also
/// trigger this.
const CONTINUE_TIMEOUT: Duration = Duration::from_millis(900);

fn upstream(node: &Node, serve: impl Fn(TcpStream) + Send + Sync + 'static) -> Upstream {
    Upstream::start(&node.addr(80, 8080), serve)
}

/// Reads the four-byte body and responds with 200.
fn read_body_and_respond(stream: &mut TcpStream) {
    let mut body = [0; 4];
    stream.read_exact(&mut body).unwrap();
    assert_eq!(&body, b"data");
    stream.write_all(OK_RESPONSE.as_bytes()).unwrap();
}

#[test]
fn relays_100_continue() {
    let node = Node::start();
    let sent_at = Arc::new(Mutex::new(Instant::now()));
    let shared_sent_at = Arc::clone(&sent_at);
    let _upstream = upstream(&node, move |mut stream| {
        while let Ok(head) = read_head(&mut stream) {
            assert!(head.to_ascii_lowercase().contains("expect: 100-continue\r\n"), "{head}");
            stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
            let has_body = stream.peek(&mut [0; 4]).is_ok();
            assert!(
                !has_body || shared_sent_at.lock().unwrap().elapsed() > CONTINUE_TIMEOUT,
                "body was sent before 100 Continue"
            );

            stream.set_read_timeout(None).unwrap();
            stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap();
            read_body_and_respond(&mut stream);
        }
    });

    let mut link = node.connect_proxy(POD_X);
    // Send two requests to check that the connection stays in sync.
    for _ in 0..2 {
        *sent_at.lock().unwrap() = Instant::now();
        link.send(REQUEST);
        assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 100"));
        let response = link.round_trip("data");
        assert_eq!((response.status, response.text().as_str()), (200, "fine"), "{response:?}");
    }
}

#[test]
fn skips_body_when_upstream_rejects() {
    let node = Node::start();
    let upstream = upstream(&node, |mut stream| {
        if read_head(&mut stream).is_ok() {
            let _ = stream.write_all(b"HTTP/1.1 417 Expectation Failed\r\nContent-Length: 2\r\n\r\nno");
            let mut remaining = Vec::new();
            let _ = stream.read_to_end(&mut remaining);
            assert_eq!(remaining, b"", "body was sent after the rejection");
        }
    });

    let mut attempts = 0;
    let (mut link, head) = loop {
        attempts += 1;
        let mut link = node.connect_proxy(POD_X);
        let sent_at = Instant::now();
        link.send(REQUEST);

        let head = read_head(&mut link).unwrap();
        if !head.starts_with("HTTP/1.1 100") || sent_at.elapsed() < CONTINUE_TIMEOUT || attempts == 10 {
            break (link, head);
        }
    };

    // The first head is the final response, with no 100 before it.
    assert!(head.starts_with("HTTP/1.1 417"), "{head}");
    let mut body = [0; 2];
    link.read_exact(&mut body).unwrap();
    assert_eq!(&body, b"no");

    // The app may or may not send the body now, so the connection cannot be reused.
    link.wait_closed();
    assert_eq!(upstream.accepted(), attempts);
    node.wait_idle(&["x"]);
}

#[test]
fn sends_body_after_continue_timeout() {
    let node = Node::start();
    let _upstream = upstream(&node, |mut stream| {
        read_head(&mut stream).unwrap();
        read_body_and_respond(&mut stream);
    });

    let mut link = node.connect_proxy(POD_X);
    let start = Instant::now();
    link.send(REQUEST);
    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 100"));
    assert!(start.elapsed() >= CONTINUE_TIMEOUT, "{:?}", start.elapsed());
    assert_eq!(link.round_trip("data").status, 200);
}

#[test]
fn denied_request_gets_no_100_continue() {
    let node = Node::start();
    let mut link = node.connect_proxy(POD_X);
    link.send(REQUEST.replace("PUT", "DELETE"));
    let head = read_head(&mut link).unwrap();
    assert!(head.starts_with("HTTP/1.1 403"), "{head}");
}
