//! Ingress tests against the supervisor binary, with well-behaved and hostile clients.

mod compatibility;
mod proxy_v2;
mod tls;
mod tokens;
mod unused;
mod upgrades;

use std::io::{Read, Write};
use std::net::Shutdown;
use std::time::{Duration, SystemTime};

use nova_identity::IssuedCertificate;
use nova_proto::ids::SpiffeId;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, RAW_PORT, assert_fields, dial, issue_cert, read_head, read_request,
    read_response, read_response_with, serve_ok, wait_until,
};

const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

/// Asserts that the client gets no response, regardless of how its connection ends.
fn assert_no_response(node: &Node, client_cert: Option<&IssuedCertificate>) {
    if let Ok(mut tls) = node.connect_mtls(client_cert, HTTPS_PORT) {
        let response = tls.try_round_trip(ORDER);
        assert!(response.is_err(), "{response:?}");
    }
}

#[test]
fn rejects_untrusted_client_certs() {
    let node = Node::start();
    let x = SpiffeId::new("spiffe://dev.invalid/t/t/w/x").unwrap();

    let past = SystemTime::now() - Duration::from_secs(3600);
    let expired = node.ca.issue_between(&x, "x.t.nova", past - Duration::from_secs(60), past).unwrap();
    let untrusted_ca = nova_identity::DevCa::generate().unwrap();
    let clients = [
        ("no_client_cert", None),
        ("peer_untrusted", Some(issue_cert(&untrusted_ca, "spiffe://dev.invalid/t/t/w/x", "x.t.nova"))),
        ("peer_untrusted", Some(issue_cert(&untrusted_ca, "spiffe://partner/billing", "x.t.nova"))),
        // A partner CA cannot vouch for the local trust domain.
        ("peer_untrusted", Some(issue_cert(&node.partner_ca, "spiffe://dev.invalid/t/t/w/x", "x.t.nova"))),
        ("peer_expired", Some(expired)),
    ];

    for (_, client_cert) in &clients {
        assert_no_response(&node, client_cert.as_ref());
    }

    let denials = node.expect_records(clients.len(), &[("direction", "ingress"), ("verdict", "deny")]);
    let mut reasons: Vec<_> = denials.iter().map(|record| record["reason"].as_str().unwrap()).collect();
    reasons.sort_unstable();
    let mut expected: Vec<_> = clients.iter().map(|(reason, _)| *reason).collect();
    expected.sort_unstable();
    assert_eq!(reasons, expected);
    assert!(node.app_requests().is_empty());
    wait_until("all connections are closed", || {
        node.open_connections("service-a") == 0 && node.connections().is_empty()
    });
}

#[test]
fn lingers_after_tls_alert() {
    let node = Node::start();
    let mut tls = node.connect_mtls(None, HTTPS_PORT).unwrap();

    let error = tls.read_response().unwrap_err();
    assert!(error.to_string().contains("CertificateRequired"), "{error}");

    let mut tcp = tls.tcp();
    assert_eq!(tcp.read(&mut [0]).unwrap(), 0);

    // A closed socket would answer the first write with a reset, which fails the second.
    tcp.write_all(b"preface").unwrap();
    tcp.write_all(b"request").unwrap();

    // The supervisor does not wait for the client to close.
    node.expect_record(&[("verdict", "deny"), ("reason", "no_client_cert")]);
    wait_until("the connection is closed", || node.open_connections("service-a") == 0);
}

#[test]
fn closes_ungranted_peer_before_parsing() {
    let node = Node::start();
    let b = node.svid("b");
    let mut tls = node.connect_mtls(Some(&b), HTTPS_PORT).unwrap();
    let _ = tls.write_all(b"this is not even HTTP\r\n\r\n");
    assert!(tls.read_response().is_err());

    let record = node.expect_record(&[("direction", "ingress"), ("peer", "spiffe://dev.invalid/t/t/w/b")]);
    assert_fields(&record, &[("kind", "connection"), ("verdict", "deny"), ("reason", "no_grant")]);
    assert!(node.app_requests().is_empty());
}

