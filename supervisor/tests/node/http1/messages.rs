//! Trailers, pipelining, versions and hop-by-hop headers (items 51 to 59 of the request smuggling checklist).

use nova_testkit::read_head;

use super::support::{
    ExpectedRequest, Fixture, HOST, ORDER_REQUEST, SMUGGLED, get_order, post, read_head_response, read_until_closed,
};

#[test]
fn validates_request_trailers() {
    let fixture = Fixture::start();
    let too_many = format!("0\r\n{}\r\n", "a: b\r\n".repeat(101));

    let too_long = format!("0\r\nX: {}\r\n\r\n", "y".repeat(65_536));
    let mut bad_trailers = vec![too_many, too_long];
    for name in
        ["Content-Length", "Transfer-Encoding", "Transfer_Encoding", "Host", "Connection", "Trailer", "Authorization"]
    {
        bad_trailers.push(format!("0\r\n{name}: 1\r\n\r\n{SMUGGLED}"));
    }

    fixture.assert_rejects_chunks(&bad_trailers.iter().map(String::as_str).collect::<Vec<_>>());
    let with_trailers = post(
        "Transfer-Encoding: chunked\r\nTrailer: X-Sum, X-Spiffe-Id\r\n",
        "5\r\nhello\r\n0\r\nX-Sum: 1\r\nX-Spiffe-Id: evil\r\nX_Nova_Peer: evil\r\nX-Method-Override: DELETE\r\n\r\n",
    );

    let expected = ExpectedRequest::chunked_post("hello|X-Sum: 1").header("trailer: X-Sum, X-Spiffe-Id");
    fixture.assert_forwards(with_trailers, expected);
}

#[test]
fn authorizes_each_pipelined_request() {
    let fixture = Fixture::start();
    let denied = ORDER_REQUEST.replace("GET", "DELETE");
    let pipelined = format!("{ORDER_REQUEST}{denied}").repeat(2);
    fixture.assert_serves(pipelined, &[200, 403, 200, 403], &[ExpectedRequest::order(), ExpectedRequest::order()]);
    let with_body =
        format!("DELETE /v1/orders/42 HTTP/1.1\r\n{HOST}Content-Length: {}\r\n\r\n{SMUGGLED}", SMUGGLED.len());

    // The body of a denied request must not be parsed as the next request.
    fixture.assert_serves(format!("{with_body}{ORDER_REQUEST}"), &[403, 200], &[ExpectedRequest::order()]);
    let malformed = ORDER_REQUEST.replace("HTTP/1.1\r\n", "HTTP/1.1\n");
    let mut tls = fixture.send(format!("{ORDER_REQUEST}{malformed}{SMUGGLED}"));
    assert_eq!(tls.read_response().unwrap().status, 200);
    assert_eq!(tls.read_response().unwrap().status, 400);
    assert_eq!(read_until_closed(&mut tls), "");
    fixture.assert_app_received(&[ExpectedRequest::order()]);
}

#[test]
fn handles_bodyless_methods() {
    let fixture = Fixture::start();
    let head = format!("TRACE /v1/orders/42 HTTP/1.1\r\n{HOST}");
    let sized = format!("{head}Content-Length: {}\r\n\r\n{SMUGGLED}", SMUGGLED.len());
    fixture.assert_malformed(&[sized, format!("{head}Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n{SMUGGLED}")]);
    fixture.assert_forwards(get_order("Content-Length: 0\r\n"), ExpectedRequest::order().header("content-length: 0"));
    let mut tls = fixture.send(ORDER_REQUEST.replace("GET", "HEAD"));
    assert_eq!(read_head_response(&mut tls).status, 200);
    fixture.assert_app_received(&[ExpectedRequest::line("HEAD /v1/orders/42")]);
}

#[test]
fn accepts_only_http_1_0_and_1_1() {
    let fixture = Fixture::start();
    let version = |version: &str| format!("GET /v1/orders/42{version}\r\n{HOST}\r\n");

    let versions = [
        "",
        " ",
        " HTTP/0.9",
        " HTTP/1.2",
        " HTTP/1.10",
        " HTTP/01.1",
        " http/1.1",
        " HTTP/1.1 ",
        " HTTP/3",
        " HTTP/1",
    ];

    fixture.assert_malformed(&versions.map(version));
    let mut tls = fixture.send(version(" HTTP/1.0"));
    let head = read_head(&mut tls).unwrap();
    assert!(head.starts_with("HTTP/1.0 200 ") && !head.to_ascii_lowercase().contains("transfer-encoding"), "{head}");
    assert_eq!(read_until_closed(&mut tls), "GET /v1/orders/42 HTTP/1.1");

    // Load balancers send health checks like this one, without a `Host` header.
    let mut tls = fixture.send("GET /v1/orders/42 HTTP/1.0\r\n\r\n");
    assert!(read_head(&mut tls).unwrap().starts_with("HTTP/1.0 200 "));
    fixture.assert_app_received(&[ExpectedRequest::order(), ExpectedRequest::order().host("service-a")]);
}

