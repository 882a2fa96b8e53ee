//! Targets as clients spell them, and as they reach their destination.

use std::io::{Read, Write};
use std::sync::Arc;

use nova_testkit::h2::{Event, H2, find};
use nova_testkit::{self, Node, Upstream, X, read_answer, read_request};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// Answers each request with its target.
fn answer_http1(mut stream: impl Read + Write) {
    while let Ok(request) = read_request(&mut stream) {
        let target = request.split(' ').nth(1).unwrap_or_default();
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{target}", target.len());
        if stream.write_all(answer.as_bytes()).and_then(|()| stream.flush()).is_err() {
            return;
        }
    }
}

fn ask(node: &Node, target: &str) -> String {
    let mut link = node.proxy(X);
    let host = target.trim_start_matches("http://").split(['/', '?']).next().unwrap_or_default();
    link.send(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    read_answer(&mut link).expect("an answer").text()
}

#[test]
fn a_target_without_a_path_is_its_host_and_a_query() {
    let node = Node::start();
    let _upstream = Upstream::start(&format!("{}:8080", node.ip(80)), answer_http1);
    for (sent, got) in [("?q=1", "/?q=1"), ("?", "/?"), ("", "/"), ("?a=/./b|\"c\"", "/?a=/./b|\"c\""), ("/.?a", "/?a")]
    {
        assert_eq!(ask(&node, &format!("http://plain.test:8080{sent}")), got);
    }
}

#[test]
fn a_query_that_http_2_cannot_say_goes_in_http_1_to_a_host_that_speaks_both() {
    let node = Node::start();
    let mut config = ServerConfig::clone(&nova_testkit::server_config(&nova_testkit::issue(
        &node.web,
        "spiffe://web/host",
        "api.test",
    )));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let config = Arc::new(config);
    let _upstream = Upstream::start(&format!("{}:9443", node.ip(80)), move |mut stream| {
        let mut server = ServerConnection::new(Arc::clone(&config)).expect("a server");
        while server.is_handshaking() {
            if server.complete_io(&mut stream).is_err() {
                return;
            }
        }
        let speaks_http2 = server.alpn_protocol() == Some(b"h2");
        let stream = StreamOwned::new(server, stream);
        if !speaks_http2 {
            return answer_http1(stream);
        }
        let Ok(mut h2) = H2::server(stream) else { return };
        while let Ok(event) = h2.event() {
            if let Event::Headers { stream, fields, .. } = event {
                let text = format!("{} in HTTP/2", find(&fields, ":path").unwrap_or("?"));
                h2.headers(stream, &[(":status", "200")], false);
                h2.data(stream, text.as_bytes(), true);
            }
        }
    });
    for (sent, got) in [
        ("/v1/a?b={c}", "/v1/a?b={c} in HTTP/2"),
        ("/v1/a?b=\"c\"&<d>=`", "/v1/a?b=\"c\"&<d>=`"),
        ("/v1/`a`", "/v1/%60a%60 in HTTP/2"),
        ("/v1/a?b={c}", "/v1/a?b={c} in HTTP/2"),
    ] {
        assert_eq!(ask(&node, &format!("http://api.test:9443{sent}")), got);
    }
}
