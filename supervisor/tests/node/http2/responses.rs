//! Responses arrive intact however the server ends them, covering the frame sequences of Go, Node.js, Java and others.

use std::io::{self, Read, Write};
use std::time::Duration;

use nova_testkit::http::h2::{Event, H2Conn, H2Response, find_field};
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_A, POD_X, assert_fields, has_fields, issue_cert, read_request,
    read_response_with,
};
use serde_json::{Value, json};

use super::support::connect_as_x;

/// The DATA frame sizes of a response body, and how the stream ends.
struct BodyFraming {
    frame_sizes: &'static [usize],
    end: StreamEnd,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamEnd {
    /// END_STREAM on the last DATA frame, or on HEADERS if there is none.
    OnLastFrame,
    /// END_STREAM on a separate empty DATA frame.
    EmptyFrame,
    /// END_STREAM on the second of two empty DATA frames.
    TwoEmptyFrames,
    /// END_STREAM on a trailer section.
    Trailers,
}

const FRAMINGS: &[BodyFraming] = &[
    BodyFraming { frame_sizes: &[], end: StreamEnd::OnLastFrame },
    BodyFraming { frame_sizes: &[], end: StreamEnd::EmptyFrame },
    BodyFraming { frame_sizes: &[], end: StreamEnd::TwoEmptyFrames },
    BodyFraming { frame_sizes: &[], end: StreamEnd::Trailers },
    BodyFraming { frame_sizes: &[0, 5], end: StreamEnd::OnLastFrame },
    BodyFraming { frame_sizes: &[5], end: StreamEnd::EmptyFrame },
    BodyFraming { frame_sizes: &[5, 0, 5], end: StreamEnd::EmptyFrame },
    BodyFraming { frame_sizes: &[5, 0], end: StreamEnd::Trailers },
    BodyFraming { frame_sizes: &[4096, 4096, 1], end: StreamEnd::TwoEmptyFrames },
    BodyFraming { frame_sizes: &[16_384, 16_384, 16_384, 16_383], end: StreamEnd::EmptyFrame },
    // These bodies fill the stream's window, so ending the stream must not require flow control credit.
    BodyFraming { frame_sizes: &[16_384; 16], end: StreamEnd::EmptyFrame },
    BodyFraming { frame_sizes: &[16_384; 16], end: StreamEnd::Trailers },
];

impl BodyFraming {
    fn body(&self) -> Vec<u8> {
        (0..self.frame_sizes.iter().sum()).map(|index: usize| u8::try_from(index % 251).unwrap()).collect()
    }

    fn send<S: Read + Write>(&self, h2: &mut H2Conn<S>, stream: u32, method: &str, status: &str, has_length: bool) {
        let body = self.body();
        let length = body.len().to_string();
        let mut fields = vec![(":status", status)];
        if has_length {
            fields.push(("content-length", &length));
        }

        let has_body = method != "HEAD" && status == "200";
        let frame_sizes = if has_body { self.frame_sizes } else { &[] };
        h2.headers(stream, &fields, frame_sizes.is_empty() && self.end == StreamEnd::OnLastFrame);

        let mut offset = 0;
        for (index, size) in frame_sizes.iter().enumerate() {
            let is_last = self.end == StreamEnd::OnLastFrame && index + 1 == frame_sizes.len();
            h2.data(stream, &body[offset..offset + size], is_last);
            offset += size;
        }

        match self.end {
            StreamEnd::OnLastFrame => {}
            StreamEnd::Trailers if has_body => h2.headers(stream, &[("x-sum", "1")], true),
            StreamEnd::EmptyFrame | StreamEnd::Trailers => h2.data(stream, &[], true),
            StreamEnd::TwoEmptyFrames => {
                h2.data(stream, &[], false);
                // Simulate a server that only later discovers that the body is complete.
                std::thread::sleep(Duration::from_millis(5));
                h2.data(stream, &[], true);
            }
        }
    }
}

/// Starts an upstream that serves `/v1/<ending>/<status>/<announced>` and logs the stream resets it receives.
fn start_upstream(node: &Node) -> TlsUpstream {
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    TlsUpstream::start(&node.addr(80, 9443), server_tls_config(&certificate, &["h2"]), |connection, tls| {
        let Ok(mut h2) = H2Conn::server(tls) else { return };
        while let Ok(event) = h2.next_event() {
            match event {
                Event::Headers { stream, fields, .. } => {
                    let (method, path) = find_field(&fields, ":method").zip(find_field(&fields, ":path")).unwrap();
                    let segments: Vec<_> = path.split('/').collect();
                    let framing = &FRAMINGS[segments[2].parse::<usize>().unwrap()];
                    framing.send(&mut h2, stream, method, segments[3], segments[4] == "announced");
                }
                Event::Reset { stream, code } => connection.record(format!("stream {stream} is reset with {code}")),
                _ => {}
            }
        }
    })
}

/// Calls `send_request` for every ending, method and status, with and without `Content-Length`. Returns the number of
/// requests.
fn for_each_case(mut send_request: impl FnMut(&BodyFraming, &str, u16, &str)) -> usize {
    let mut request_count = 0;
    for (index, framing) in FRAMINGS.iter().enumerate() {
        for (method, status) in [("GET", 200), ("HEAD", 200), ("GET", 204), ("GET", 304)] {
            for length in ["announced", "open"] {
                // A 204 response must not have `Content-Length` (RFC 9110, section 8.6).
                if (status, length) != (204, "announced") {
                    send_request(framing, method, status, &format!("/v1/{index}/{status}/{length}"));
                    request_count += 1;
                }
            }
        }
    }

    request_count
}

fn start_node() -> Node {
    Node::start_with(NodeOptions::default().edit_rule("x-to-api", json!({"http": {"methods": ["GET", "HEAD"]}})))
}

/// Asserts that every request was audited as complete and that no upstream stream was reset.
fn assert_all_completed(node: &Node, upstream: &TlsUpstream, request_count: usize) {
    let is_egress_request = |record: &Value| {
        has_fields(record, &[("kind", "request"), ("direction", "egress")]) && record["method"] != "CONNECT"
    };
    let records = node.wait_for_records(request_count, is_egress_request);
    for record in records {
        assert_fields(&record, &[("verdict", "allow"), ("close", "done")]);
    }

    // h2 expects the body length that a 304 announces and sends PROTOCOL_ERROR, but the client already has its response
    // by then.
    let resets: Vec<_> = upstream.log.requests().into_iter().filter(|entry| !entry.head.ends_with("with 1")).collect();
    assert_eq!(resets, []);
}

#[test]
fn relays_h2_response_to_h2_client() {
    let node = start_node();
    let upstream = start_upstream(&node);

    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "api.test:9443"));
    let mut stream = 1;
    let request_count = for_each_case(|framing, method, status, path| {
        let fields = [(":method", method), (":scheme", "http"), (":authority", "api.test:9443"), (":path", path)];
        h2.headers(stream, &fields, true);
        let reply = h2.read_response(stream);
        stream += 2;
        assert_response(framing, method, status, path, &reply);
    });
    assert_all_completed(&node, &upstream, request_count);
}

