//! Hostile clients and apps: unusual fragmentation, timing and connection teardown.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nova_testkit::{POD_A, header, read_head, read_request, wait_until};

use super::support::{
    CHUNKED_HEAD, ExpectedRequest, Fixture, HOST, ORDER_REQUEST, POST_HEAD, SMUGGLED, get, get_order, post,
    read_until_closed,
};

#[test]
fn parses_requests_sent_bytewise() {
    let fixture = Fixture::start();
    let denied = ORDER_REQUEST.replace("GET", "DELETE");
    let bytes = format!(
        "\r\n{ORDER_REQUEST}{}{CHUNKED_HEAD}5\r\nhello\r\n1\r\n \r\n0\r\nX: y\r\n\r\n{denied}{ORDER_REQUEST}",
        post("Content-Length: 5\r\n", "hello")
    );

    let mut tls = fixture.connect();
    for byte in bytes.as_bytes() {
        tls.send([*byte]);
    }

    assert_eq!([(); 5].map(|()| tls.read_response().unwrap().status), [200, 200, 200, 403, 200]);
    let sized = ExpectedRequest::sized_post();
    let chunked = ExpectedRequest::chunked_post("hello |");
    fixture.assert_app_received(&[ExpectedRequest::order(), sized, chunked, ExpectedRequest::order()]);

    let malformed = format!("{POST_HEAD}Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n{SMUGGLED}");
    let mut tls = fixture.connect();
    for byte in malformed.as_bytes() {
        if tls.write_all(&[*byte]).is_err() {
            break;
        }
    }

    assert_eq!(tls.read_response().unwrap().status, 400);
    fixture.assert_app_received(&[]);
}

#[test]
fn attributes_pipelined_errors_in_order() {
    let fixture = Fixture::start();
    let has_request = Arc::<AtomicBool>::default();
    let may_close = Arc::<AtomicBool>::default();

    let app_has_request = has_request.clone();
    let app_may_close = may_close.clone();
    fixture.node.guest(POD_A).serve(move |mut link, _| {
        if read_request(&mut link).is_ok() {
            app_has_request.store(true, Ordering::SeqCst);
            wait_until("the test lets the app close", || app_may_close.load(Ordering::SeqCst));
        }
    });

    let mut tls = fixture.send(format!("{ORDER_REQUEST}GET /v1/orders/43 HTTP/1.1\n{HOST}\n"));
    wait_until("the app receives the request", || has_request.load(Ordering::SeqCst));
    may_close.store(true, Ordering::SeqCst);
    assert_eq!([(); 2].map(|()| tls.read_response().unwrap().status), [502, 400]);
    assert_eq!(read_until_closed(&mut tls), "");

    fixture.node.expect_record(&[("kind", "request"), ("reason", "upstream_closed"), ("verdict", "error")]);
    fixture.node.expect_record(&[("kind", "connection"), ("reason", "malformed"), ("detail", "bare_lf")]);
}

#[test]
fn ignores_requests_after_connection_close() {
    let fixture = Fixture::start();
    let closing = get_order("Connection: close\r\n");
    let mut tls = fixture.send(format!("{closing}{SMUGGLED}{SMUGGLED}"));
    assert_eq!(tls.read_response().unwrap().status, 200);
    assert_eq!(read_until_closed(&mut tls), "");
    fixture.wait_until_idle();
    fixture.assert_app_received(&[ExpectedRequest::order()]);
}

#[test]
fn forwards_early_response_to_upload() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, _| {
        if read_head(&mut link).is_ok() {
            link.send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 3\r\nConnection: close\r\n\r\nbig");
            link.finish();
        }
    });

    for _ in 0..5 {
        let mut tls = fixture.send(format!("{POST_HEAD}Content-Length: 50000000\r\n\r\n"));

        // Keep sending until a write fails, like clients that only then look for a response.
        let chunk = [b'x'; 16 * 1024];
        for _ in 0..64 {
            if tls.write_all(&chunk).is_err() {
                break;
            }
        }

        let response = tls.read_response().unwrap();
        assert_eq!((response.status, response.text().as_str()), (413, "big"));
    }
}

#[test]
fn unsolicited_response_causes_no_desync() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, app| {
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nEVIL");
        while let Ok(request) = read_request(&mut link) {
            let path = request.split(' ').nth(1).unwrap_or_default();
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{path}", path.len());
            let sent = link.write_all(response.as_bytes());
            app.record(&request);
            if sent.is_err() {
                return;
            }
        }
    });

    for number in 0..30 {
        let path = format!("/v1/orders/{number}");
        let response = fixture.connect().round_trip(get(&path, ""));
        let is_own_response = response.status == 502 || ["EVIL", &path].contains(&response.text().as_str());
        assert!(is_own_response, "{path}: {response:?}");

        // Wait for the app's second response before the next client connects. If it arrived later, no proxy could tell
        // it from that client's response.
        let matches_path = |request: &String| request.contains(&format!("{path} "));
        wait_until("the app sends its second response", || {
            response.status == 502 || fixture.app().requests().iter().any(matches_path)
        });
    }
}

