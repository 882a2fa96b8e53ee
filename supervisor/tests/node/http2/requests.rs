//! Forwarding and authorization of HTTP/2 requests.

use std::io::{Read, Write};

use nova_testkit::http::h2::{Event, H2Conn, H2Response, PREFACE, request_headers};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, assert_fields, read_request, read_response, yaml_patch};
use serde_json::json;

use super::support::{connect_as_x, connect_plaintext, count_lines, head_with, is_malformed, options, start_connected};

#[test]
fn detects_version_by_alpn_or_preface() {
    let node = Node::start_with(options());
    let svid = node.svid("x");
    let request_line = "GET /v1/orders/1 HTTP/1.1";

    // Negotiated with ALPN.
    let mut h1 = node.connect_alpn(&svid, HTTPS_PORT, &["http/1.1"]).unwrap();
    assert_eq!(h1.round_trip(format!("{request_line}\r\nHost: a\r\n\r\n")).text(), request_line);

    let mut dual_alpn = node.connect_alpn(&svid, HTTPS_PORT, &["http/1.1", "h2"]).unwrap();
    assert_eq!(dual_alpn.alpn().as_deref(), Some("h2"), "server should prefer h2");
    assert_eq!(H2Conn::client(&mut dual_alpn).round_trip(1, "GET", "/v1/orders/1").text(), request_line);
    assert!(node.connect_alpn(&svid, HTTPS_PORT, &["h3"]).is_err());

    // Without ALPN or without TLS, the preface selects HTTP/2, even if it arrives fragmented.
    let without_alpn = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    assert_eq!(H2Conn::client(without_alpn).round_trip(1, "GET", "/v1/orders/1").text(), request_line);
    assert_eq!(H2Conn::client(connect_plaintext(&node)).round_trip(1, "GET", "/v1/orders/1").text(), request_line);

    let mut fragmented = connect_plaintext(&node);
    for chunk in PREFACE.chunks(5) {
        fragmented.write_all(chunk).unwrap();
        fragmented.flush().unwrap();
    }

    fragmented.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
    let mut h2 = H2Conn::from_raw(fragmented);
    assert_eq!(h2.round_trip(1, "GET", "/v1/orders/1").text(), request_line);

    // Sending HTTP/2 after negotiating HTTP/1.1 is a malformed request.
    let mut mismatched = node.connect_alpn(&svid, HTTPS_PORT, &["http/1.1"]).unwrap();
    assert_eq!(mismatched.round_trip(PREFACE).status, 400);

    let mut other = connect_plaintext(&node);
    other.write_all(b"PRI / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    assert_eq!(read_response(&mut other).unwrap().status, 403);

    let requests = node.guest(POD_A).app.requests();
    assert!(requests.iter().all(|request| request.starts_with(request_line)), "{requests:?}");
}

#[test]
fn downgrades_to_http1_with_peer_identity() {
    let (node, mut h2) = start_connected();
    let spoofed = [
        ("x-forwarded-client-cert", "URI=spiffe://evil"),
        ("x_forwarded_client_cert", "URI=spiffe://evil"),
        ("x-forwarded-for", "6.6.6.6"),
        ("x-nova-workload", "evil"),
        ("proxy-authorization", "Basic evil"),
        ("x-fine", "fine"),
        ("cookie", "a=1"),
        ("cookie", "b=2"),
        ("te", "trailers"),
    ];

    h2.headers(1, &head_with("POST", "/v1/orders/1?q=1", &spoofed), false);
    h2.data(1, b"hello ", false);
    h2.data(1, b"world", true);
    assert_eq!(h2.read_response(1).text(), "POST /v1/orders/1?q=1 HTTP/1.1");

    let request = node.guest(POD_A).app.requests().remove(0);
    assert!(request.starts_with("POST /v1/orders/1?q=1 HTTP/1.1\r\n"), "{request}");

    let forwarded_for = format!("x-forwarded-for: {}", node.ip(99));
    for line in ["host: service-a.t.nova", "x-fine: fine", "cookie: a=1; b=2", &forwarded_for] {
        assert_eq!(count_lines(&request, line), 1, "{line} in {request}");
    }

    assert!(request.contains("URI=spiffe://dev.invalid/t/t/w/x\r\n"), "{request}");
    assert!(!request.contains("evil") && !request.contains("6.6.6.6"), "{request}");
    assert!(request.ends_with("\r\n\r\nhello world"), "{request}");
}

#[test]
fn authorizes_each_stream_separately() {
    let (node, mut h2) = start_connected();
    for (stream, method) in [(1, "GET"), (3, "DELETE"), (5, "GET"), (7, "HEAD")] {
        h2.request(stream, method, "/v1/orders/1");
    }

    let mut responses = [1, 3, 5, 7].map(|stream| (stream, H2Response::default()));
    while responses.iter().any(|(_, response)| response.fields.is_empty()) {
        if let Event::Headers { stream, fields, .. } = h2.next_event().unwrap() {
            responses.iter_mut().find(|(id, _)| *id == stream).unwrap().1.fields = fields;
        }
    }

    assert_eq!(responses.each_ref().map(|(_, response)| response.status()), [200, 403, 200, 200]);
    let denied = &responses[1].1;
    assert_eq!(denied.get("content-type"), Some("application/problem+json"));

    let id = denied.get("x-nova-decision-id").unwrap();
    let record = node.wait_for_record(|record| record["decision_id"] == id);
    assert_fields(&record, &[("verdict", "deny"), ("reason", "l7_mismatch"), ("method", "DELETE")]);
    assert_eq!(h2.round_trip(9, "GET", "/v1/orders/9").status(), 200);

    drop(h2);
    node.expect_records(4, &[("kind", "request"), ("verdict", "allow")]);
    node.expect_record(&[("kind", "connection"), ("direction", "ingress")]);
    assert_eq!(node.guest(POD_A).app.requests().len(), 4);
}

#[test]
fn sends_no_frames_without_grant() {
    let node = Node::start_with(options());
    let mut tls = node.connect_alpn(&node.svid("b"), HTTPS_PORT, &["h2"]).unwrap();
    let _ = tls.write_all(PREFACE);
    let mut received = Vec::new();
    let _ = tls.read_to_end(&mut received);
    assert_eq!(received, b"");
    node.expect_record(&[("kind", "connection"), ("verdict", "deny"), ("reason", "no_grant")]);
}

#[test]
fn denial_does_not_reveal_existence() {
    let (node, mut h2) = start_connected();
    let mut h1 = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    let mut denials = Vec::new();

    // An unmatched path, an unmatched method on a matched path, and an unknown workload.
    for (stream, method, path, host) in [
        (1, "GET", "/no/such/thing", "service-a.t.nova"),
        (3, "DELETE", "/v1/orders/1", "service-a.t.nova"),
        (5, "GET", "/no/such/thing", "no-such-workload.t.nova"),
    ] {
        let mut fields = request_headers(method, path);
        fields[2].1 = host;
        h2.headers(stream, &fields, true);
        let response = h2.read_response(stream);
        let id = response.get("x-nova-decision-id").unwrap().to_owned();
        let h1_response = h1.round_trip(format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
        let mask = |text: String, id: &str| text.replace(id, "ID");
        let over_h2 = mask(format!("{:?} {}", response.fields, response.text()), &id);
        let head: Vec<_> =
            h1_response.head.lines().filter(|line| !line.starts_with("date:")).map(str::to_owned).collect();
        let over_h1 = mask(format!("{head:?} {}", h1_response.text()), &h1_response.decision_id());
        denials.push((over_h2, over_h1));
    }

    assert!(denials.iter().all(|pair| *pair == denials[0]), "{denials:#?}");
    assert!(!denials[0].0.contains("x-to-a"), "{denials:#?}");
}

#[test]
fn encoded_slash_requires_opt_in() {
    let strict_node = Node::start_with(options());
    assert_eq!(connect_as_x(&strict_node).round_trip(1, "GET", "/v1/orders/g%2fp").status(), 400);

    strict_node.expect_record(&[("reason", "escaped_slash"), ("path", "/v1/orders/g%2Fp")]);
    let allow_slash = json!({"http": {"encoded_slash": true}});
    let edits =
        json!({"rules": {"x-to-a": allow_slash, "partner-to-a": allow_slash, "outside-to-a-plain": allow_slash}});
    let options = options();
    let node = Node::start_with(NodeOptions { rules: yaml_patch::edit(&options.rules, edits), ..options });
    let mut h2 = connect_as_x(&node);
    assert_eq!(h2.round_trip(1, "GET", "/v1/orders/g%2fp?x=%2f").text(), "GET /v1/orders/g%2Fp?x=%2f HTTP/1.1");
    assert_eq!(h2.round_trip(3, "GET", "/v1/orders/g%2F..%2Fadmin").status(), 400);
    assert_eq!(h2.round_trip(5, "GET", "/v1/orders%2Fg").status(), 403);
    assert!(strict_node.guest(POD_A).app.requests().is_empty(), "{:?}", strict_node.guest(POD_A).app.requests());
}

#[test]
fn accepts_real_client_quirks() {
    let (node, mut h2) = start_connected();
    let bodies: [(&[(&str, &str)], &str); 2] =
        [(&[("content-length", "5")], "content-length: 5"), (&[], "transfer-encoding: chunked")];
    for (stream, (fields, framing)) in (1..).step_by(2).zip(bodies) {
        h2.headers(stream, &head_with("GET", "/v1/orders/_search", fields), false);
        h2.data(stream, b"hello", true);
        assert_eq!(h2.read_response(stream).text(), "GET /v1/orders/_search HTTP/1.1");

        let request = node.guest(POD_A).app.requests().pop().unwrap().to_ascii_lowercase();
        assert!(
            request.contains(framing) && request.contains("connection: close") && request.contains("hello"),
            "{request}"
        );
    }

    for (stream, path, expected) in [
        (11, "/v1/orders/a|b^{\"c\"}", "/v1/orders/a%7Cb%5E%7B%22c%22%7D"),
        (13, "/v1/./orders/%2e/1?a=./`{}|^\\", "/v1/orders/1?a=./`{}|^\\"),
        (15, "/v1/orders/1?_method=GET", "/v1/orders/1?_method=GET"),
    ] {
        assert_eq!(h2.round_trip(stream, "GET", path).text(), format!("GET {expected} HTTP/1.1"));
    }

    let extra_headers = [("x-name", "caf\u{e9}"), ("x-http-method-override", "GET")];
    h2.headers(21, &head_with("GET", "/v1/orders/1", &extra_headers), true);
    assert_eq!(h2.read_response(21).status(), 200);

    let request = node.guest(POD_A).app.requests().pop().unwrap();
    assert!(
        request.contains("x-name: caf\u{e9}\r\n") && request.contains("x-http-method-override: GET\r\n"),
        "{request}"
    );
}

#[test]
fn reports_fault_in_response_and_audit() {
    let (node, mut h2) = start_connected();
    type Fields<'a> = &'a [(&'a str, &'a str)];

    let cases: [(&str, Fields<'_>, &[&str]); 5] = [
        ("/v1/orders/1", &[("expect", "SECRET")], &["Expect"]),
        ("/v1/orders/1", &[("content_length", "5")], &["content_length"]),
        (
            "/v1/orders/1",
            &[("upgrade-insecure-requests", "1"), ("te", "trailers"), ("host", "a"), ("host", "a")],
            &["Host"],
        ),
        ("/v1/orders/1/../2?SECRET", &[], &["path", "character 14"]),
        ("/v1/orders/1?_method=SECRET", &[], &["_method"]),
    ];

    for (stream, (path, fields, parts)) in (1..).step_by(4).zip(cases) {
        h2.headers(stream, &head_with("GET", path, fields), true);
        let response = h2.read_response(stream);
        let problem: serde_json::Value = serde_json::from_str(&response.text()).unwrap();
        let detail = problem["detail"].as_str().unwrap();
        assert!(response.status() == 400 && parts.iter().all(|part| detail.contains(part)), "{path}: {problem}");

        let id = response.get("x-nova-decision-id").unwrap().to_owned();
        let record = node.wait_for_record(|record| record["decision_id"] == *id);
        assert_eq!(record["fault"], detail, "{record}");
        assert!(!format!("{record}{problem}").contains("SECRET"), "{record} {problem}");

        // A gRPC client gets the same detail in `grpc-message`.
        let mut grpc_fields = fields.to_vec();
        grpc_fields.push(("content-type", "application/grpc"));
        h2.headers(stream + 2, &head_with("POST", path, &grpc_fields), true);
        let response = h2.read_response(stream + 2);
        let message = response.get("grpc-message").unwrap().to_owned();
        assert!(
            response.get("grpc-status") == Some("3") && parts.iter().all(|part| message.contains(part)),
            "{response:?}"
        );
    }
}

#[test]
fn strips_fragment_before_authorization() {
    // HTTP/1 requests with a fragment are rejected. h2 delivers `:path` already parsed and truncated at `#`, so the
    // fragment is invisible to both the policy and the app.
    let (node, mut h2) = start_connected();
    assert_eq!(h2.round_trip(1, "GET", "/v1/orders/1#/../admin").text(), "GET /v1/orders/1 HTTP/1.1");
    assert_eq!(h2.round_trip(3, "GET", "/v1/orders/1?q=1#&_method=DELETE").text(), "GET /v1/orders/1?q=1 HTTP/1.1");
    assert_eq!(h2.round_trip(5, "GET", "/v1/admin#/../orders/1").status(), 403);

    let denied = node.expect_record(&[("kind", "request"), ("verdict", "deny")]);
    assert_eq!(denied["path"], "/v1/admin");
    assert!(node.guest(POD_A).app.requests().iter().all(|request| !request.contains('#')));
}

#[test]
fn ignores_h2c_upgrade() {
    let node = Node::start_with(options());
    let upgrade = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n";
    let request = format!("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n{upgrade}\r\n");

    let mut tcp = connect_plaintext(&node);
    let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    for _ in 0..2 {
        tcp.write_all(request.as_bytes()).unwrap();
        assert_eq!(read_response(&mut tcp).unwrap().status, 200);
        assert_eq!(tls.round_trip(&request).status, 200);
    }

    let requests = node.guest(POD_A).app.requests();
    assert_eq!(requests.len(), 4);

    let text = requests.concat();
    assert!(!text.to_ascii_lowercase().contains("upgrade") && !text.contains("AAMAAABk"), "{requests:?}");
}

#[test]
fn forwards_100_continue_and_trailers() {
    let node = Node::start_with(options());
    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send(
                "HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\nHTTP/1.1 200 OK\r\nTrailer: x-sum\r\n\
                 Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\nx-sum: 42\r\nx-nova-decision-id: forged\r\n\r\n",
            );
        }
    });

    let mut h2 = connect_as_x(&node);
    h2.headers(1, &head_with("POST", "/v1/orders/1", &[("expect", "100-continue")]), false);

    // Wait for 100 Continue before sending the body.
    let event = h2.next_event().unwrap();
    assert!(
        matches!(&event, Event::Headers { fields, end: false, .. } if fields[0] == (":status".into(), "100".into())),
        "{event:?}"
    );

    h2.data(1, b"body", false);
    h2.headers(1, &[("x-check", "7")], true);
    let response = h2.read_response(1);
    assert_eq!((response.status(), response.text()), (200, "hello".to_owned()), "{response:?}");
    assert_eq!(response.trailers, [("x-sum".to_owned(), "42".to_owned())]);

    // Routing and identity trailers are rejected, and the app never receives a complete request.
    for (stream, name) in [(3, "host"), (5, "content-length"), (7, "x-forwarded-client-cert"), (9, "authorization")] {
        h2.headers(stream, &request_headers("POST", "/v1/orders/1"), false);
        h2.data(stream, b"body", false);
        h2.headers(stream, &[(name, "1")], true);
        let response = h2.read_response(stream);
        assert!(is_malformed(&response), "{name}: {response:?}");
    }

    h2.headers(11, &request_headers("POST", "/v1/orders/1"), false);
    h2.headers(11, &[("x", "y"); 101], true);
    let response = h2.read_response(11);
    assert!(is_malformed(&response), "{response:?}");
    assert_eq!(node.guest(POD_A).app.requests().len(), 1, "{:?}", node.guest(POD_A).app.requests());
}