#[test]
fn denies_method_with_decision_id() {
    let node = Node::start();
    let mut tls = node.connect_https();
    let response = tls.round_trip("DELETE /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
    assert_eq!(response.status, 403, "{response:?}");
    assert!(response.text().contains(&response.decision_id()), "{response:?}");
    assert!(!response.text().contains("x-to-a"), "response leaks the rule ID: {response:?}");

    // The connection stays usable after a denial.
    assert_eq!(tls.round_trip(ORDER).status, 200);
    drop(tls);
    let denied = node.wait_for_record(|record| record["decision_id"] == response.decision_id().as_str());
    assert_fields(
        &denied,
        &[("kind", "request"), ("verdict", "deny"), ("reason", "l7_mismatch"), ("method", "DELETE")],
    );

    node.expect_record(&[("kind", "request"), ("verdict", "allow")]);
    node.expect_record(&[("kind", "connection"), ("direction", "ingress")]);
    assert_eq!(node.app_requests().len(), 1);
}

#[test]
fn replaces_spoofed_identity_headers() {
    let node = Node::start();
    let x = node.svid("x");
    let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();

    let spoofed = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\
        X-Forwarded-Client-Cert: URI=spiffe://dev.invalid/t/t/w/admin\r\nx_forwarded_client_cert: URI=spiffe://evil\r\n\
        X-FORWARDED-FOR: 6.6.6.6\r\nX-Forwarded_For: 6.6.6.6\r\nForwarded: for=6.6.6.6\r\nX-Real-IP: 6.6.6.6\r\n\
        X-Nova-Workload: admin\r\nSpiffe-Id: spiffe://evil\r\nX-Spiffe-Id: spiffe://evil\r\nX-SSL-Client-Verify: SUCCESS\r\n\
        Client-Cert: :evil:\r\nX-Forwarded-Proto: http\r\nProxy-Authorization: Basic ZXZpbA==\r\n\
        Connection: x-forwarded-client-cert, x-forwarded-for, x-kept\r\nX-Kept: evil\r\nX-Fine: fine\r\n\r\n";
    assert_eq!(tls.round_trip(spoofed).status, 200);

    let request = node.app_requests().remove(0);
    let lines: Vec<_> = request.lines().map(str::to_ascii_lowercase).collect();
    let xfcc: Vec<_> = lines.iter().filter(|line| line.starts_with("x-forwarded-client-cert")).collect();
    let hash = hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &x.chain[0]));
    let expected = format!(
        "x-forwarded-client-cert: by=spiffe://dev.invalid/t/t/w/service-a;hash={hash};uri=spiffe://dev.invalid/t/t/w/x"
    );
    assert_eq!(xfcc, [&expected], "{request}");

    let xff: Vec<_> = lines.iter().filter(|line| line.starts_with("x-forwarded-for")).collect();
    assert_eq!(xff, [&format!("x-forwarded-for: {}", node.ip(99))], "{request}");
    assert!(!request.contains("evil") && !request.contains("6.6.6.6") && !request.contains("SUCCESS"), "{request}");
    assert!(request.contains("fine"), "{request}");
    assert_eq!(lines.iter().filter(|line| line.starts_with("host:")).count(), 1, "{request}");
}

#[test]
fn strips_reserved_response_headers() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let Ok(_) = read_request(&mut link) else { return };
        link.send(
            "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Nova-Decision-Id: forged\r\nAlt-Svc: h3=\":443\"\r\n\
             X-Forwarded-Client-Cert: forged\r\nProxy-Authenticate: Basic\r\nX-Fine: fine\r\n\r\n",
        );
    });

    let response = node.connect_https().round_trip(ORDER);
    assert_eq!(response.header("x-fine").as_deref(), Some("fine"));
    assert!(!response.head.contains("forged"), "{}", response.head);
    assert!(!response.head.to_ascii_lowercase().contains("alt-svc"), "{}", response.head);
}