#[test]
fn ignores_h2c_upgrade_offer() {
    let fixture = Fixture::start();
    let offer = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n";
    let h2c_request = get_order(offer);
    let mut tls = fixture.connect();
    for _ in 0..3 {
        let response = tls.round_trip(&h2c_request);
        assert!(response.head.starts_with("HTTP/1.1 200 ") && response.header("upgrade").is_none(), "{response:?}");
    }

    fixture.assert_app_received(&[ExpectedRequest::order(), ExpectedRequest::order(), ExpectedRequest::order()]);

    // A client that assumes the upgrade succeeded sends HTTP/2 on a connection that is still HTTP/1.1.
    tls.send(format!("{h2c_request}PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"));
    assert_eq!([(); 2].map(|()| tls.read_response().unwrap().status), [200, 400]);
    assert_eq!(read_until_closed(&mut tls), "");

    let h2c_post = post(&format!("{offer}Content-Length: 5\r\n"), "hello");
    fixture.assert_app_received(&[ExpectedRequest::order()]);
    fixture.assert_forwards_pipelined(&h2c_post, ExpectedRequest::sized_post());
}

#[test]
fn strips_headers_named_in_connection() {
    let fixture = Fixture::start();
    let headers = "Connection: keep-alive, X-One ,x-two\r\nConnection: X-Forwarded-Client-Cert, X-Forwarded-For, Host, Content-Length\r\n\
        X-One: 1\r\nX-Two: 2\r\nx-two: 2\r\nX-Three: 3\r\nKeep-Alive: timeout=5\r\nContent-Length: 5\r\n";
    fixture.assert_forwards_pipelined(&post(headers, "hello"), ExpectedRequest::sized_post().header("x-three: 3"));
    let headers = "Connection: Transfer-Encoding, close\r\nTransfer-Encoding: chunked\r\n";
    fixture.assert_forwards(post(headers, "5\r\nhello\r\n0\r\n\r\n"), ExpectedRequest::chunked_post("hello|"));
}

#[test]
fn strips_proxy_and_reserved_headers() {
    let fixture = Fixture::start();
    let headers = "Proxy-Authorization: Basic dTpw\r\nProxy-Connection: keep-alive\r\nProxy-Authenticate: Basic\r\n\
        Proxy_Authorization: Basic dTpw\r\nProxy: http://evil.test\r\nTE: gzip, deflate\r\nX-Nova-Decision-Id: 1\r\n\
        X_NOVA_PEER: evil\r\nx-nova: evil\r\nX-Forwarded-Client-Cert: evil\r\nAuthorization: Bearer kept\r\n";
    fixture.assert_forwards(get_order(headers), ExpectedRequest::order().header("authorization: Bearer kept"));
    let expected = ExpectedRequest::order().header("te: trailers");
    fixture.assert_forwards(get_order("TE: gzip, trailers\r\nConnection: TE\r\n"), expected);
}

#[test]
fn sends_100_continue_only_if_allowed() {
    let fixture = Fixture::start();
    let with_expect = |value: &str| post(&format!("Content-Length: 5\r\nExpect: {value}\r\n"), "hello");
    let values = ["200-ok", "", "100-continue, x", "x", "100 continue", "100-continue;q=1"];
    fixture.assert_malformed(&values.map(with_expect));
    let duplicated = post("Expect: 100-continue\r\nExpect: 100-continue\r\nContent-Length: 5\r\n", "hello");
    fixture.assert_malformed(&[duplicated]);
    let head = |method: &str| {
        format!("{method} /v1/orders/42 HTTP/1.1\r\n{HOST}Content-Length: 5\r\nExpect: 100-Continue\r\n\r\n")
    };
    let mut tls = fixture.send(head("DELETE"));
    let denial = read_head(&mut tls).unwrap();
    assert!(denial.starts_with("HTTP/1.1 403 "), "a denied request should not get 100 Continue: {denial}");

    let mut tls = fixture.send(head("POST"));
    assert!(read_head(&mut tls).unwrap().starts_with("HTTP/1.1 100 "));

    tls.send("hello");
    assert_eq!(tls.read_response().unwrap().status, 200);
    fixture.assert_app_received(&[ExpectedRequest::sized_post().header("expect: 100-continue")]);
}