fn assert_response(framing: &BodyFraming, method: &str, status: u16, path: &str, reply: &H2Response) {
    assert_eq!((reply.status(), reply.reset), (status, None), "{method} {path}");
    let has_body = (method, status) == ("GET", 200);
    let expected = if has_body { framing.body() } else { Vec::new() };
    assert!(reply.body == expected, "{method} {path}: {} bytes", reply.body.len());

    let has_trailers = has_body && framing.end == StreamEnd::Trailers;
    assert_eq!(find_field(&reply.trailers, "x-sum"), has_trailers.then_some("1"), "{method} {path}");

    let length = path.ends_with("announced").then(|| framing.body().len().to_string());
    assert_eq!(reply.get("content-length"), length.as_deref(), "{method} {path}");
}

#[test]
fn relays_h2_response_to_http1_client() {
    let node = start_node();
    let upstream = start_upstream(&node);

    let mut link = node.connect_proxy(POD_X);
    let request_count = for_each_case(|framing, method, status, path| {
        link.send(format!("{method} http://api.test:9443{path} HTTP/1.1\r\nHost: api.test:9443\r\n\r\n"));
        let response = read_response_with(&mut link, method == "HEAD").unwrap();
        let expected = if (method, status) == ("GET", 200) { framing.body() } else { Vec::new() };
        assert!(response.status == status && response.body == expected, "{method} {path}: {}", response.head);
    });
    assert_all_completed(&node, &upstream, request_count);
}

/// Writes each chunk after a short delay.
fn write_slowly(link: &mut GuestStream, chunks: &[&str]) -> io::Result<()> {
    for chunk in chunks {
        link.write_all(chunk.as_bytes())?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[test]
fn relays_slow_http1_response_to_h2_client() {
    const CHUNKED_HEAD: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    const RESPONSES: &[&[&str]] = &[
        &["HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", "he", "llo"],
        &[CHUNKED_HEAD, "5\r\nhello\r\n", "0\r\n\r\n"],
        &[CHUNKED_HEAD, "2\r\nhe\r\n3\r\nllo\r\n0\r\n", "\r\n"],
        &[CHUNKED_HEAD, "5\r\nhello", "\r\n", "0\r\n\r\n"],
        &["HTTP/1.1 200 OK\r\n\r\n", "hel", "lo"],
        &["HTTP/1.0 200 OK\r\n\r\nhello"],
    ];

    let node = Node::start();
    node.guest(POD_A).serve(move |mut link, _| {
        while let Ok(request) = read_request(&mut link) {
            let index: usize = request.split(['/', ' ']).nth(4).and_then(|segment| segment.parse().ok()).unwrap();
            if write_slowly(&mut link, RESPONSES[index]).is_err() || index >= 4 {
                return;
            }
        }
    });

    let mut h2 = connect_as_x(&node);
    for index in 0..RESPONSES.len() {
        let stream = u32::try_from(2 * index + 1).unwrap();
        let reply = h2.round_trip(stream, "GET", &format!("/v1/orders/{index}"));
        assert_eq!((reply.status(), reply.text().as_str(), reply.reset), (200, "hello", None), "{index}");
    }

    let records = node.expect_records(RESPONSES.len(), &[("kind", "request"), ("direction", "ingress")]);
    assert!(records.iter().all(|record| record["close"] == "done" && record["bytes_out"] == 5), "{records:#?}");
}