#[test]
fn treats_empty_data_frames_as_no_body() {
    let (node, mut h2) = start_connected();
    let mut stream = 1;
    for method in ["GET", "HEAD"] {
        for (frame_count, extra_headers) in [(1, &[][..]), (3, &[]), (1, &[("content-length", "0")])] {
            h2.headers(stream, &head_with(method, "/v1/orders/1", extra_headers), false);
            for frame_number in 1..=frame_count {
                // END_STREAM may arrive after a delay.
                std::thread::sleep(std::time::Duration::from_millis(10));
                h2.data(stream, &[], frame_number == frame_count);
            }

            let response = h2.read_response(stream);
            assert_eq!(response.status(), 200, "{method} {frame_count} {extra_headers:?}: {response:?}");
            stream += 2;
        }
    }

    for request in node.guest(POD_A).app.requests() {
        let request = request.to_ascii_lowercase();
        assert!(request.ends_with("\r\n\r\n") && !request.contains("transfer-encoding"), "{request}");
    }
}

#[test]
fn joins_cookie_crumbs_into_one_field() {
    let node = Node::start_with(options());
    let crumbs: Vec<_> = (0..200).map(|number| format!("name{number}=\"{number}\"")).collect();
    let mut h2 = connect_as_x(&node);
    let cookies: Vec<_> = crumbs.iter().map(|crumb| ("cookie", crumb.as_str())).collect();
    let others = [("x-other", "1"); 80];
    h2.headers(1, &head_with("GET", "/v1/orders/1", &[&cookies[..100], &others, &cookies[100..]].concat()), true);
    let response = h2.read_response(1);
    assert_eq!(response.status(), 200, "{response:?}");

    let request = node.guest(POD_A).app.requests().remove(0);
    let lines: Vec<_> = request.lines().filter(|line| line.to_ascii_lowercase().starts_with("cookie:")).collect();
    assert_eq!(lines, [format!("cookie: {}", crumbs.join("; "))]);

    // Other repeated fields each count against the header limit.
    h2.headers(3, &head_with("GET", "/v1/orders/1", &[("x-other", "1"); 101]), true);
    assert!(h2.read_response(3).status() >= 400);
}
