//! Frame-level tests for the items of the request identity and smuggling checklist that apply to HTTP/2.
//!
//! Each test asserts on the requests that reached the app.

use std::io::{Read, Write};

use nova_testkit::http::h2::{
    DATA, END_HEADERS, END_STREAM, Event, H2Conn, H2Response, HEADERS, PREFACE, PROTOCOL_ERROR, encode_frame,
    request_headers,
};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, TlsClient, hpack_encode, read_request, read_response};
use serde_json::json;

use super::support::{connect_as_x, count_lines, head_with, is_malformed};

const ORDER: &str = "/v1/orders/42";
/// Request body that tries to pass as the next request.
const SMUGGLED: &[u8] = b"GET /v1/orders/smuggled HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

struct Fixture {
    node: Node,
    h2: H2Conn<TlsClient>,
    next_stream_id: u32,
}

impl Fixture {
    fn start() -> Self {
        Self::with(NodeOptions::default())
    }

    fn with(options: NodeOptions) -> Self {
        let node = Node::start_with(options);
        let h2 = connect_as_x(&node);
        Self { node, h2, next_stream_id: 1 }
    }

    /// Sends a request with the given header fields and optional body.
    fn request(&mut self, fields: &[(&str, &str)], body: Option<&[u8]>) -> H2Response {
        let stream = self.next_stream_id;
        self.next_stream_id += 2;
        self.h2.headers(stream, fields, body.is_none());
        if let Some(body) = body {
            self.h2.data(stream, body, true);
        }
        self.h2.read_response(stream)
    }

    fn get(&mut self, extra_headers: &[(&str, &str)]) -> H2Response {
        self.request(&head_with("GET", ORDER, extra_headers), None)
    }

    /// Asserts that the supervisor or h2 rejects the request as malformed without closing the connection.
    fn assert_rejected(&mut self, fields: &[(&str, &str)], body: Option<&[u8]>) {
        let response = self.request(fields, body);
        assert!(is_malformed(&response), "{fields:?}: {response:?}");
    }

    fn take_requests(&self) -> Vec<String> {
        self.node.guest(POD_A).app.take_requests()
    }
}

fn head_with_authority(authority: &str) -> Vec<(&str, &str)> {
    let mut fields = request_headers("GET", ORDER);
    fields[2].1 = authority;
    fields
}

#[test]
fn rejects_invalid_authority_port() {
    let mut fixture = Fixture::start();
    let ports =
        [":0", ":65536", ":99999", ":+443", ":0443", ":443x", ":", ":443:443", ":-1", ":4 43", ":\t443", ":0x1bb"];
    for port in ports {
        let name = format!("service-a.t.nova{port}");
        fixture.assert_rejected(&head_with_authority(&name), None);
        fixture.assert_rejected(&[(":method", "GET"), (":scheme", "https"), (":path", ORDER), ("host", &name)], None);
    }

    assert_eq!(fixture.take_requests(), [""; 0]);
    assert_eq!(fixture.request(&head_with_authority("service-a.t.nova:65535"), None).status(), 200);

    let requests = fixture.take_requests();
    assert_eq!((requests.len(), count_lines(&requests[0], "host: service-a.t.nova:65535")), (1, 1), "{requests:?}");
}

#[test]
fn rejects_connect_with_body() {
    let mut fixture = Fixture::start();
    let connect = [(":method", "CONNECT"), (":authority", "service-a.t.nova:443")];

    let length = SMUGGLED.len().to_string();
    let framings: [&[(&str, &str)]; 4] =
        [&[], &[("content-length", &length)], &[("content-length", "0")], &[("transfer-encoding", "chunked")]];
    for extra_headers in framings {
        fixture.assert_rejected(&[&connect, extra_headers].concat(), Some(SMUGGLED));
    }

    // CONNECT with `:scheme` and `:path` is rejected too.
    fixture.assert_rejected(&head_with("CONNECT", ORDER, &[]), Some(SMUGGLED));
    assert_eq!(fixture.take_requests(), [""; 0]);
    assert_eq!(fixture.get(&[]).status(), 200);
}

