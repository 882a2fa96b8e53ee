//! Servers that close an idle connection in the moment in which the next request is on its way.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_testkit::h2::{Event, GOAWAY, H2};
use nova_testkit::secure::{Host, speaks};
use nova_testkit::{A, HTTPS, Link, Node, RULES, Upstream, X, read_answer, read_request, rows};
use serde_json::json;

use super::support::{H2_FIRST, certificate, start, tunnel};

/// Answers the first request of a connection. The second one meets a connection that is closed.
fn closes(stream: &mut (impl Read + Write), seen: &AtomicUsize) {
    if read_request(stream).is_ok() {
        seen.fetch_add(1, Ordering::SeqCst);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine");
        let _ = stream.flush();
        let _ = read_request(stream);
    }
}

/// Longer than a connection may be idle for a request that cannot be sent twice, which is a second from when the supervisor has put it
/// aside. A busy machine lets it do that long after its caller has the answer.
fn idle() {
    std::thread::sleep(Duration::from_millis(2500));
}

fn asks(connection: &mut (impl Read + Write), target: &str) {
    let host = target.split('/').nth(2).unwrap_or("a");
    let body = "Content-Length: 4\r\n\r\nbody";
    // What cannot be sent twice comes after a pause; what can be needs none.
    let turns = [("POST", body), ("PATCH", body), ("DELETE", "\r\n"), ("POST", "Content-Length: 0\r\n\r\n")];
    for (method, rest) in turns {
        idle();
        write!(connection, "{method} {target} HTTP/1.1\r\nHost: {host}\r\n{rest}").expect("sent");
        assert_eq!(read_answer(connection).expect("an answer").status, 200, "{method} {target}");
    }
    for method in ["GET", "OPTIONS", "GET"] {
        write!(connection, "{method} {target} HTTP/1.1\r\nHost: {host}\r\n\r\n").expect("sent");
        assert_eq!(read_answer(connection).expect("an answer").status, 200, "{method} {target}");
    }
}

fn node() -> Node {
    let node = start();
    let all = json!({"http": {"methods": ["GET", "POST", "PATCH", "DELETE", "OPTIONS"], "paths": ["/v1/**"]}});
    node.publish(&rows::edit(RULES, json!({"rules": {"x-to-a": all, "x-to-plain": all, "x-to-api": all}})));
    node
}

#[test]
fn no_request_is_lost_to_an_app_that_closes_an_idle_connection() {
    let node = node();
    let seen = std::sync::Arc::new(AtomicUsize::new(0));
    let counted = std::sync::Arc::clone(&seen);
    node.guest(A).serve(move |mut link: Link, _| closes(&mut link, &counted));
    asks(&mut node.call(Some(&node.svid("x")), HTTPS).expect("connected"), "/v1/orders/1");
    assert_eq!(seen.load(Ordering::SeqCst), 7, "each was answered once");
}

#[test]
fn no_request_is_lost_to_a_host_that_closes_an_idle_connection() {
    let node = node();
    let _host = Upstream::start(&format!("{}:8080", node.ip(80)), |mut tcp| closes(&mut tcp, &AtomicUsize::new(0)));
    asks(&mut node.proxy(X), "http://plain.test:8080/v1/orders/1");
}

/// As `closes`, in HTTP/2, with or without a goodbye that crosses the request.
fn host_of_http2(node: &Node, says_goodbye: bool) -> Host {
    Host::start(&format!("{}:9443", node.ip(80)), speaks(&certificate(node), H2_FIRST), move |_, tls| {
        let Ok(mut h2) = H2::server(tls) else { return };
        let mut answered: Option<u32> = None;
        while let Ok(event) = h2.event() {
            let (Event::Headers { stream, end, .. } | Event::Data { stream, end, .. }) = event else { continue };
            match answered {
                Some(first) if first != stream => {
                    if says_goodbye {
                        h2.send(GOAWAY, 0, 0, &[first.to_be_bytes(), [0; 4]].concat());
                    }
                    return;
                }
                _ if end => {
                    h2.headers(stream, &[(":status", "200")], true);
                    answered = Some(stream);
                }
                _ => {}
            }
        }
    })
}

#[test]
fn no_request_is_lost_to_a_host_that_closes_an_idle_connection_of_http2() {
    for says_goodbye in [true, false] {
        let node = node();
        let _host = host_of_http2(&node, says_goodbye);
        asks(&mut node.proxy(X), "http://api.test:9443/v1/orders/1");
        let mut h2 = tunnel(&node, "api.test:9443");
        for stream in [1, 3] {
            idle();
            h2.headers(stream, &super::support::fields("POST", "api.test:9443", "/v1/orders/1"), false);
            h2.data(stream, b"body", true);
            assert_eq!(h2.reply(stream).status(), 200, "{says_goodbye}");
        }
    }
}

#[test]
fn a_request_that_may_have_been_acted_on_is_not_sent_again() {
    let node = node();
    let seen = std::sync::Arc::new(AtomicUsize::new(0));
    let counted = std::sync::Arc::clone(&seen);
    // Reads every request to its end and leaves without a word, on fresh connections, too.
    let _host = Upstream::start(&format!("{}:8080", node.ip(80)), move |mut tcp| {
        if read_request(&mut tcp).is_ok() {
            counted.fetch_add(1, Ordering::SeqCst);
        }
    });
    for (number, method) in ["POST", "DELETE"].into_iter().enumerate() {
        let mut link = node.proxy(X);
        link.send(format!("{method} http://plain.test:8080/v1/a HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"));
        assert_eq!(read_answer(&mut link).expect("an answer").status, 502);
        assert_eq!(seen.load(Ordering::SeqCst), number + 1, "{method}");
    }
}