#[test]
fn drops_non_ascii_reason_phrase() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(b"HTTP/1.1 299 \xff evil\r\nContent-Disposition: a; filename=\"caf\xc3\xa9\"\r\nContent-Length: 0\r\n\r\n");
        }
    });

    let mut tls = fixture.send(get_order("Connection: close\r\n"));
    let mut response = Vec::new();
    tls.read_to_end(&mut response).unwrap();
    let response = String::from_utf8_lossy(&response);
    assert!(response.starts_with("HTTP/1.1 299 <none>\r\n") || response.starts_with("HTTP/1.1 299 \r\n"), "{response}");
    assert!(response.contains("filename=\"caf\u{e9}\""), "{response}");
}

#[test]
fn times_out_trickled_head() {
    let fixture = Fixture::start();
    let mut tls = fixture.connect();
    tls.tcp().set_read_timeout(Some(Duration::from_millis(200))).unwrap();

    let mut received = Vec::new();
    for byte in get_order(&"X: y\r\n".repeat(90)).as_bytes() {
        if tls.write_all(&[*byte]).is_err() {
            break;
        }

        let mut chunk = [0; 1024];
        match tls.read(&mut chunk) {
            Ok(0) => break,
            Ok(read) => received.extend_from_slice(&chunk[..read]),
            Err(error) if matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut) => {}
            Err(_) => break,
        }
    }

    assert!(received.starts_with(b"HTTP/1.1 408 "), "{:?}", String::from_utf8_lossy(&received));
    fixture.assert_app_received(&[]);
}

#[test]
fn checks_requests_after_declined_upgrade() {
    let fixture = Fixture::start();
    let upgrade = |method: &str, fields: &str, body: &str| {
        format!("{method} /v1/orders/42 HTTP/1.1\r\n{HOST}Connection: Upgrade\r\nUpgrade: evil\r\n{fields}\r\n{body}")
    };
    let denied = ORDER_REQUEST.replace("GET", "DELETE");
    let bytes = format!(
        "{}{denied}{}{}{ORDER_REQUEST}",
        upgrade("GET", "", ""),
        upgrade("DELETE", "", ""),
        upgrade("POST", "Content-Length: 5\r\n", "hello"),
    );

    let expected = [ExpectedRequest::order(), ExpectedRequest::sized_post(), ExpectedRequest::order()];
    fixture.assert_serves(bytes, &[200, 403, 403, 200, 200], &expected);
    let malformed = upgrade("POST", "Transfer-Encoding: chunked\r\n", "5;x\r\nhello\r\n0\r\n\r\n");
    let mut tls = fixture.send(format!("{malformed}{SMUGGLED}"));
    assert_eq!(tls.read_response().unwrap().status, 400);
    assert_eq!(read_until_closed(&mut tls), "");

    fixture.wait_until_idle();
    assert!(!fixture.app().requests().iter().any(|request| request.contains("SMUGGLED")));
}

#[test]
fn unread_body_is_not_smuggled() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, app| {
        while let Ok(head) = read_head(&mut link) {
            app.record(&head);

            // This app assumes that no body follows a rejected expectation.
            if header(&head, "expect").is_none() {
                link.read_exact(&mut vec![0; SMUGGLED.len()]).unwrap();
            }
            if header(&head, "x-slow").is_some() {
                std::thread::sleep(Duration::from_millis(1500));
            }

            let sent = link.write_all(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n");
            if sent.is_err() || header(&head, "connection").as_deref() == Some("close") {
                return;
            }
        }
    });

    let cases = ["", "X-Slow: 1\r\n", "X-Slow: 1\r\nAuthorization: NTLM abc\r\n"];
    for fields in cases {
        let fields = format!("{fields}Expect: 100-continue\r\nContent-Length: {}\r\n", SMUGGLED.len());
        assert_eq!(fixture.send(post(&fields, SMUGGLED)).read_response().unwrap().status, 401);
    }

    fixture.wait_until_idle();

    // The second body is released after its head, which is therefore sent again with `Connection: close`.
    let requests = fixture.app().requests();
    assert!(requests.len() == cases.len() + 1 && !requests.concat().contains("SMUGGLED"), "{requests:#?}");
}