#[test]
fn rejects_ambiguous_paths() {
    let node = Node::start();
    let x = node.svid("x");
    for target in [
        "/v1/orders/../admin",
        "/v1/orders/%2e%2e/admin",
        "/v1/orders/%2E./admin",
        "/v1/orders/..;a=b/admin",
        "/v1/orders%2f42",
        "/v1/orders/%5cadmin",
        "/v1/orders/a%00b",
        "/v1//orders/42",
        "//v1/orders/42",
        "/v1/orders/%zz",
        "/v1/orders/%252e%252e/admin",
        "*",
    ] {
        let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
        let response = tls.round_trip(format!("GET {target} HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n"));
        assert_eq!(response.status, 400, "{target}: {response:?}");
    }

    assert!(node.app_requests().is_empty(), "{:?}", node.app_requests());
}

#[test]
fn rejects_malformed_requests() {
    let node = Node::start();
    let x = node.svid("x");

    let host = "Host: service-a.t.nova\r\n";
    let post = format!("POST /v1/orders/1 HTTP/1.1\r\n{host}");
    let malformed = [
        format!("{post}Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
        format!("{post}Content-Length: 5\r\nContent-Length: 0\r\n\r\nhello"),
        format!("{post}Content-Length: +5\r\n\r\nhello"),
        format!("{post}Content-Length: 5, 5\r\n\r\nhello"),
        format!("{post}Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n"),
        format!("{post}Transfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n"),
        format!("{post}Transfer_Encoding: chunked\r\n\r\n0\r\n\r\n"),
        format!("{post}Content-Length : 5\r\n\r\nhello"),
        format!("{post}X: a\n\r\n"),
        format!("{post}X: a\r\n folded\r\n\r\n"),
        format!("GET /v1/orders/1 HTTP/1.1\n{host}\n"),
        format!("GET /v1/orders/1 HTTP/1.1\r\n{host}Host: b.t.nova\r\n\r\n"),
        "GET /v1/orders/1 HTTP/1.1\r\n\r\n".to_owned(),
        format!("GET  /v1/orders/1 HTTP/1.1\r\n{host}\r\n"),
        format!("GET /v1/orders/1#x HTTP/1.1\r\n{host}\r\n"),
        format!("GET /v1/orders/1 HTTP/2.0\r\n{host}\r\n"),
        format!("GET /v1/orders/1 HTTP/1.1\r\n{host}X-HTTP-Method-Override: TRACE\r\n\r\n"),
        format!("GET http://b.t.nova/v1/orders/1 HTTP/1.1\r\n{host}\r\n"),
        format!("TRACE /v1/orders/1 HTTP/1.1\r\n{host}\r\n"),
        format!("CONNECT b.t.nova:443 HTTP/1.1\r\n{host}\r\nGET /v1/orders/1 HTTP/1.1\r\n{host}\r\n"),
    ];

    for bytes in &malformed {
        let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
        let response = tls.round_trip(bytes);
        assert_eq!(response.status, 400, "{bytes:?}: {response:?}");
    }

    assert!(node.app_requests().is_empty(), "{:?}", node.app_requests());
    node.wait_idle(&["service-a"]);
}

#[test]
fn authorizes_each_pipelined_request() {
    let node = Node::start();
    let mut tls = node.connect_https();
    tls.send(format!("{ORDER}DELETE /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n{ORDER}"));
    assert_eq!([(); 3].map(|()| tls.read_response().unwrap().status), [200, 403, 200]);
    let requests = node.app_requests();
    assert!(requests.len() == 2 && requests.iter().all(|request| request.starts_with("GET ")), "{requests:?}");
}

#[test]
fn rejects_malformed_chunk_with_400() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, app| {
        app.record(&read_head(&mut link).unwrap());
        let _ = link.read_remaining();
    });

    let mut tls = node.connect_https();
    tls.send(
        "POST /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n",
    );

    // Send the malformed chunk only after the head has been forwarded.
    wait_until("the app receives the head", || !node.app_requests().is_empty());
    tls.send("5;evil=\"\n\"\r\nhello\r\n0\r\n\r\n");
    assert_eq!(tls.read_response().unwrap().status, 400);

    drop(tls);
    let record = node.expect_record(&[("direction", "ingress"), ("kind", "request")]);
    assert_fields(&record, &[("verdict", "error"), ("reason", "malformed")]);
    node.expect_record(&[("direction", "ingress"), ("kind", "connection")]);
}

