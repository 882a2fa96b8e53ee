//! Malformed HTTP/2 requests and malformed app responses.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nova_testkit::http::h2::PROTOCOL_ERROR;
use nova_testkit::{Node, POD_A, read_request};

use super::support::{connect_as_x, head_with, is_malformed, options, start_connected};

#[test]
fn requires_matching_authority_and_host() {
    let (node, mut h2) = start_connected();
    let base = [(":method", "GET"), (":scheme", "https"), (":path", "/v1/orders/1")];

    let cases: [(&[(&str, &str)], u16); 9] = [
        (&[(":authority", "service-a.t.nova"), ("host", "b.t.nova")], 400),
        (&[(":authority", "service-a.t.nova:8443"), ("host", "service-a.t.nova:8444")], 400),
        (&[(":authority", "service-a.t.nova"), ("host", "service-a.t.nova"), ("host", "service-a.t.nova")], 400),
        (&[("host", "service-a.t.nova"), ("host", "b.t.nova")], 400),
        (&[("host", "user@service-a.t.nova")], 400),
        (&[("host", "")], 400),
        (&[], 400),
        (&[("host", "service-a.t.nova")], 200),
        (&[(":authority", "SERVICE-A.t.nova"), ("host", "service-a.t.nova")], 200),
    ];

    for (stream, (host_fields, status)) in (1..).step_by(2).zip(cases) {
        let mut fields = base.to_vec();
        fields.extend(host_fields.iter().filter(|(name, _)| name.starts_with(':')));
        fields.extend(host_fields.iter().filter(|(name, _)| !name.starts_with(':')));
        h2.headers(stream, &fields, true);
        assert_eq!(h2.read_response(stream).status(), status, "{host_fields:?}");
    }

    // h2 itself rejects an authority that contains userinfo.
    h2.headers(31, &[base[0], base[1], (":authority", "user@service-a.t.nova"), base[2]], true);
    let response = h2.read_response(31);
    assert!(is_malformed(&response), "{response:?}");

    let requests = node.guest(POD_A).app.requests();
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert!(
        requests.iter().all(|request| request.to_ascii_lowercase().contains("\r\nhost: service-a.t.nova\r\n")),
        "{requests:?}"
    );

    node.wait_for_records(2, |record| record["detail"] == "authority_mismatch");
}

#[test]
fn rejects_ambiguous_paths() {
    let (node, mut h2) = start_connected();
    let paths = [
        "/v1/orders/../admin",
        "/v1/orders/%2e%2e/admin",
        "/v1/orders/%2E./admin",
        "/v1/orders/..;a=b/admin",
        "/v1/orders%2f42",
        "/v1/orders/%5cadmin",
        "/v1/orders\\admin",
        "/v1/orders/a%00b",
        "/v1//orders/42",
        "//v1/orders/42",
        "/v1/orders/%zz",
        "/v1/orders/%252e%252e/admin",
        "/v1/orders/\u{e9}",
        "/v1/orders/<x>",
        "*",
        "v1/orders/1",
        "https://service-a.t.nova/v1/orders/1",
        "",
    ];

    for (stream, path) in (1..).step_by(2).zip(paths) {
        let response = h2.round_trip(stream, "GET", path);
        assert!(is_malformed(&response), "{path}: {response:?}");
    }

    assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
}

#[test]
fn rejects_invalid_header_fields() {
    let (node, mut h2) = start_connected();
    let cases: [&[(&str, &str)]; 17] = [
        &[("transfer-encoding", "chunked")],
        &[("transfer-encoding", "identity"), ("content-length", "5")],
        &[("transfer_encoding", "chunked")],
        &[("content_length", "0")],
        &[("content-length", "5"), ("content-length", "5")],
        &[("content-length", "5"), ("content-length", "0")],
        &[("content-length", "5, 5")],
        &[("content-length", "+5")],
        &[("content-length", "0x5")],
        &[("content-length", "18446744073709551616")],
        &[("connection", "close")],
        &[("keep-alive", "timeout=5")],
        &[("proxy-connection", "keep-alive")],
        &[("upgrade", "websocket")],
        &[("te", "gzip")],
        &[("x-http-method-override", "TRACE")],
        &[("expect", "something")],
    ];

    for (stream, fields) in (1..).step_by(2).zip(cases) {
        h2.headers(stream, &head_with("POST", "/v1/orders/1", fields), false);
        h2.data(stream, b"hello", true);
        let response = h2.read_response(stream);
        assert!(is_malformed(&response), "{fields:?}: {response:?}");
    }

    // Names and values with bytes that are invalid in an HTTP/1 header line.
    for (name, value) in
        [("x", "a\r\nx-evil: 1"), ("x", "a\0b"), ("X-Upper", "a"), ("x y", "a"), ("x:", "a"), ("", "a")]
    {
        let mut h2 = connect_as_x(&node);
        h2.headers(1, &head_with("GET", "/v1/orders/1", &[(name, value)]), true);
        match h2.try_read_response(1) {
            Ok(response) => assert!(is_malformed(&response), "{name:?}: {response:?}"),
            Err(error) => assert!(error.to_string().starts_with("GOAWAY"), "{name:?}: {error}"),
        }
    }

    assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
}