#[test]
fn does_not_route_by_authority() {
    let rule = "  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}}\n";
    let mut fixture = Fixture::with(NodeOptions::default().with_rules(rule));
    assert_eq!(fixture.request(&head_with_authority("b.t.nova:8443"), None).status(), 200);

    let requests = fixture.take_requests();
    assert_eq!((requests.len(), count_lines(&requests[0], "host: b.t.nova:8443")), (1, 1), "{requests:?}");
    assert_eq!(fixture.node.guest(POD_B).app.requests(), [""; 0]);

    // `Via` and `Max-Forwards` are neither interpreted nor added.
    assert_eq!(fixture.get(&[("via", "2 nova-supervisor"), ("max-forwards", "0")]).status(), 200);
    let requests = fixture.take_requests();
    for line in ["via: 2 nova-supervisor", "max-forwards: 0"] {
        assert_eq!(count_lines(&requests[0], line), 1, "{requests:?}");
    }

    assert_eq!(requests[0].to_ascii_lowercase().matches("\r\nvia:").count(), 1, "{requests:?}");
}

#[test]
fn rejects_malformed_content_length() {
    let mut fixture = Fixture::start();
    let values = [
        "+5",
        "-5",
        "0x5",
        "5 ",
        " 5",
        "\t5",
        "05",
        "5.0",
        "5e0",
        "5_0",
        "",
        "\"5\"",
        "5;x",
        "5,5",
        "18446744073709551616",
        "18446744073709551621",
        "9223372036854775808",
        "99999999999999999999999999999999999999",
    ];

    for value in values {
        fixture.assert_rejected(&head_with("POST", ORDER, &[("content-length", value)]), Some(b"hello"));
    }

    assert_eq!(fixture.take_requests(), [""; 0]);
    assert_eq!(fixture.request(&head_with("POST", ORDER, &[("content-length", "5")]), Some(b"hello")).status(), 200);
    assert!(fixture.take_requests()[0].ends_with("\r\n\r\nhello"));
}

#[test]
fn isolates_interleaved_streams() {
    let mut fixture = Fixture::start();
    let headers_frame = |stream, fields: &[(&str, &str)], end: bool| {
        encode_frame(HEADERS, END_HEADERS | (u8::from(end) * END_STREAM), stream, &hpack_encode(fields))
    };
    let data_frame = |stream, bytes: &[u8], end: bool| encode_frame(DATA, u8::from(end), stream, bytes);
    let bytes = [
        // Denied, allowed, malformed, denied, allowed. The bodies interleave, and those of the failing streams contain
        // requests.
        headers_frame(1, &request_headers("DELETE", ORDER), false),
        headers_frame(3, &request_headers("POST", ORDER), false),
        data_frame(1, SMUGGLED, false),
        data_frame(3, b"hel", false),
        headers_frame(5, &head_with("POST", ORDER, &[("transfer-encoding", "chunked")]), false),
        data_frame(5, SMUGGLED, false),
        headers_frame(7, &request_headers("GET", "/v1/admin"), true),
        data_frame(1, &headers_frame(11, &request_headers("GET", "/v1/orders/framed"), true), true),
        headers_frame(9, &request_headers("GET", "/v1/orders/9"), true),
        data_frame(3, b"lo", true),
    ]
    .concat();

    fixture.h2.send_raw(&bytes);
    let mut outcomes = std::collections::BTreeMap::<u32, String>::new();
    while outcomes.len() < 5 {
        let (stream, outcome) = match fixture.h2.next_event().unwrap() {
            Event::Headers { stream, fields, .. } => (stream, fields[0].1.clone()),
            Event::Reset { stream, code } => (stream, format!("reset {code}")),
            Event::GoAway { code, .. } => unreachable!("GOAWAY {code}"),
            Event::Data { .. } => continue,
        };
        outcomes.entry(stream).or_insert(outcome);
    }

    let malformed = outcomes.remove(&5).unwrap();
    assert!(malformed == "400" || malformed == format!("reset {PROTOCOL_ERROR}"), "{malformed}");

    let statuses: Vec<_> = outcomes.iter().map(|(stream, outcome)| (*stream, outcome.as_str())).collect();
    assert_eq!(statuses, [(1, "403"), (3, "200"), (7, "403"), (9, "200")]);

    let mut requests = fixture.take_requests();
    requests.sort();
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert!(requests[0].starts_with("GET /v1/orders/9 HTTP/1.1\r\n"), "{requests:?}");
    assert!(
        requests[1].starts_with("POST /v1/orders/42 HTTP/1.1\r\n") && !requests[1].contains("smuggled"),
        "{requests:?}"
    );
    assert!(requests[1].contains("hel") && requests[1].contains("lo"), "{requests:?}");
}

