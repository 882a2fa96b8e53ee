//! Nonstandard but harmless messages from real clients and servers, and the similar ones that must still be rejected.

use std::io::{Read, Write};

use nova_testkit::{AppLog, GuestStream, NodeOptions, POD_A, decision_input, header, read_head, read_response_with};
use serde_json::{Value, json};

use super::broken_responses::AfterResponse::{AllowReuse, ExpectNoReuse};
use super::broken_responses::ClientResult::{Complete, Truncated};
use super::broken_responses::check_response;
use super::support::{
    ExpectedRequest, Fixture, HOST, ORDER_REQUEST, SMUGGLED, get, get_order, post, read_head_response,
    read_until_closed,
};

/// Starts a fixture that allows every method, including those that rarely have a body.
fn start_with_all_methods() -> Fixture {
    Fixture::with(NodeOptions::default().edit_rule("x-to-a", json!({"http": {"methods": ["*"]}})))
}

#[test]
fn forwards_unusual_body_then_closes() {
    let fixture = start_with_all_methods();
    for method in ["GET", "DELETE", "OPTIONS"] {
        let head = format!("{method} /v1/orders/_search HTTP/1.1\r\n{HOST}");
        let base_request =
            || ExpectedRequest::line(&format!("{method} /v1/orders/_search")).header("connection: close");
        let sized = format!("{head}Content-Length: 5\r\n\r\nhello");
        fixture.assert_forwards_pipelined(&sized, base_request().header("content-length: 5").body("hello"));
        let chunked = format!("{head}Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n1\r\n!\r\n0\r\n\r\n");
        fixture
            .assert_forwards_pipelined(&chunked, base_request().header("transfer-encoding: chunked").body("hello!|"));
    }

    let mut tls = fixture.send(format!("HEAD /v1/orders/42 HTTP/1.1\r\n{HOST}Content-Length: 5\r\n\r\nhello"));
    assert_eq!(read_head_response(&mut tls).status, 200);

    let expected = ExpectedRequest::line("HEAD /v1/orders/42").header("connection: close").header("content-length: 5");
    fixture.assert_app_received(&[expected.body("hello")]);
}

/// Serves requests without reading their bodies, as many servers do for GET. Any body is parsed as the next request
/// unless the head has `Connection: close`.
fn serve_ignoring_bodies(mut link: GuestStream, app: &AppLog) {
    while let Ok(head) = read_head(&mut link) {
        app.record(&head);
        let _ = link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        if header(&head, "connection").is_some_and(|value| value == "close") {
            link.finish();
            let _ = link.read_remaining();
            return;
        }
    }
}

#[test]
fn unread_get_body_is_not_smuggled() {
    let fixture = start_with_all_methods();
    fixture.node.guest(POD_A).serve(serve_ignoring_bodies);

    for method in ["GET", "HEAD", "DELETE", "OPTIONS"] {
        let length = SMUGGLED.len();
        for framed_body in [
            format!("Content-Length: {length}\r\n\r\n{SMUGGLED}"),
            format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n{SMUGGLED}\r\n0\r\n\r\n"),
        ] {
            let mut tls = fixture.send(format!("{method} /v1/orders/42 HTTP/1.1\r\n{HOST}{framed_body}"));
            let status = read_response_with(&mut tls, method == "HEAD").unwrap().status;
            assert_eq!(status, 200, "{method}");
            assert_eq!(fixture.connect().round_trip(ORDER_REQUEST).status, 200, "{method}");

            drop(tls);
            fixture.wait_until_idle();
            let requests = fixture.app().take_requests();
            assert!(requests.len() == 2 && !requests.concat().contains("SMUGGLED"), "{method}: {requests:#?}");
        }
    }
}