#[test]
fn tcp_port_enforces_cidr_and_half_closes() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        node.guest(POD_A).serve(|mut link, app| {
            let Ok(received) = link.read_remaining() else { return };
            if !received.is_empty() {
                app.record(&String::from_utf8_lossy(&received));
                // Replying after EOF proves that the half-close was propagated.
                link.send(b"reply after EOF!");
                link.finish();
            }
        });

        let address = node.addr(21, RAW_PORT);
        let result = dial(&node.ip(50), &address).and_then(|mut tcp| {
            tcp.write_all(b"hello")?;
            tcp.read(&mut [0; 8])
        });
        assert!(!matches!(result, Ok(1..)), "{result:?}");

        let mut tcp = dial(&node.ip(99), &address).unwrap();
        tcp.write_all(&vec![b'x'; 300_000]).unwrap();
        tcp.shutdown(Shutdown::Write).unwrap();
        let mut response = String::new();
        tcp.read_to_string(&mut response).unwrap();
        assert_eq!(response, "reply after EOF!");
        assert_eq!(node.app_requests()[0].len(), 300_000);

        node.expect_record(&[("direction", "ingress"), ("reason", "no_grant")]);
        node.expect_record(&[("kind", "open"), ("direction", "ingress")]);
        let close = node.expect_record(&[("kind", "close"), ("direction", "ingress")]);
        assert_fields(&close, &[("close", "done")]);
        assert!(close["bytes_in"] == 300_000 && close["bytes_out"] == 16, "{close}");
    }
}

#[test]
fn discards_connection_after_bad_response() {
    let node = Node::start();
    for malformed in [
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nab",
        "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: evil\r\n\r\n",
        "this is not HTTP at all\r\n\r\n",
        "HTTP/1.1 200 OK\nContent-Length: 0\n\n",
        "",
    ] {
        node.guest(POD_A).serve(move |mut link, app| {
            if let Ok(request) = read_request(&mut link) {
                app.record(&request);
                link.send(malformed);
                // The empty case closes the connection. The others keep it open, as if for another request.
                if !malformed.is_empty() {
                    let _ = link.read_remaining();
                }
            }
        });

        // Use a fresh certificate so that connections pooled in earlier rounds do not match this client.
        let mut tls = node.connect_https();
        let response = tls.round_trip(ORDER);
        assert_eq!(response.status, 502, "{malformed:?}: {response:?}");

        node.guest(POD_A).serve(serve_ok);
        let response = tls.round_trip(ORDER);
        assert!(response.status == 200 && response.text().starts_with("GET "), "after {malformed:?}: {response:?}");
    }
}

#[test]
fn discards_connection_with_extra_bytes() {
    let node = Node::start();
    let x = node.svid("x");

    node.guest(POD_A).serve(|mut link, app| {
        let mut first = true;
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            if !std::mem::replace(&mut first, false) {
                app.connections.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            }

            // The unsolicited second response would be delivered to the next request.
            link.send(
                "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nmineHTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\npoison",
            );
        }
    });

    let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    for _ in 0..10 {
        let response = tls.round_trip(ORDER);
        assert_eq!((response.status, response.text().as_str()), (200, "mine"));
    }

    let reused = node.guest(POD_A).app.connections.load(std::sync::atomic::Ordering::SeqCst);
    assert_eq!(reused, 0, "a poisoned connection carried another request");
}