#[test]
fn rejects_content_length_mismatch() {
    let (node, mut h2) = start_connected();
    h2.headers(1, &head_with("POST", "/v1/orders/1", &[("content-length", "5")]), false);
    h2.data(1, b"hello and more", true);
    let too_long = h2.read_response(1);
    h2.headers(3, &head_with("POST", "/v1/orders/1", &[("content-length", "5")]), false);
    h2.data(3, b"hel", true);
    let too_short = h2.read_response(3);
    assert_eq!([too_long.reset, too_short.reset], [Some(PROTOCOL_ERROR); 2], "{too_long:?} {too_short:?}");

    // The app may have received a prefix, but never a complete request.
    assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
    assert_eq!(h2.round_trip(5, "GET", "/v1/orders/1").status(), 200);
}

#[test]
fn rejects_unsupported_methods() {
    let (node, mut h2) = start_connected();
    for (stream, method) in [(1, "TRACE"), (3, "TRACK")] {
        let status = h2.round_trip(stream, method, "/v1/orders/1").status();
        assert!([400, 403].contains(&status), "{method}: {status}");
    }

    h2.headers(5, &[(":method", "CONNECT"), (":authority", "service-a.t.nova:443")], false);
    assert_eq!(h2.read_response(5).status(), 400);

    // Extended CONNECT (RFC 8441) is not enabled.
    let extended = [
        (":method", "CONNECT"),
        (":protocol", "websocket"),
        (":scheme", "https"),
        (":path", "/v1/orders/1"),
        (":authority", "service-a.t.nova"),
    ];

    h2.headers(7, &extended, false);
    let response = h2.read_response(7);
    assert!(response.reset == Some(PROTOCOL_ERROR) || response.status() >= 400, "{response:?}");
    assert_eq!(node.guest(POD_A).app.requests(), [""; 0]);
    assert_eq!(h2.round_trip(9, "GET", "/v1/orders/1").status(), 200);
}

#[test]
fn maps_malformed_response_to_502() {
    let node = Node::start_with(options());
    let responses: [&str; 6] = [
        "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\nConnection: upgrade\r\n\r\n",
        "HTTP/2.0 200 OK\r\n\r\n",
        "hello\r\n\r\n",
    ];

    let current_case = Arc::<AtomicUsize>::default();
    let app_case = Arc::clone(&current_case);
    node.guest(POD_A).serve(move |mut link, _| {
        if read_request(&mut link).is_ok() {
            link.send(responses[app_case.load(Ordering::SeqCst)]);
        }
    });

    let mut h2 = connect_as_x(&node);
    for (n, raw_response) in responses.into_iter().enumerate() {
        current_case.store(n, Ordering::SeqCst);
        let stream = 1 + 2 * u32::try_from(n).unwrap();
        assert_eq!(h2.round_trip(stream, "GET", "/v1/orders/1").status(), 502, "{raw_response:?}");
    }

    // A flood of interim responses.
    node.guest(POD_A).serve(|mut link, _| {
        if read_request(&mut link).is_ok() {
            let _ = link.write_all("HTTP/1.1 103 Early Hints\r\n\r\n".repeat(1000).as_bytes());
        }
    });
    assert_eq!(h2.round_trip(41, "GET", "/v1/orders/1").status(), 502);

    // Reserved headers, hop-by-hop headers and `Alt-Svc` are stripped from the response.
    node.guest(POD_A).serve(|mut link, _| {
        if read_request(&mut link).is_ok() {
            link.send(
                "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Nova-Decision-Id: forged\r\nAlt-Svc: h3=\":443\"\r\n\
                 X-Forwarded-Client-Cert: forged\r\nConnection: x-hop\r\nX-Hop: forged\r\nKeep-Alive: forged\r\nX-Fine: fine\r\n\r\n",
            );
        }
    });

    let response = h2.round_trip(43, "GET", "/v1/orders/1");
    assert_eq!(response.get("x-fine"), Some("fine"), "{response:?}");
    assert!(!format!("{:?}", response.fields).contains("forged") && response.get("alt-svc").is_none(), "{response:?}");
}
