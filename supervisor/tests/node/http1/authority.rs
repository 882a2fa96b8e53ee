//! A request must name exactly one destination (items 31 to 41 of the request smuggling checklist).

use nova_testkit::{HTTPS_PORT, NodeOptions, POD_B, TlsClient, assert_all_fields, client_config, dial};

use super::support::{ExpectedRequest, Fixture, HOST, ORDER_REQUEST, get, get_order};

#[test]
fn absolute_target_must_match_host() {
    let fixture = Fixture::start();
    let absolute = |target: &str, host: &str| format!("GET {target} HTTP/1.1\r\n{host}\r\n");
    fixture.assert_denies(
        400,
        &[
            absolute("http://b.t.nova/v1/orders/42", HOST),
            absolute("http://service-a.t.nova:81/v1/orders/42", "Host: service-a.t.nova:82\r\n"),
            absolute("http://service-a.t.nova:81/v1/orders/42", HOST),
            absolute("http://service-a.t.nova/v1/orders/42", "Host: service-a.t.nova:81\r\n"),
            absolute("http://service-a.t.nova/v1/orders/42", "Host:\r\n"),
            absolute("http://service-a.t.nova:0/v1/orders/42", "Host: service-a.t.nova:0\r\n"),
            absolute("http://service-a.t.nova:65536/v1/orders/42", "Host: service-a.t.nova:65536\r\n"),
        ],
    );

    fixture.assert_malformed(&[
        absolute("http://service-a.t.nova/v1/orders/42", ""),
        absolute("http://x@service-a.t.nova/v1/orders/42", HOST),
        absolute("http:///v1/orders/42", HOST),
        absolute("http:service-a.t.nova/v1/orders/42", HOST),
    ]);

    let records = fixture.node.expect_records(4, &[("detail", "authority_mismatch")]);
    assert_all_fields(&records, &[("reason", "bad_destination"), ("dest_host", "https")]);

    for target in ["http://service-a.t.nova/v1/orders/42", "HTTP://SERVICE-A.t.nova.:80/v1/orders/42"] {
        fixture.assert_forwards(absolute(target, HOST), ExpectedRequest::order());
    }

    let request = absolute("http://service-a.t.nova:8443/v1/orders/42", "Host: Service-A.t.nova:8443\r\n");
    fixture.assert_forwards(request, ExpectedRequest::order().host("service-a.t.nova:8443"));
}

#[test]
fn rejects_connect() {
    let fixture = Fixture::start();
    let connect = |host: &str| format!("CONNECT service-a.t.nova:8443 HTTP/1.1\r\n{host}\r\n{ORDER_REQUEST}");
    fixture.assert_malformed(&[
        connect(HOST),
        connect("Host: service-a.t.nova:8443\r\n"),
        connect("Host: b.t.nova\r\n"),
    ]);
}

#[test]
fn sni_and_host_do_not_route() {
    let fixture = Fixture::start();
    let tcp = dial(&fixture.node.ip(99), &fixture.node.addr(21, HTTPS_PORT)).unwrap();
    let mut tls = TlsClient::handshake(tcp, client_config(Some(&fixture.x)), "b.t.nova").unwrap();
    assert_eq!(tls.round_trip("GET /v1/orders/42 HTTP/1.1\r\nHost: b.t.nova\r\n\r\n").status, 200);

    // The rules of service-a apply, regardless of SNI and `Host`. Workload b grants x nothing.
    assert_eq!(tls.round_trip("GET /anything HTTP/1.1\r\nHost: b.t.nova\r\n\r\n").status, 403);
    fixture.assert_app_received(&[ExpectedRequest::order().host("b.t.nova")]);
    assert!(fixture.node.guest(POD_B).app.requests().is_empty());

    let records = fixture.node.expect_records(2, &[("kind", "request"), ("direction", "ingress")]);
    assert!(records.iter().all(|record| record["workload"] == "service-a"), "{records:#?}");
}

#[test]
fn rejects_pseudo_headers() {
    let fixture = Fixture::start();
    let fields = [":authority: b.t.nova", ":path: /v1/admin", ":host: b.t.nova", ":method: DELETE"];
    fixture.assert_malformed(&fields.map(|field| get_order(&format!("{field}\r\n"))));
}

#[test]
fn rejects_duplicate_or_invalid_host() {
    let fixture = Fixture::start();
    let request_with = |fields: &str| format!("GET /v1/orders/42 HTTP/1.1\r\n{fields}\r\n");
    fixture.assert_malformed(&[
        request_with(&format!("{HOST}{HOST}")),
        request_with(&format!("{HOST}Host: b.t.nova\r\n")),
        request_with(&format!("{HOST}hOsT: b.t.nova\r\n")),
        request_with(&format!("{HOST}Host:\r\n")),
        request_with(&format!("{HOST}X: y\r\nHost: b.t.nova\r\n")),
        request_with("Host: service-a.t.nova, b.t.nova\r\n"),
        request_with("Host: service-a.t.nova b.t.nova\r\n"),
        request_with("Host: service-a.t.nova\r\n b.t.nova\r\n"),
        request_with("Host: service-a.t.nova/x\r\n"),
        request_with("Host: x@service-a.t.nova\r\n"),
        request_with("Host: service-a.t.nova#b.t.nova\r\n"),
        request_with("Host: service-a%2et.nova\r\n"),
        request_with("Host:\r\n"),
        request_with("X: y\r\n"),
        format!("GET /v1/orders/42 HTTP/1.0\r\n{HOST}{HOST}\r\n"),
    ]);
}

