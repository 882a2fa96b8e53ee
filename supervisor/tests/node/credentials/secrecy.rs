//! No part of a credential may appear in logs, audit records or responses, even with all logging enabled.

use std::fs;
use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::GzEncoder;
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::{
    Node, NodeOptions, POD_X, assert_fields, header, read_head, read_request, read_response, wait_until,
};
use serde_json::json;

use super::support::{
    AWS, BASIC, BEARER, CREDENTIALS, HEADER, PLACEHOLDER_SECRET, QUERY, SESSION, get, plan, post, scripted_upstream,
    upstream, write_secret,
};
use crate::identity::secrecy::contains_secret;

/// Asserts that `text` contains no credential, in any encoding, and no distinctive fragment of one.
fn assert_no_secret(source: &str, text: &str) {
    for secret in [BEARER, HEADER, BASIC, QUERY, AWS, SESSION, PLACEHOLDER_SECRET] {
        assert!(!contains_secret(text.as_bytes(), secret.as_bytes()), "{secret} in {source}");
    }
    for part in ["basic-value", "query-value", "filled-", "cm9ib3Q6YmFzaWM", "hidden-", "Signature=", "Evil"] {
        assert!(!text.contains(part), "{part} in {source}");
    }
}

#[test]
fn logs_and_responses_contain_no_secret() {
    assert_no_credential_leaks("cmdline");
}

#[test]
#[ignore = "needs root (to read the supervisor's /proc/PID/environ)"]
fn environment_contains_no_credential() {
    assert_no_credential_leaks("environ");
}