#[test]
fn early_error_response_closes_connection() {
    let node = Node::start();
    let x = node.svid("x");

    node.guest(POD_A).serve(|mut link, app| {
        // Respond right after the head, then parse the unread body as further requests.
        let Ok(head) = read_head(&mut link) else { return };
        app.record(&head);
        link.send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 5\r\n\r\nearly");

        while let Ok(next) = read_head(&mut link) {
            let is_request = next.starts_with("GET ") || next.starts_with("POST ");
            app.record(&if is_request { next } else { format!("SMUGGLED {next}") });
            let body = if is_request { "early" } else { "evil!" };
            link.send(format!("HTTP/1.1 413 Content Too Large\r\nContent-Length: 5\r\n\r\n{body}"));
        }
    });

    for _ in 0..5 {
        let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
        tls.send("POST /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\nContent-Length: 200000\r\n\r\nstart");
        let response = tls.read_response().unwrap();
        assert_eq!((response.text().as_str(), response.header("connection").as_deref()), ("early", Some("close")));
        let mut other = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
        assert_eq!(other.round_trip(ORDER).text(), "early");
    }

    let requests = node.app_requests();
    assert!(!requests.iter().any(|head| head.starts_with("SMUGGLED")), "{requests:?}");
    assert_eq!(requests.len(), 10);

    // A denial also closes the connection if the request body is incomplete.
    let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    let denied =
        tls.round_trip("DELETE /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\nContent-Length: 200000\r\n\r\nstart");
    assert_eq!((denied.status, denied.header("connection").as_deref()), (403, Some("close")));
}

#[test]
fn continues_upload_during_early_response() {
    const LENGTH: usize = 2_000_000;
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, app| {
        let Ok(_) = read_head(&mut link) else { return };
        link.send("HTTP/1.1 202 Accepted\r\nContent-Length: 4\r\n\r\n");
        let mut body = vec![0; LENGTH];
        let outcome = link.read_exact(&mut body);
        app.record(&format!("{outcome:?}"));
        link.send("done");
    });

    let mut tls = node.connect_https();
    tls.send(format!("POST /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\nContent-Length: {LENGTH}\r\n\r\nstart"));
    assert!(read_head(&mut tls).unwrap().starts_with("HTTP/1.1 202"));

    tls.send(vec![b'x'; LENGTH - "start".len()]);
    tls.read_exact(&mut [0; 4]).unwrap();
    assert_eq!(node.app_requests(), ["Ok(())"]);
}

