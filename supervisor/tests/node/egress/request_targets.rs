//! Normalization of request targets between the client and the upstream.

use std::io::{Read, Write};

use nova_testkit::http::h2::{Event, H2Conn, find_field};
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{Node, POD_X, Upstream, issue_cert, read_request};

/// Responds to each request with its request target.
fn echo_target_http1(mut stream: impl Read + Write) {
    while let Ok(request) = read_request(&mut stream) {
        let target = request.split(' ').nth(1).unwrap_or_default();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{target}", target.len());
        if stream.write_all(response.as_bytes()).and_then(|()| stream.flush()).is_err() {
            return;
        }
    }
}

fn forwarded_target(node: &Node, target: &str) -> String {
    let mut link = node.connect_proxy(POD_X);
    let host = target.trim_start_matches("http://").split(['/', '?']).next().unwrap_or_default();
    link.round_trip(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n")).text()
}

#[test]
fn adds_root_path_to_empty_target() {
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 8080), echo_target_http1);
    for (sent, expected) in
        [("?q=1", "/?q=1"), ("?", "/?"), ("", "/"), ("?a=/./b|\"c\"", "/?a=/./b|\"c\""), ("/.?a", "/.?a")]
    {
        assert_eq!(forwarded_target(&node, &format!("http://plain.test:8080{sent}")), expected);
    }
}

#[test]
fn falls_back_to_http1_for_raw_query() {
    let node = Node::start();
    let config = server_tls_config(&issue_cert(&node.web_ca, "spiffe://web/host", "api.test"), &["h2", "http/1.1"]);
    let _upstream = TlsUpstream::start(&node.addr(80, 9443), config, |connection, stream| {
        if connection.alpn != "h2" {
            return echo_target_http1(stream);
        }

        let Ok(mut h2) = H2Conn::server(stream) else { return };
        while let Ok(event) = h2.next_event() {
            if let Event::Headers { stream, fields, .. } = event {
                let text = format!("{} in HTTP/2", find_field(&fields, ":path").unwrap_or("?"));
                h2.headers(stream, &[(":status", "200")], false);
                h2.data(stream, text.as_bytes(), true);
            }
        }
    });

    for (sent, expected) in [
        ("/v1/a?b={c}", "/v1/a?b={c} in HTTP/2"),
        ("/v1/a?b=\"c\"&<d>=`", "/v1/a?b=\"c\"&<d>=`"),
        ("/v1/`a`", "/v1/%60a%60 in HTTP/2"),
        ("/v1/a?b={c}", "/v1/a?b={c} in HTTP/2"),
    ] {
        assert_eq!(forwarded_target(&node, &format!("http://api.test:9443{sent}")), expected);
    }
}