/// Uses every credential form, then searches logs, responses and `/proc/PID/<proc_name>` for the values.
fn assert_no_credential_leaks(proc_name: &str) {
    let node = Node::start_with(NodeOptions { log: "trace", ..plan() });
    let mut responses = Vec::new();

    // Exercise every form with the upstream down and then up: allowed, denied by path, and with a stray placeholder.
    for (name, ..) in CREDENTIALS {
        responses.push(node.send_egress(get(&format!("{name}.test"), "/v1/x?key=1", "")));
        let upstream = upstream(&node, name);

        // The circuit breaker delays redialing an upstream that was down.
        wait_until("the upstream is dialed", || {
            node.send_egress(get(&format!("{name}.test"), "/v1/x?key=2", "")).status == 200
        });
        for target in ["/v1/x?key=1&a=b", "/other", "/v1/x?a=nova_credential_filled"] {
            responses.push(node.send_egress(get(&format!("{name}.test"), target, "Authorization: Bearer own\r\n")));
        }

        if name == "filled" {
            let fields = "Authorization: Basic dTpub3ZhX2NyZWRlbnRpYWxfZmlsbGVk\r\nContent-Type: application/json\r\n";
            responses.push(node.send_egress(post("filled.test", fields, r#"{"k": "nova_credential_filled"}"#)));
            responses.push(node.send_egress(get("filled.test", "/v1/x?key=nova_credential_filled", "")));
            let received = upstream.received();
            assert!(received.iter().any(|request| request.contains(r#"filled-\"value\"-2b6d90"#)), "{received:?}");
        }

        assert!(!upstream.received().is_empty(), "no request reached the upstream for {name}");
    }

    // Invalid secret files produce warnings, which must not quote them.
    write_secret(node.dir.path(), "bearer", "hidden-a\r\nEvil: 1");
    let keys = "{\"access_key_id\": \"a\", \"secret_access_key\": \"hidden-b\\n\",\n\"more\": \"hidden-c\"}";
    write_secret(node.dir.path(), "aws", keys);
    wait_until("the invalid files are reported", || {
        ["bearer", "aws"].iter().all(|name| node.warnings().contains(&format!("credential {name}: ")))
    });
    write_secret(node.dir.path(), "query", "hidden-query-rotated");

    wait_until("the rotated secret is injected", || {
        let response = node.send_egress(get("query.test", "/v1/x", ""));
        response.status == 502 || response.status == 200
    });

    for request in [
        json!({"op": "ready"}),
        json!({"op": "policy"}),
        json!({"op": "endpoints"}),
        json!({"op": "connections"}),
        json!({"op": "explain_pair", "pair": "x -> bearer.test:9443 GET /v1/x"}),
        json!({"op": "replay", "decision_id": responses[0].decision_id()}),
    ] {
        assert_no_secret(&request.to_string(), &node.admin(&request).unwrap().to_string());
    }

    node.expect_records(CREDENTIALS.len(), &[("direction", "egress"), ("kind", "request"), ("detail", "placeholder")]);
    for (index, response) in responses.iter().enumerate().filter(|(_, response)| response.status != 200) {
        assert_no_secret(&format!("response {index}"), &format!("{}{}", response.head, response.text()));
    }

    for file in ["audit.jsonl", "stderr"] {
        let text = fs::read_to_string(node.dir.path().join(file)).unwrap();
        assert!(text.len() > 1000, "{file} is unexpectedly short: {text}");
        assert_no_secret(file, &text);
    }

    assert!(node.log().contains("TRACE"), "trace logging should be enabled");
    assert_no_secret(proc_name, &fs::read_to_string(format!("/proc/{}/{proc_name}", node.pid)).unwrap());
}

/// Starts a TLS upstream that responds with `respond(request)`.
fn start_upstream(node: &Node, name: &str, respond: impl Fn(&str) -> String + Send + Sync + 'static) -> TlsUpstream {
    scripted_upstream(node, name, move |mut stream| {
        while let Ok(request) = read_request(&mut stream) {
            let _ = stream.write_all(respond(&request).as_bytes());
        }
    })
}

/// Builds a response that echoes the request's headers and target in its own headers, as debugging endpoints do.
fn echo_in_headers(request: &str) -> String {
    let target = request.split(' ').nth(1).unwrap_or_default();
    let fields: String =
        request.lines().skip(1).take_while(|line| !line.is_empty()).map(|line| format!("X-Got-{line}\r\n")).collect();
    format!("HTTP/1.1 307 Temporary Redirect\r\nLocation: {target}\r\n{fields}Content-Length: 0\r\n\r\n")
}

#[test]
fn withholds_secret_echoed_in_headers() {
    let node = Node::start_with(plan());
    let _hosts = CREDENTIALS.map(|(name, ..)| start_upstream(&node, name, echo_in_headers));

    for (name, ..) in CREDENTIALS {
        let fields = if name == "filled" { "Authorization: Token nova_credential_filled\r\n" } else { "" };
        let response = node.send_egress(get(&format!("{name}.test"), "/v1/x", fields));

        // An AWS signature is not secret; only a session token would be.
        let expected = if name == "aws" { 307 } else { 502 };
        assert_eq!(response.status, expected, "{name}: {response:?}");

        if expected == 502 {
            assert_no_secret(name, &format!("{}{}", response.head, response.text()));
            assert!(response.text().contains("withheld because it echoes data"), "{response:?}");
            let record = node.expect_record(&[("direction", "egress"), ("kind", "request"), ("credential", name)]);
            let echoed = [("reason", "credential_echoed"), ("verdict", "error"), ("close", "credential_echoed")];
            assert_fields(&record, &echoed);
        }
    }
}

#[test]
fn withholds_secret_in_reason_phrase() {
    let node = Node::start_with(plan());
    let _host = start_upstream(&node, "bearer", |request| {
        let authorization = header(request, "authorization").unwrap_or_default();
        format!("HTTP/1.1 200 Hello {authorization}\r\nContent-Length: 0\r\n\r\n")
    });

    let response = node.send_egress(get("bearer.test", "/v1/x", ""));
    assert_eq!(response.status, 502, "{response:?}");
    assert!(!response.head.contains(BEARER), "{response:?}");
    node.expect_record(&[("direction", "egress"), ("kind", "request"), ("reason", "credential_echoed")]);
}

fn gzip(text: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    GzEncoder::new(text, Compression::default()).read_to_end(&mut compressed).unwrap();
    compressed
}

/// Starts `bearer.test`, which sends `body` with the status and the coding that the path names.
fn start_object_store(node: &Node, body: Vec<u8>) -> TlsUpstream {
    scripted_upstream(node, "bearer", move |mut stream| {
        while let Ok(request) = read_request(&mut stream) {
            assert_eq!(header(&request, "accept-encoding").as_deref(), Some("identity"));

            let path: Vec<_> = request.split([' ', '/']).collect();
            let fields = format!("Content-Encoding: {}\r\nContent-Length: {}", path[4], body.len());
            let head = format!("HTTP/1.1 {} X\r\n{fields}\r\n\r\n", path[3]);
            let _ = stream.write_all(&[head.as_bytes(), &body].concat()).and_then(|()| stream.flush());
        }
    })
}

#[test]
fn aborts_on_compressed_secret() {
    let node = Node::start_with(plan());
    let _host = start_object_store(&node, gzip(format!("{}invalid key {BEARER}", " ".repeat(200_000)).as_bytes()));

    let mut link = node.connect_proxy(POD_X);
    link.send(get("bearer.test", "/v1/401/gzip", ""));
    assert!(read_response(&mut link).is_err());
    assert_eq!(node.expect_record(&[("reason", "credential_echoed")])["bytes_out"], 0);
}

#[test]
fn passes_stored_gzip_object() {
    let node = Node::start_with(plan());
    let mut rng = fastrand::Rng::with_seed(1);
    let text: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(300_000).chain(vec![0; 8 << 20]).collect();
    let object = gzip(&text);
    let _host = start_object_store(&node, object.clone());

    for path in ["/v1/200/gzip", "/v1/206/gzip", "/v1/206/br"] {
        assert!(node.send_egress(get("bearer.test", path, "")).body == object, "{path}");
    }
}

#[test]
fn refuses_other_content_codings() {
    let node = Node::start_with(plan());
    let _host = start_object_store(&node, b"opaque".to_vec());

    let response = node.send_egress(get("bearer.test", "/v1/200/br", ""));
    assert!(response.status == 502 && response.text().contains("Content-Encoding"), "{response:?}");
    node.expect_record(&[("reason", "credential_echoed"), ("detail", "credential_response_encoding")]);
}

#[test]
fn skips_scan_without_injected_credential() {
    let node = Node::start_with(plan());
    let _host = start_upstream(&node, "echo", echo_in_headers);
    let response = node.send_egress(get("echo.test", "/v1/x", &format!("X-Own: {BEARER}\r\n")));
    assert_eq!((response.status, response.header("x-got-x-own").as_deref()), (307, Some(BEARER)), "{response:?}");
}

#[test]
fn aborts_on_secret_in_trailers() {
    let node = Node::start_with(plan());
    let _host = start_upstream(&node, "bearer", |request| {
        let authorization = header(request, "authorization").unwrap_or_default();
        format!(
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: x-t\r\n\r\n1\r\na\r\n0\r\nx-t: {authorization}\r\n\r\n"
        )
    });

    let mut link = node.connect_proxy(POD_X);
    link.send(get("bearer.test", "/v1/x", "TE: trailers\r\n"));
    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 200"));

    let mut body = Vec::new();
    let _ = link.read_to_end(&mut body);
    let body = String::from_utf8_lossy(&body);
    assert!(!body.contains(BEARER) && !body.contains("0\r\n\r\n"), "{body}");
    node.expect_record(&[("credential", "bearer"), ("reason", "credential_echoed")]);
}

/// Renders the request as JSON, as debugging services do.
fn request_as_json(request: &str) -> String {
    let (head, body) = request.split_once("\r\n\r\n").unwrap_or((request, ""));
    let target = head.split(' ').nth(1).unwrap_or_default();

    let fields: serde_json::Map<String, serde_json::Value> = head
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect();
    json!({"headers": fields, "url": format!("https://here{target}"), "data": body}).to_string()
}

/// Decodes a chunked body that may be truncated.
fn decode_chunked(mut body: &str) -> String {
    let mut text = String::new();
    while let Some((size, rest)) = body.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).unwrap().min(rest.len());
        text += &rest[..size];
        body = rest[size..].strip_prefix("\r\n").unwrap_or_default();
    }
    text
}

#[test]
fn aborts_body_before_echoed_secret() {
    let node = Node::start_with(plan());
    let chunked = |text: &str| {
        let chunks: String = text
            .as_bytes()
            .chunks(7)
            .map(|chunk| format!("{:x}\r\n{}\r\n", chunk.len(), String::from_utf8_lossy(chunk)))
            .collect();
        format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}0\r\n\r\n")
    };

    let _hosts = CREDENTIALS.map(|(name, ..)| {
        start_upstream(&node, name, move |request| {
            let coding = header(request, "accept-encoding").unwrap_or_default();
            assert_eq!(coding == "identity", name != "aws", "{request}");
            let text = request_as_json(request);
            match header(request, "x-how").as_deref() {
                Some("length") => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len()),
                _ => chunked(&text),
            }
        })
    });

    for framing in ["length", "chunked"] {
        for (name, ..) in CREDENTIALS {
            let placeholder = if name == "filled" { "Authorization: Token nova_credential_filled\r\n" } else { "" };
            let mut link = node.connect_proxy(POD_X);
            let fields = format!("{placeholder}Accept-Encoding: gzip, br\r\nX-How: {framing}\r\n");
            link.send(get(&format!("{name}.test"), "/v1/x", &fields));
            let mut received = Vec::new();

            if name == "aws" {
                assert_eq!(read_response(&mut link).unwrap().status, 200);
                continue;
            }

            let _ = link.read_to_end(&mut received);
            let received = String::from_utf8_lossy(&received).into_owned();

            // The client receives nothing if the secret is detected before the head is sent.
            let Some((head, body)) = received.split_once("\r\n\r\n") else {
                assert!(received.is_empty() && framing == "length", "{name}: {received}");
                continue;
            };
            assert!(head.starts_with("HTTP/1.1 200"), "{name}: {received}");
            assert!(!body.ends_with("0\r\n\r\n"), "{name}: the response should be visibly truncated: {received}");

            let body = if framing == "chunked" { decode_chunked(body) } else { body.to_owned() };
            // Data that arrived in the same read as the secret is withheld too.
            let is_aborted_immediately = body.is_empty() && framing == "length";
            assert!(
                is_aborted_immediately || body.starts_with("{\"data\""),
                "{name}: data before the secret should be forwarded: {received}"
            );

            for secret in [BEARER, HEADER, "basic-value", "YmFzaWMtdm", "query-value", SESSION, "filled-\\\"value"] {
                assert!(!body.contains(secret), "{secret} in {body}");
            }
        }
    }

    let echoed = [("direction", "egress"), ("kind", "request"), ("reason", "credential_echoed")];
    let records = node.expect_records(2 * (CREDENTIALS.len() - 1), &echoed);
    assert!(records.iter().all(|record| record["status"] == 200), "{records:#?}");
}

#[test]
fn forwards_large_scanned_body_intact() {
    let node = Node::start_with(plan());
    let text = (0..40_000).map(|n| format!("{n}: 100%\\u00e4 &amp; bearer-valu ")).collect::<String>();
    let sent = text.clone();
    let length = text.len();
    let _host =
        start_upstream(&node, "bearer", move |_| format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{sent}"));

    let mut link = node.connect_proxy(POD_X);
    for _ in 0..2 {
        link.send(get("bearer.test", "/v1/x", ""));
        assert!(read_response(&mut link).unwrap().text() == text);
    }
}