/// Echoes every request header whose name starts with `x-kept`.
fn echo_headers(mut link: GuestStream, _: &AppLog) {
    let mut head = Vec::new();
    let mut byte = [0];
    while let Ok(1) = link.read(&mut byte) {
        head.push(byte[0]);
        if !head.ends_with(b"\r\n\r\n") {
            continue;
        }

        let mut response = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n".to_vec();
        for line in head.split(|&byte| byte == b'\n').filter(|line| line.starts_with(b"x-kept")) {
            response.extend_from_slice(line);
            response.push(b'\n');
        }

        response.extend_from_slice(b"\r\n");
        let _ = link.write_all(&response);
        head.clear();
    }
}

#[test]
fn preserves_non_ascii_header_values() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(echo_headers);

    let values: [&[u8]; 6] = [
        "caf\u{e9} \u{1f600}".as_bytes(),
        b"J\xfcrgen",
        b"\x80\x85\xa0\xff",
        b"a\tb\xe9",
        b"\"\xc3\" ; q=\xc3(",
        b"`~|{}^\\<>",
    ];

    let mut tls = fixture.connect();
    for value in values {
        let head = [b"GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\nx-kept: ", value, b"\r\n\r\n"].concat();
        tls.send(&head);

        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            tls.read_exact(&mut byte).unwrap();
            response.push(byte[0]);
        }

        let line = [b"x-kept: ", value, b"\r\n"].concat();
        let context = String::from_utf8_lossy(&response);
        assert!(response.windows(line.len()).any(|part| part == line), "{value:?} became {context}");
    }
}

#[test]
fn rejects_non_ascii_framing_headers() {
    let fixture = Fixture::start();
    let request_with = |name: &str, value: &[u8]| {
        [format!("POST /v1/orders/42 HTTP/1.1\r\n{HOST}{name}: ").as_bytes(), value, b"\r\n\r\n"].concat()
    };
    let cases: Vec<_> = ["Content-Length", "Transfer-Encoding", "Connection", "Upgrade", "TE", "Trailer", "Expect"]
        .into_iter()
        .flat_map(|name| {
            [request_with(name, b"close\xe9"), request_with(name, b"\xa05"), request_with(name, b"chunked\xff")]
        })
        .collect();

    fixture.assert_malformed(&cases);
    fixture.assert_malformed(&[b"GET /v1/orders/42 HTTP/1.1\r\nHost: service-\xe0.t.nova\r\n\r\n"]);
}