#[test]
fn forwards_valid_response_framings() {
    let node = Node::start();
    let mut tls = node.connect_https();

    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            let response = match request.split(' ').nth(1).unwrap() {
                "/v1/orders/head" => "HTTP/1.1 200 OK\r\nContent-Length: 1234\r\n\r\n".to_owned(),
                "/v1/orders/204" => "HTTP/1.1 204 No Content\r\n\r\n".to_owned(),
                "/v1/orders/304" => "HTTP/1.1 304 Not Modified\r\nContent-Length: 99\r\nETag: \"e\"\r\n\r\n".to_owned(),
                "/v1/orders/interim" => {
                    "HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
                        .to_owned()
                }
                "/v1/orders/chunked?q=1" => {
                    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n".to_owned()
                }
                "/v1/orders/empty" => "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".to_owned(),
                other => format!("HTTP/1.1 500 unexpected {other}\r\nContent-Length: 0\r\n\r\n"),
            };
            link.send(response);
        }
    });

    let get = |target: &str| format!("GET /v1/orders/{target} HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
    tls.send("HEAD /v1/orders/head HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
    let head = read_response_with(&mut tls, true).unwrap();
    assert_eq!((head.status, head.header("content-length").as_deref()), (200, Some("1234")));
    assert_eq!(tls.round_trip(get("204")).status, 204);

    let not_modified = tls.round_trip(get("304"));
    assert_eq!((not_modified.status, not_modified.header("etag").as_deref()), (304, Some("\"e\"")));
    assert_eq!(tls.round_trip(get("interim")).text(), "ok");
    assert_eq!(tls.round_trip(get("chunked?q=1")).text(), "abcde");
    assert_eq!(tls.round_trip(get("empty")).text(), "");

    drop(tls);
    let records = node.expect_records(6, &[("kind", "request"), ("direction", "ingress"), ("verdict", "allow")]);
    assert!(records.iter().all(|record| record["close"] == "done"), "{records:#?}");
    assert!(records.iter().all(|record| !record["path"].as_str().unwrap().contains('?')));
}

#[test]
fn forwards_large_bodies_with_100_continue() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let mut tls = node.connect_https();

        node.guest(POD_A).serve(|mut link, app| {
            while let Ok(request) = read_request(&mut link) {
                let body = request.split_once("\r\n\r\n").unwrap().1.to_owned();
                app.record(&format!("{} bytes", body.len()));
                link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
            }
        });

        let body = "0123456789abcdef".repeat(512 * 1024);
        let headers = format!("Content-Length: {}\r\nExpect: 100-continue\r\n", body.len());
        tls.send(format!("POST /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n{headers}\r\n"));
        let interim = read_head(&mut tls).unwrap();
        assert!(interim.starts_with("HTTP/1.1 100"), "{interim}");

        tls.send(&body);
        let response = tls.read_response().unwrap();
        assert_eq!((response.status, response.body.len()), (200, body.len()));
        assert!(response.body == body.as_bytes());

        let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
        assert!(record["bytes_in"] == body.len() && record["bytes_out"] == body.len(), "{record}");
    }
}

#[test]
fn ignores_or_denies_ungranted_upgrades() {
    let node = Node::start();
    let mut tls = node.connect_https();
    for (protocol, status) in [("h2c", 200), ("websocket", 403), ("TLS/1.0", 200)] {
        let response = tls.round_trip(format!(
            "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n"
        ));
        assert_eq!(response.status, status, "{protocol}: {response:?}");
    }

    assert_eq!(tls.round_trip(ORDER).status, 200);
    let requests = node.app_requests().join("").to_ascii_lowercase();
    assert!(!requests.contains("upgrade"), "{requests}");

    // The server sends close_notify after a `Connection: close` request.
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\nConnection: close\r\n\r\n");
    assert_eq!(read_response(&mut tls).unwrap().status, 200);
    assert_eq!(tls.read(&mut [0; 16]).unwrap(), 0);
}

#[test]
fn accepts_partner_and_relays_close_notify() {
    let node = Node::start();
    let partner = issue_cert(&node.partner_ca, "spiffe://partner/billing", "billing.partner.test");
    let response = node.connect_mtls(Some(&partner), HTTPS_PORT).unwrap().round_trip(ORDER);
    assert_eq!(response.status, 200, "{response:?}");

    let record = node.expect_record(&[("kind", "request"), ("peer_ca", "partner-ca")]);
    assert_fields(&record, &[("rule", "partner-to-a"), ("peer", "spiffe://partner/billing")]);

    node.guest(POD_A).serve(|mut link, _| {
        if let Ok(received) = link.read_remaining()
            && !received.is_empty()
        {
            link.send(received);
            link.finish();
        }
    });

    let mut tls = node.connect_mtls(Some(&node.svid("x")), 7443).unwrap();
    tls.send(b"to the end");
    tls.close_notify();
    let mut echoed = Vec::new();
    tls.read_to_end(&mut echoed).unwrap();
    assert_eq!(echoed, b"to the end");

    // The partner has no grant for that port.
    let mut tls = node.connect_mtls(Some(&partner), 7443).unwrap();
    let _ = tls.write_all(b"x");
    assert!(!matches!(tls.read(&mut [0; 8]), Ok(1..)));
}