#[test]
fn rejects_wrong_target_form() {
    let fixture = Fixture::start();
    let post = |target: &str| format!("POST {target} HTTP/1.1\r\n{HOST}Content-Length: 0\r\n\r\n");
    fixture.assert_malformed(&[
        get("*", ""),
        get("service-a.t.nova:8443", ""),
        get("service-a.t.nova/v1/orders/42", ""),
        get("v1/orders/42", ""),
        get("?/v1/orders/42", ""),
        get("\\v1\\orders\\42", ""),
        get("ftp://service-a.t.nova/v1/orders/42", ""),
        get("file:///v1/orders/42", ""),
        post("*"),
        post("service-a.t.nova:8443"),
    ]);

    // The asterisk form is valid for OPTIONS, but needs a rule that grants it explicitly.
    fixture.assert_denies(403, &[format!("OPTIONS * HTTP/1.1\r\n{HOST}\r\n")]);
}

#[test]
fn accepts_only_http_schemes() {
    let fixture = Fixture::start();
    let absolute = |scheme: &str| get(&format!("{scheme}://service-a.t.nova/v1/orders/42"), "");
    for scheme in ["https", "http", "HtTpS"] {
        fixture.assert_forwards(absolute(scheme), ExpectedRequest::order());
    }
    fixture.assert_malformed(&["ws", "h2c", "httpx", "http+unix", ""].map(absolute));
}

#[test]
fn rejects_invalid_ports() {
    let fixture = Fixture::start();
    let connect = |port: &str| format!("CONNECT service-a.t.nova{port} HTTP/1.1\r\n{HOST}\r\n{ORDER_REQUEST}");
    fixture.assert_malformed(
        &[":0", ":65536", ":99999", ":+443", ":0443", ":443x", ":", "", ":443:443", ":-1"].map(connect),
    );
    let host = |port: &str| format!("GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova{port}\r\n\r\n");
    fixture.assert_malformed(&[":+443", ":", ":443x", ":443:443", ":-1", ":4 43", ":\t443"].map(host));
    fixture.assert_denies(400, &[":0", ":65536", ":99999", ":0443"].map(host));
    fixture.assert_forwards(host(":65535"), ExpectedRequest::order().host("service-a.t.nova:65535"));
}

#[test]
fn rejects_connect_with_body() {
    let fixture = Fixture::start();
    let connect = |fields: &str, body: &str| format!("CONNECT a:1 HTTP/1.1\r\n{HOST}{fields}\r\n{body}");
    fixture.assert_malformed(&[
        connect("Content-Length: 4\r\n", ORDER_REQUEST),
        connect("Content-Length: 0\r\n", ORDER_REQUEST),
        connect("Transfer-Encoding: chunked\r\n", &format!("0\r\n\r\n{ORDER_REQUEST}")),
        connect("Content-Length: 4\r\nTransfer-Encoding: chunked\r\n", ORDER_REQUEST),
    ]);
}

#[test]
fn rejects_non_http_prefix() {
    let fixture = Fixture::start();
    let prefixed_with = |bytes: &[u8]| [bytes, ORDER_REQUEST.as_bytes()].concat();
    fixture.assert_malformed(&[
        prefixed_with(b"\x05\x01\x00"),
        prefixed_with(b"\x05\x01\x00\x05\x01\x00\x03\x10service-a.t.nova\x20\xfb"),
        prefixed_with(b"\x04\x01\x20\xfb\x00\x00\x00\x01x\x00service-a.t.nova\x00"),
        prefixed_with(b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n"),
        prefixed_with(b"PROXY UNKNOWN\r\n"),
        prefixed_with(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c\x0a\x00\x00\x01\x0a\x00\x00\x02\x00\x01\x00\x02"),
        prefixed_with(b"\x16\x03\x01\x00\x05hello"),
        prefixed_with(b"SSH-2.0-x\r\n"),
    ]);
}

#[test]
fn never_acts_as_forward_proxy() {
    // An ingress port is not a forward proxy: requests cannot loop through it, and it neither interprets nor adds `Via`
    // or `Max-Forwards`.
    let rule = "  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}}\n";
    let fixture = Fixture::with(NodeOptions::default().with_rules(rule));
    let target = "GET http://b.t.nova:8443/v1/orders/42 HTTP/1.1\r\nHost: b.t.nova:8443\r\n\r\n";
    fixture.assert_forwards(target, ExpectedRequest::order().host("b.t.nova:8443"));
    assert!(fixture.node.guest(POD_B).app.requests().is_empty());

    let expected = ExpectedRequest::order().header("via: 1.1 nova-supervisor").header("max-forwards: 0");
    fixture.assert_forwards(get_order("Via: 1.1 nova-supervisor\r\nMax-Forwards: 0\r\n"), expected);
    assert!(fixture.app().requests().is_empty());
}