#[test]
fn percent_encodes_raw_path_characters() {
    let fixture = Fixture::start();
    let mut paths = Vec::new();
    for (sent, forwarded) in [
        ("/v1/orders/a|b", "/v1/orders/a%7Cb"),
        ("/v1/orders/a^b", "/v1/orders/a%5Eb"),
        ("/v1/orders/{42}", "/v1/orders/%7B42%7D"),
        ("/v1/orders/\"42\"", "/v1/orders/%2242%22"),
        ("/v1/orders/`42`", "/v1/orders/%6042%60"),
        ("/v1/orders/`42`?`=\"`\"", "/v1/orders/%6042%60?`=\"`\""),
        ("/v1/orders/a%7cb", "/v1/orders/a%7Cb"),
        ("/v1/orders/[1]'(2)!*,;=:@&=+$", "/v1/orders/[1]'(2)!*,;=:@&=+$"),
        ("http://service-a.t.nova:8443/v1/orders/{`}", "/v1/orders/%7B%60%7D"),
    ] {
        let host = if sent.starts_with('/') { "service-a.t.nova" } else { "service-a.t.nova:8443" };
        let request = format!("GET {sent} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        fixture.assert_forwards(request, ExpectedRequest::line(&format!("GET {forwarded}")).host(host));
        paths.push(forwarded.split('?').next().unwrap_or_default().to_owned());
    }

    let records = fixture.node.wait_for_records(paths.len(), |record| record["kind"] == "request");
    assert!(records.iter().all(|record| decision_input(record)["path"] == record["path"]), "{records:#?}");

    let mut logged: Vec<_> =
        records.iter().map(|record| record["path"].as_str().unwrap_or_default().to_owned()).collect();
    logged.sort_unstable();
    paths.sort_unstable();
    assert_eq!(logged, paths, "the audit log should record the forwarded paths");

    let rejected = ["/v1/orders/a\\b", "/v1/orders/<a>", "/v1/orders/>", "/v1/orders/..|/../x"];
    fixture.assert_denies(400, &rejected.map(|path| get(path, "")));
}

#[test]
fn preserves_query_bytes() {
    let fixture = Fixture::start();
    let queries = [
        "query={app=\"nginx\"}|=\"error\"",
        "filter[name]=<a>&x=`b`",
        "a=\\d+^$|()*;'!,@:/?",
        "json={\"a\":[1,2],\"b\":\"<c>\"}",
        "\"",
        "%",
        "%zz&%4&%25%32%65&a=%2f../..//",
        "q=a+b&&=&a==b?c?d",
        "\"<>`\"<>`\"<>`",
    ];

    let mut tls = fixture.connect();
    for query in queries {
        let response = tls.round_trip(get(&format!("/v1/orders/42?{query}"), ""));
        let line = format!("GET /v1/orders/42?{query} HTTP/1.1");
        assert_eq!((response.status, response.text()), (200, line), "{query}");
    }

    // The queries also survive pipelining between ordinary requests.
    let pipelined: String =
        queries.iter().map(|query| format!("{ORDER_REQUEST}{}", get(&format!("/v1/orders/7?{query}"), ""))).collect();
    tls.send(pipelined);

    for query in queries {
        assert_eq!(tls.read_response().unwrap().text(), "GET /v1/orders/42 HTTP/1.1");
        assert_eq!(tls.read_response().unwrap().text(), format!("GET /v1/orders/7?{query} HTTP/1.1"));
    }

    fixture.app().take_requests();
    let targets: [&[u8]; 6] = [b"?a#b", b"?a b", b"?a\tb", b"?a\x7f", b"?caf\xe9", b"?\xc2\xa0"];
    fixture.assert_malformed(
        &targets.map(|query| [b"GET /v1/orders/42", query, b" HTTP/1.1\r\n", HOST.as_bytes(), b"\r\n"].concat()),
    );
}

#[test]
fn drops_dot_and_rejects_dot_dot() {
    let fixture = Fixture::start();
    for (sent, forwarded) in [
        ("/v1/orders/./42", "/v1/orders/42"),
        ("/./v1/./orders/././42", "/v1/orders/42"),
        ("/v1/orders/%2e/42", "/v1/orders/42"),
        ("/v1/orders/%2E/42?a=/./b", "/v1/orders/42?a=/./b"),
        ("/v1/orders/.", "/v1/orders/"),
        ("/v1/orders/./", "/v1/orders/"),
        ("/v1/orders/.a/a./...", "/v1/orders/.a/a./..."),
    ] {
        fixture.assert_forwards(get(sent, ""), ExpectedRequest::line(&format!("GET {forwarded}")));
    }

    let rejected = [
        "/v1/orders/./../admin",
        "/v1/orders/.%2e/admin",
        "/v1/orders/.;a/42",
        "/v1/orders/.%20/42",
        "/v1/orders/.//42",
        "/.//v1/orders/42",
        "/v1/orders/a%2F.%2Fb",
        "/v1/orders/%252e/42",
    ];

    fixture.assert_denies(400, &rejected.map(|path| get(path, "")));

    // Policy is evaluated on the normalized path.
    fixture.assert_denies(403, &[get("/v1/./admin", ""), get("/v1/./orders", "")]);
}

#[test]
fn normalizes_framing_headers() {
    let fixture = Fixture::start();
    for value in [" 5 ", " 5\t", "  5", "\t5", "5", " 5 \t "] {
        let request = post(&format!("Content-Length:{value}\r\n"), "hello");
        fixture.assert_forwards_pipelined(&request, ExpectedRequest::sized_post());
    }

    for value in [" Chunked", " CHUNKED ", "chunked", "\tchunked\t", "  chunked"] {
        let request = post(&format!("Transfer-Encoding:{value}\r\n"), "5\r\nhello\r\n0\r\n\r\n");
        fixture.assert_forwards_pipelined(&request, ExpectedRequest::chunked_post("hello|"));
    }

    let invalid = ["5 5", "5\x0b", "5,", "+5 ", " 5 x"];
    fixture.assert_malformed(&invalid.map(|value| post(&format!("Content-Length:{value}\r\n"), "hello")));
}

#[test]
fn allows_override_with_same_method() {
    let fixture = Fixture::start();
    for (name, value) in [("X-HTTP-Method-Override", "GET"), ("x-http-method", "get"), ("X-Method-Override", " GET ")] {
        let header_line = format!("{}: {}", name.to_lowercase(), value.trim());
        fixture
            .assert_forwards(get_order(&format!("{name}:{value}\r\n")), ExpectedRequest::order().header(&header_line));
    }

    for query in
        ["_method=GET", "a=1&_method=get", "_method=%47ET", "X-HTTP-Method-Override=GET", "_method=GET&_method=GET"]
    {
        let target = format!("/v1/orders/42?{query}");
        fixture.assert_forwards(get(&target, ""), ExpectedRequest::line(&format!("GET {target}")));
    }

    fixture.assert_denies(
        400,
        &[get_order("X-HTTP-Method-Override: GET, DELETE\r\n"), get("/v1/orders/42?_method=GET%20;DELETE", "")],
    );

    fixture.assert_denies(
        403,
        &[
            get_order("X-HTTP-Method-Override: GET\r\nX-HTTP-Method-Override: DELETE\r\n"),
            get_order("X-HTTP-Method-Override: GET\r\nX_HTTP_Method: DELETE\r\n"),
            get("/v1/orders/42?_method=GET&_method=DELETE", ""),
        ],
    );
}

#[test]
fn strips_response_chunk_extensions() {
    let fixture = Fixture::start();
    let chunked_response = |body: &str| format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{body}");
    for body in [
        "5;a=b\r\nhello\r\n0\r\n\r\n",
        "5 ; a = \"b\" ;c\r\nhello\r\n0;last\r\n\r\n",
        "5   \r\nhello\r\n0  \r\n\r\n",
        "5\t\r\nhello\r\n000\r\n\r\n",
        "0000000000000000000005\r\nhello\r\n0\r\n\r\n",
        "5;\r\nhello\r\n0\r\n\r\n",
    ] {
        check_response(&fixture, &chunked_response(body), AllowReuse, Complete(200, "hello"));
    }

    // Send more extension bytes than a parser with a cumulative limit would accept.
    let long_body = format!("{}0\r\n\r\n", "1;signature=0123456789abcdef0123456789abcdef\r\nx\r\n".repeat(2000));
    fixture.node.guest(POD_A).serve(move |mut link, _| {
        while read_head(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{long_body}"));
        }
    });

    let mut tls = fixture.connect();
    for _ in 0..2 {
        assert_eq!(tls.round_trip(ORDER_REQUEST).text(), "x".repeat(2000));
    }

    for body in [
        "5;a\nhello\r\n0\r\n\r\n",
        "5 a\r\nhello\r\n0\r\n\r\n",
        " 5\r\nhello\r\n0\r\n\r\n",
        "5;\x01\r\nhello\r\n0\r\n\r\n",
    ] {
        check_response(&fixture, &chunked_response(body), ExpectNoReuse, Truncated);
    }
}

/// Sends a request that must be rejected, and returns the problem's `detail` and the matching audit record.
fn send_rejected(fixture: &Fixture, request: &str) -> (String, Value) {
    let mut tls = fixture.send(request);
    let response = tls.read_response().unwrap();
    let problem: Value = serde_json::from_slice(&response.body).unwrap();
    let id = response.decision_id();
    assert!(problem["decision_id"] == id && problem["status"] == response.status, "{problem}");

    drop(tls);
    let record = fixture.node.wait_for_record(|record| record["decision_id"] == *id);
    assert_eq!(record["fault"], problem["detail"], "{record}");
    assert_eq!(record["status"], problem["status"], "{record}");
    (problem["detail"].as_str().unwrap().to_owned(), record)
}

#[test]
fn reports_fault_to_client_and_audit_log() {
    let fixture = Fixture::start();
    let cases: [(String, &str, &[&str]); 24] = [
        (get_order("X-Note: SECRET\x01\r\n"), "control_byte", &["X-Note", "0x01", "character 7"]),
        (get_order("X-Note: a\rb\r\n"), "bare_cr", &["X-Note", "character 2"]),
        (get_order("X-Fine: a\r\nX-Note: SECRET\n"), "bare_lf", &["X-Note", "LF"]),
        (get_order("X-Note : SECRET\r\n"), "space_before_colon", &["X-Note", "colon"]),
        (get_order("X-Note: a\r\n SECRET\r\n"), "obs_fold", &["line 4"]),
        (get_order("X-N\u{f6}te: a\r\n"), "non_ascii", &["line 3", "0xC3"]),
        (get_order("X Note: a\r\n"), "bad_header_name", &["line 3"]),
        (get_order("Content_Length: 5\r\n"), "bad_header_name", &["Content_Length"]),
        (get_order("Host: other\r\n"), "duplicate_host", &["Host"]),
        (get_order("Content-Length: 5\r\nContent-Length: 5\r\n"), "duplicate_content_length", &["Content-Length"]),
        (get_order("Content-Length: SECRET\r\n"), "bad_content_length", &["Content-Length"]),
        (get_order("Transfer-Encoding: SECRET\r\n"), "bad_transfer_encoding", &["Transfer-Encoding", "chunked"]),
        (get_order("Expect: SECRET\r\n"), "bad_expect", &["Expect"]),
        (get_order(&"X: y\r\n".repeat(101)), "too_many_headers", &["100"]),
        (
            get_order(&format!("X: y\r\nCookie: {}\r\n", "SECRET".repeat(12_000))),
            "head_too_large",
            &["65536", "Cookie"],
        ),
        (get("/v1/orders/caf\u{85}", ""), "non_ascii", &["request line", "0xC2", "character 19"]),
        (get("/v1/orders/42#SECRET", ""), "fragment_in_target", &["#", "character 18"]),
        ("GET /v1/orders/42 HTTP/1.1\r\n\r\n".into(), "missing_host", &["Host"]),
        (get("/v1/orders/a/../b", ""), "dot_segment", &["path", "character 14"]),
        (get("/v1/orders/a%2F/b", ""), "empty_segment", &["path", "character 12"]),
        (get("/v1/orders/a\\b", ""), "forbidden_byte", &["path", "\\", "character 13"]),
        (get("/v1/orders/a%00b", ""), "escaped_control", &["path", "character 13"]),
        (get_order("X-HTTP-Method-Override: SECRET\r\n"), "", &["x-http-method-override"]),
        (get("/v1/orders/42?_method=SECRET", ""), "", &["_method"]),
    ];

    for (request, detail, parts) in cases {
        let context = request.chars().take(200).collect::<String>();
        let (text, record) = send_rejected(&fixture, &request);
        assert!(parts.iter().all(|part| text.contains(part)), "{context:?}: {text:?} is missing one of {parts:?}");
        assert!(!text.contains("SECRET") && !record.to_string().contains("SECRET"), "{context:?}: {record}");
        assert!(detail.is_empty() || record["detail"] == detail, "{context:?}: {record}");
    }

    // An error in the body, after the head has been forwarded.
    let chunked = post("Transfer-Encoding: chunked\r\n", "5\r\nhello\r\nSECRET\r\n");
    let (text, record) = send_rejected(&fixture, &chunked);
    assert!(text.contains("chunk") && record["detail"] == "bad_chunk", "{record}");

    // Input that is not HTTP at all.
    let mut tls = fixture.send(b"\x16\x03\x01SECRET\r\n");
    let response = tls.read_response().unwrap();
    assert!(response.status == 400 && !response.text().contains("SECRET"), "{response:?}");
    assert_eq!(read_until_closed(&mut tls), "");
}