#[test]
fn rejects_other_http_versions() {
    let mut fixture = Fixture::start();
    // A preface for another version parses as an HTTP/1 request with an unsupported version.
    for preface in
        ["PRI * HTTP/2.1\r\n\r\nSM\r\n\r\n", "PRI * HTTP/1.1\r\n\r\nSM\r\n\r\n", "GET / HTTP/2.0\r\nHost: a\r\n\r\n"]
    {
        let mut tls = fixture.node.connect_mtls(Some(&fixture.node.svid("x")), HTTPS_PORT).unwrap();
        tls.send(preface);
        assert_eq!(read_response(&mut tls).unwrap().status, 400, "{preface:?}");
    }

    // A client that negotiates h2 and then sends HTTP/1 gets no HTTP/1 response.
    let mut tls = fixture.node.connect_alpn(&fixture.node.svid("x"), HTTPS_PORT, &["h2"]).unwrap();
    tls.send("GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
    let mut received = Vec::new();
    let _ = tls.read_to_end(&mut received);
    assert!(!received.windows(5).any(|window| window == b"HTTP/"), "{}", String::from_utf8_lossy(&received));

    // `:version` is not a valid pseudo-header and causes a connection error.
    let mut other = connect_as_x(&fixture.node);
    other.headers(1, &[&request_headers("GET", ORDER)[..], &[(":version", "HTTP/1.0")]].concat(), true);
    assert_eq!(other.read_goaway(), Some(PROTOCOL_ERROR));
    assert_eq!(fixture.take_requests(), [""; 0]);
    assert_eq!(fixture.get(&[]).status(), 200);
    assert!(fixture.take_requests()[0].starts_with("GET /v1/orders/42 HTTP/1.1\r\n"));

    // A fragmented preface is reassembled before any frame is parsed.
    let mut tls = fixture.node.connect_alpn(&fixture.node.svid("x"), HTTPS_PORT, &["h2"]).unwrap();
    for byte in PREFACE {
        tls.write_all(&[*byte]).unwrap();
        tls.flush().unwrap();
    }

    let mut fragmented = H2Conn::from_raw(tls);
    fragmented.settings(&[]);
    assert_eq!(fragmented.round_trip(1, "GET", ORDER).status(), 200);
}

#[test]
fn strips_proxy_and_reserved_headers() {
    let mut fixture = Fixture::start();
    let fields = [
        ("proxy-authorization", "Basic dTpw"),
        ("proxy_authorization", "Basic dTpw"),
        ("proxy-authenticate", "Basic"),
        ("proxy", "http://evil.test"),
        ("te", "trailers"),
        ("x-nova-decision-id", "evil"),
        ("x_nova_peer", "evil"),
        ("x-nova", "evil"),
        ("x-forwarded-client-cert", "evil"),
        ("x.forwarded.client.cert", "evil"),
        ("authorization", "Bearer kept"),
    ];
    assert_eq!(fixture.get(&fields).status(), 200);

    let request = fixture.take_requests().remove(0);
    assert_eq!(count_lines(&request, "authorization: Bearer kept"), 1, "{request}");

    let lower = request.to_ascii_lowercase();
    assert!(!lower.contains("evil") && !lower.contains("dtpw") && !lower.contains("proxy"), "{request}");
    assert!(!lower.contains("\r\nx-nova") && lower.matches("x-forwarded-client-cert:").count() == 1, "{request}");

    // Headers added by the supervisor do not count against the client's header limit.
    let repeated_headers = |count: usize| vec![("a", "b"); count];
    assert_eq!(fixture.get(&repeated_headers(100)).status(), 200);
    assert_eq!(count_lines(&fixture.take_requests()[0], "a: b"), 100);

    fixture.assert_rejected(&head_with("GET", ORDER, &repeated_headers(101)), None);
    assert_eq!(fixture.take_requests(), [""; 0]);
}

#[test]
fn validates_response_framing() {
    let mut fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            let response = match request.split('/').nth(3).and_then(|rest| rest.split(' ').next()) {
                Some("none") => "HTTP/1.1 204 No Content\r\n\r\n",
                Some("same") => "HTTP/1.1 304 Not Modified\r\nContent-Length: 5\r\n\r\n",
                Some("interim") => {
                    "HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello"
                }
                Some("head") => "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n",
                Some("two") => {
                    "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nHTTP/1.1 200 OK\r\n\
                     Content-Length: 4\r\n\r\nevil"
                }
                Some("body") => "HTTP/1.1 204 No Content\r\nContent-Length: 4\r\n\r\nevil",
                _ => "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine",
            };
            link.send(response);
        }
    });

    for (method, name, status, body) in [
        ("GET", "none", 204, ""),
        ("GET", "same", 304, ""),
        ("GET", "interim", 200, "hello"),
        ("HEAD", "head", 200, ""),
        ("GET", "fine", 200, "fine"),
    ] {
        let path = format!("/v1/orders/{name}");
        let response = fixture.request(&request_headers(method, &path), None);
        assert_eq!((response.status(), response.text().as_str()), (status, body), "{name}: {response:?}");
    }

    for (name, status) in [("two", 502), ("body", 204)] {
        let path = format!("/v1/orders/{name}");
        let response = fixture.request(&request_headers("GET", &path), None);
        assert!(response.status() == status && !response.text().contains("evil"), "{name}: {response:?}");
        // The extra bytes must not become the response to the next request.
        assert_eq!(fixture.request(&request_headers("GET", "/v1/orders/fine"), None).text(), "fine", "{name}");
    }
}

