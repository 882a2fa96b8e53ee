//! `Expect: 100-continue` with servers that respond before reading the request body.

use std::io::{Read, Write};
use std::net::TcpStream;

use nova_testkit::http::h2::{Event, H2Conn};
use nova_testkit::upstream::tls::{TlsServer, TlsUpstream};
use nova_testkit::{HTTPS_PORT, Node, POD_A, POD_X, Upstream, header, read_head, read_response, read_response_with};

use super::support::{pseudo_headers, start, start_api_host};

/// An HTTP/1.1 server that sends 200 before reading the body. For `/echo` it then reads and echoes the body; for
/// `/done` the response is already complete and the body is discarded.
///
/// It never closes first: that would race with the next POST on the pooled connection, which cannot be retried.
fn respond_early(stream: &mut (impl Read + Write)) {
    while let Ok(head) = read_head(stream) {
        let (before_body, after_body) = if head.contains("/done") {
            ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine", "")
        } else {
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", "4\r\nbody\r\n0\r\n\r\n")
        };

        let _ = stream.write_all(before_body.as_bytes());
        let _ = stream.flush();
        let length = header(&head, "content-length").and_then(|length| length.parse().ok());

        // Without `Content-Length`, the body arrives as a single chunk.
        let mut body = vec![0; length.unwrap_or("4\r\nbody\r\n0\r\n\r\n".len())];
        if stream.read_exact(&mut body).is_err() {
            return;
        }

        let _ = stream.write_all(after_body.as_bytes());
        let _ = stream.flush();
    }
}

/// The HTTP/2 equivalent of `respond_early`.
fn respond_early_h2(tls: TlsServer) {
    let Ok(mut h2) = H2Conn::server(tls) else { return };
    let mut finished = Vec::new();
    while let Ok(event) = h2.next_event() {
        match event {
            Event::Headers { stream, fields, .. } => {
                let is_done = fields.iter().any(|(name, value)| name == ":path" && value.contains("/done"));
                h2.headers(stream, &[(":status", "200")], false);
                if is_done {
                    h2.data(stream, b"fine", true);
                    finished.push(stream);
                }
            }
            Event::Data { stream, bytes, end } if !finished.contains(&stream) => h2.data(stream, &bytes, end),
            _ => {}
        }
    }
}

fn start_host(node: &Node, version: &str) -> TlsUpstream {
    start_api_host(node, &[version], |connection, mut tls| {
        if connection.alpn == "h2" { respond_early_h2(tls) } else { respond_early(&mut tls) }
    })
}

/// Sends an HTTP/1.1 POST, withholding the body until a response head arrives, and returns the response body.
fn post_expecting_continue(connection: &mut (impl Read + Write), target: &str) -> String {
    let host = target.split('/').nth(2).unwrap_or("a");
    write!(connection, "POST {target} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n")
        .unwrap();
    connection.flush().unwrap();

    let head = read_head(connection).unwrap();
    let got_continue = head.starts_with("HTTP/1.1 100");
    if target.contains("/echo") || got_continue {
        connection.write_all(b"body").unwrap();
        connection.flush().unwrap();
    }

    if got_continue {
        return read_response(connection).unwrap().text();
    }

    let mut response = std::io::Cursor::new(head.into_bytes()).chain(connection);
    read_response_with(&mut response, false).unwrap().text()
}

#[test]
fn forwards_early_response_over_http1() {
    let node = start();
    let _plain = Upstream::start(&node.addr(80, 8080), |mut tcp: TcpStream| respond_early(&mut tcp));
    let _host = start_host(&node, "h2");
    node.guest(POD_A).serve(|mut link, _| respond_early(&mut link));

    for (path, expected) in [("echo", "body"), ("done", "fine"), ("echo", "body")] {
        for host in ["plain.test:8080", "api.test:9443"] {
            let body = post_expecting_continue(&mut node.connect_proxy(POD_X), &format!("http://{host}/v1/{path}"));
            assert_eq!(body, expected, "{host} {path}");
        }
        let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
        assert_eq!(post_expecting_continue(&mut tls, &format!("/v1/orders/{path}")), expected, "ingress {path}");
    }
}

#[test]
fn forwards_early_response_over_http2() {
    for version in ["h2", "http/1.1"] {
        let node = start();
        let _host = start_host(&node, version);

        let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "api.test:9443"));
        for (stream, path, expected) in [(1, "/v1/echo", "body"), (3, "/v1/done", "fine"), (5, "/v1/echo", "body")] {
            let mut head = pseudo_headers("POST", "api.test:9443", path);
            head.extend([("expect", "100-continue"), ("content-length", "4")]);
            h2.headers(stream, &head, false);

            // Either an interim or the final response.
            let first = h2.next_event().unwrap();
            assert!(matches!(first, Event::Headers { end: false, .. }), "{first:?}");

            h2.data(stream, b"body", true);
            assert_eq!(h2.read_response(stream).text(), expected, "{version} {path}");
        }
    }
}

#[test]
fn app_answers_expectation() {
    let node = start();
    node.guest(POD_A).serve(|mut link, _| {
        let Ok(head) = read_head(&mut link) else { return };
        let status = if header(&head, "expect").is_some() { "307 Temporary Redirect" } else { "500 No Expect" };
        link.send(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n"));
        let _ = link.read_remaining();
    });

    let rest = "/v1/orders/1 HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n";
    assert_eq!(node.connect_https().round_trip(format!("PUT {rest}")).status, 307);
    assert_eq!(node.send_egress(format!("PUT http://service-a.t.nova:8443{rest}")).status, 307);
}
