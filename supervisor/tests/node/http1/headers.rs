//! The app receives only the identity headers that the supervisor sets.

use std::io::Write;

use nova_testkit::{NodeOptions, dial, read_response};

use super::support::{ExpectedRequest, Fixture, HOST, ORDER_REQUEST, get_order};

/// Headers that servers and frameworks trust for the client's identity, address or protocol.
const IDENTITY_HEADERS: &[&str] = &[
    "X-Forwarded-Client-Cert",
    "X-Forwarded-For",
    "X-Forwarded-Host",
    "X-Forwarded-Proto",
    "X-Forwarded-Port",
    "X-Forwarded-User",
    "X-Forwarded-Prefix",
    "Forwarded",
    "X-Spiffe-Id",
    "Spiffe-Id",
    "X-Nova-Peer",
    "Client-Cert",
    "Client-Cert-Chain",
    "X-Client-Cert",
    "X-SSL-Client-Cert",
    "X-SSL-Client-Verify",
    "SSL-Client-Verify",
    "X-Real-IP",
    "X-Client-IP",
    "Client-IP",
    "True-Client-IP",
    "WL-Proxy-Client-Cert",
    "WL-Proxy-Client-IP",
    "Remote-User",
    "X-Remote-User",
    "X-Original-URL",
    "X-Rewrite-URL",
];

/// Returns spellings of `name` that CGI-style servers normalize to the same variable.
fn name_variants(name: &str) -> Vec<String> {
    let mut variants = vec![name.to_owned(), name.to_lowercase(), name.to_uppercase()];
    for separator in ["_", ".", "~", "+", "!"] {
        variants.push(name.replace('-', separator));
        variants.push(name.replacen('-', separator, 1));
    }
    variants
}

#[test]
fn strips_spoofed_identity_headers() {
    let fixture = Fixture::start();
    for name in IDENTITY_HEADERS {
        let headers: String =
            name_variants(name).iter().map(|name| format!("{name}: evil\r\n{name}: evil again\r\n")).collect();
        fixture.assert_forwards(get_order(&headers), ExpectedRequest::order());
    }
}

#[test]
fn connection_cannot_strip_injected_headers() {
    let fixture = Fixture::start();
    for name in ["X-Forwarded-Client-Cert", "x-forwarded-for", "X_Forwarded_Client_Cert", "Host"] {
        let headers = format!("Connection: {name}, X-Named\r\nX-Named: evil\r\n{name}x: kept\r\n");
        let similar_header = format!("{}x: kept", name.to_lowercase());
        let is_reserved = name.to_lowercase().starts_with("x");
        let expected =
            if is_reserved { ExpectedRequest::order() } else { ExpectedRequest::order().header(&similar_header) };
        fixture.assert_forwards(get_order(&headers), expected);
    }
}

#[test]
fn plaintext_port_adds_only_address() {
    let fixture = Fixture::with(NodeOptions::default().with_plain_port());
    let mut tcp = dial(&fixture.node.ip(99), &fixture.node.addr(21, 8080)).unwrap();

    let spoofed = format!(
        "GET /v1/orders/42 HTTP/1.1\r\n{HOST}X-Forwarded-Client-Cert: URI=spiffe://evil\r\n\
        x_spiffe_id: spiffe://evil\r\nX-Forwarded-For: 6.6.6.6\r\n\r\n"
    );

    tcp.write_all(spoofed.as_bytes()).unwrap();
    assert_eq!(read_response(&mut tcp).unwrap().status, 200);

    let requests = fixture.app().requests();
    let expected = format!(
        "GET /v1/orders/42 HTTP/1.1\r\nhost: service-a.t.nova\r\nx-forwarded-for: {}\r\nx-forwarded-proto: http\r\n\r\n",
        fixture.node.ip(99)
    );
    assert_eq!(requests, [expected]);

    drop(tcp);
    fixture.app().take_requests();
    fixture.assert_still_serves();
}

#[test]
fn accepts_head_at_limits() {
    let fixture = Fixture::start();
    let headers = |count: usize| "a: b\r\n".repeat(count);
    let expected = (0..99).fold(ExpectedRequest::order(), |expected, _| expected.header("a: b"));
    fixture.assert_forwards(get_order(&headers(99)), expected);
    fixture.assert_rejects_and_closes(431, &[get_order(&headers(100))]);

    // Likewise for the head size: headers added by the supervisor do not count against the limit.
    let overhead = ORDER_REQUEST.len() + "X: \r\n".len();
    let request_of_size = |bytes: usize| get_order(&format!("X: {}\r\n", "y".repeat(bytes - overhead)));
    let value = format!("x: {}", "y".repeat(64 * 1024 - overhead));
    fixture.assert_forwards(request_of_size(64 * 1024), ExpectedRequest::order().header(&value));
    fixture.assert_rejects_and_closes(431, &[request_of_size(64 * 1024 + 1)]);
}