#[test]
fn denies_method_override() {
    let mut fixture = Fixture::start();
    for name in [
        "x-http-method-override",
        "x_http_method_override",
        "x-http_method-override",
        "x-http-method",
        "x-method-override",
        "x.http.method.override",
    ] {
        assert_eq!(fixture.get(&[(name, "DELETE")]).status(), 403, "{name}");
    }

    for query in [
        "_method=DELETE",
        "a=b&_method=DELETE",
        "a=b;_method=DELETE",
        "_METHOD=delete",
        "%5fmethod=DELETE",
        "_%6dethod=DELETE",
        "_HttpMethod=PATCH",
        "x-http-method-override=PATCH",
        "$httpMethod=DELETE",
    ] {
        let target = format!("{ORDER}?{query}");
        assert_eq!(fixture.request(&request_headers("GET", &target), None).status(), 403, "{query}");
    }

    assert_eq!(fixture.take_requests(), [""; 0]);
    let mut fixture = Fixture::with(NodeOptions::default().edit_rule("x-to-a", json!({"http": {"methods": null}})));
    for method in ["TRACE", "TRACK", "trace", "Track", "connect", "Connect"] {
        fixture.assert_rejected(&request_headers(method, ORDER), None);
    }

    assert_eq!(fixture.take_requests(), [""; 0]);

    // Confirm that the rule allows any method.
    assert_eq!(fixture.request(&request_headers("PURGE", ORDER), None).status(), 200);
}

#[test]
fn relays_redirect_without_following() {
    let mut fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send("HTTP/1.1 302 Found\r\nLocation: /v1/admin\r\nContent-Length: 0\r\n\r\n");
        }
    });

    let response = fixture.get(&[]);
    assert_eq!((response.status(), response.get("location")), (302, Some("/v1/admin")), "{response:?}");
    assert_eq!(fixture.request(&request_headers("GET", "/v1/admin"), None).status(), 403);
    assert_eq!(fixture.take_requests().len(), 1);
}
