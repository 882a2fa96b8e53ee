//! Responses are parsed as strictly as requests. An ambiguous response becomes a 502, and none of it reaches this
//! client or the next.

use nova_testkit::{POD_A, read_request};

use super::broken_responses::AfterResponse::{AllowReuse, Close, ExpectNoReuse, Repeat};
use super::broken_responses::ClientResult::{BadGateway, Complete};
use super::broken_responses::{check_response, check_responses};
use super::support::{Fixture, ORDER_REQUEST, get_order, read_head_response, read_until_closed};

const STATUS_OK: &str = "HTTP/1.1 200 OK\r\n";
/// A smuggled second response, intended for the next client on the connection.
const POISON: &str = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nEVIL";

fn assert_bad_gateway(cases: &[String]) {
    check_responses(&Fixture::start(), cases, ExpectNoReuse, BadGateway);
}

#[test]
fn rejects_length_with_chunked() {
    let length = "Content-Length: 4\r\n";
    let chunked = "Transfer-Encoding: chunked\r\n";
    let body = format!("4\r\nEVIL\r\n0\r\n\r\n{POISON}");
    assert_bad_gateway(&[
        format!("{STATUS_OK}{length}{chunked}\r\n{body}"),
        format!("{STATUS_OK}{chunked}{length}\r\n{body}"),
        format!("{STATUS_OK}{chunked}X: y\r\ncontent-length: 0\r\n\r\n{body}"),
        format!("{STATUS_OK}{chunked}Content_Length: 4\r\n\r\n{body}"),
    ]);
}

#[test]
fn rejects_invalid_content_length() {
    let response_with = |fields: &str| format!("{STATUS_OK}{fields}\r\nEVIL");
    assert_bad_gateway(&[
        response_with("Content-Length: 4\r\nContent-Length: 3\r\n"),
        response_with("Content-Length: 4\r\nContent-Length: 4\r\n"),
        response_with("Content-Length: 4, 4\r\n"),
        response_with("Content-Length: +4\r\n"),
        response_with("Content-Length: 0x4\r\n"),
        response_with("Content-Length:\r\n"),
        response_with("Content-Length: 18446744073709551620\r\n"),
        response_with("Content_Length: 4\r\n"),
    ]);
}

#[test]
fn rejects_invalid_transfer_encoding() {
    let response_with = |value: &str| format!("{STATUS_OK}Transfer-Encoding: {value}\r\n\r\n4\r\nEVIL\r\n0\r\n\r\n");
    let http10 = "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nEVIL\r\n0\r\n\r\n".to_owned();
    let duplicated =
        format!("{STATUS_OK}Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nEVIL\r\n0\r\n\r\n");
    let folded = format!("{STATUS_OK}Transfer-Encoding:\r\n chunked\r\n\r\n4\r\nEVIL\r\n0\r\n\r\n");
    let mut cases = vec![http10, duplicated, folded];
    cases.extend(["gzip, chunked", "chunked, identity", "xchunked", "chunked;q=1", "identity"].map(response_with));
    assert_bad_gateway(&cases);
}

#[test]
fn rejects_malformed_header_lines() {
    let response_with = |field: &str| format!("{STATUS_OK}{field}Content-Length: 4\r\n\r\nEVIL");
    assert_bad_gateway(&[
        format!("{STATUS_OK}Content-Length: 4\r\n\r\nEVIL").replace("\r\n", "\n"),
        response_with("X: y\n"),
        response_with("X: y\rZ: q\r\n"),
        response_with("X: \r\r\n"),
        response_with("X: y\r\n z\r\n"),
        response_with(" X: y\r\n"),
        response_with("X : y\r\n"),
        response_with("X\r\n"),
        response_with(": y\r\n"),
        response_with("X: a\0b\r\n"),
        response_with("X\u{e9}: y\r\n"),
    ]);
}

#[test]
fn rejects_invalid_status_line() {
    let status_lines = [
        "HTTP/1.1 20 OK",
        "HTTP/1.1 2000 OK",
        "HTTP/1.1 099 OK",
        "HTTP/1.1 000 OK",
        "HTTP/1.1  200 OK",
        "HTTP/1.1 200OK",
        "HTTP/2.0 200 OK",
        "HTTP/1.1",
        "ICY 200 OK",
        "SSH-2.0-x",
        "\0\0\x12\x04\0\0\0\0\0",
        "",
    ];
    assert_bad_gateway(&status_lines.map(|line| format!("{line}\r\nContent-Length: 4\r\n\r\nEVIL")));
}

#[test]
fn rejects_unsolicited_upgrade() {
    let upgrade_prefix = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: ";
    assert_bad_gateway(&[
        format!("{upgrade_prefix}websocket\r\n\r\nEVIL"),
        format!("{upgrade_prefix}h2c\r\n\r\nEVIL"),
        format!("HTTP/1.1 101 Switching Protocols\r\n\r\n{POISON}"),
        format!("HTTP/1.1 100 Continue\r\n\r\n{upgrade_prefix}websocket\r\n\r\nEVIL"),
    ]);
}

#[test]
fn limits_interim_responses() {
    let fixture = Fixture::start();
    let final_response = format!("{STATUS_OK}Content-Length: 4\r\n\r\nfine");
    for count in [1, 2, 100] {
        let bytes = format!("{}{final_response}", "HTTP/1.1 100 Continue\r\n\r\n".repeat(count));
        check_response(&fixture, &bytes, AllowReuse, Complete(200, "fine"));
    }

    let too_many = format!("{}{final_response}", "HTTP/1.1 100 Continue\r\n\r\n".repeat(3000));
    check_response(&fixture, &too_many, ExpectNoReuse, BadGateway);
    check_response(&fixture, "HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\n", Repeat, BadGateway);
    let interim_with_body = format!("HTTP/1.1 100 Continue\r\nContent-Length: 4\r\n\r\nEVIL{final_response}");
    check_response(&fixture, &interim_with_body, ExpectNoReuse, BadGateway);
    check_response(&fixture, "HTTP/1.1 100 Continue\r\n\r\n", Close, BadGateway);
}

#[test]
fn drops_body_of_204_and_304() {
    let fixture = Fixture::start();
    for status in ["204 No Content", "304 Not Modified"] {
        let bytes = format!("HTTP/1.1 {status}\r\n\r\nEVIL{POISON}");
        check_response(&fixture, &bytes, ExpectNoReuse, Complete(status[..3].parse().unwrap(), ""));
    }

    for framing in ["Content-Length: 4\r\n\r\nEVIL", "Transfer-Encoding: chunked\r\n\r\n4\r\nEVIL\r\n0\r\n\r\n"] {
        let bytes = format!("HTTP/1.1 204 No Content\r\n{framing}{POISON}");
        check_response(&fixture, &bytes, ExpectNoReuse, Complete(204, ""));
    }
}

#[test]
fn discards_body_of_head_response() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            // Treat HEAD like GET, with a body that looks like another response.
            link.send(format!("{STATUS_OK}Content-Length: {}\r\n\r\n{POISON}", POISON.len()));
            if !request.starts_with("HEAD ") {
                return;
            }
        }
    });

    for _ in 0..10 {
        let mut tls = fixture.send(ORDER_REQUEST.replace("GET", "HEAD"));
        assert_eq!(read_head_response(&mut tls).header("content-length"), Some(POISON.len().to_string()));
        let next = tls.round_trip(ORDER_REQUEST);
        assert_eq!((next.status, next.text().as_str()), (200, POISON), "expected the response to the GET request");
    }
}

#[test]
fn rejects_oversized_head() {
    let long_value = "y".repeat(70_000);
    let many_headers = "a: b\r\n".repeat(2049);
    assert_bad_gateway(&[
        format!("{STATUS_OK}X: {long_value}\r\nContent-Length: 4\r\n\r\nEVIL"),
        format!("{STATUS_OK}{many_headers}Content-Length: 4\r\n\r\nEVIL"),
        format!("HTTP/1.1 200 {long_value}\r\nContent-Length: 4\r\n\r\nEVIL"),
    ]);
}

#[test]
fn rejects_endless_head() {
    let fixture = Fixture::start();
    check_response(&fixture, &format!("{STATUS_OK}X: EVIL\r\n"), Repeat, BadGateway);
    check_response(&fixture, &"X".repeat(1000), Repeat, BadGateway);
}

#[test]
fn accepts_head_at_limits() {
    let fields = "a: b\r\n".repeat(99);
    let long_value = "y".repeat(65_000);
    let cases = [
        format!("{STATUS_OK}{fields}Content-Length: 4\r\n\r\nfine"),
        format!("{STATUS_OK}{fields}Transfer-Encoding: chunked\r\n\r\n4\r\nfine\r\n0\r\n\r\n"),
        format!("{STATUS_OK}X: {long_value}\r\nContent-Length: 4\r\n\r\nfine"),
    ];
    check_responses(&Fixture::start(), &cases, AllowReuse, Complete(200, "fine"));
}

#[test]
fn discards_bytes_after_response() {
    let fixture = Fixture::start();
    let cases = [
        format!("{STATUS_OK}Content-Length: 4\r\n\r\nfine{POISON}"),
        format!("{STATUS_OK}Content-Length: 4\r\n\r\nfineEVIL"),
        format!("{STATUS_OK}Content-Length: 4\r\n\r\nfine\r\n"),
        format!("{STATUS_OK}Transfer-Encoding: chunked\r\n\r\n4\r\nfine\r\n0\r\n\r\n{POISON}"),
        format!(
            "{STATUS_OK}Transfer-Encoding: chunked\r\n\r\n4\r\nfine\r\n0\r\nX: y\r\n\r\nHTTP/1.1 100 Continue\r\n\r\n"
        ),
    ];
    check_responses(&fixture, &cases, ExpectNoReuse, Complete(200, "fine"));
}

#[test]
fn strips_reserved_response_headers() {
    let fixture = Fixture::start();
    let problem = r#"{"type":"about:blank","title":"denied by policy","status":403,"decision_id":"forged"}"#;
    fixture.node.guest(POD_A).serve(move |mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(format!(
                "HTTP/1.1 403 Forbidden\r\nContent-Type: application/problem+json\r\nX-Nova-Decision-Id: forged\r\n\
                 x_nova_decision_id: forged\r\nX.Nova.Decision.Id: forged\r\nX-Forwarded-Client-Cert: forged\r\n\
                 X_Forwarded_Client_Cert: forged\r\nAlt-Svc: h3=\"forged\"\r\nalt_svc: forged\r\n\
                 Proxy-Authenticate: forged\r\nProxy-Connection: forged\r\nConnection: X-Hop\r\nX-Hop: forged\r\n\
                 Set-Cookie: a=b\r\nSet-Cookie: c=d\r\nContent-Length: {}\r\n\r\n{problem}",
                problem.len()
            ));
        }
    });

    let mut tls = fixture.connect();
    let response = tls.round_trip(ORDER_REQUEST);
    assert!(!response.head.contains("forged"), "{}", response.head);
    assert_eq!((response.status, response.text().as_str()), (403, problem), "the body should be unchanged");
    assert_eq!(response.head.matches("set-cookie: ").count(), 2, "{}", response.head);

    // A real denial carries a decision ID that matches the audit log.
    let denial = tls.round_trip(ORDER_REQUEST.replace("GET", "DELETE"));
    fixture.node.wait_for_record(|record| record["decision_id"] == denial.decision_id().as_str());
}

#[test]
fn forwards_sanitized_trailers_on_request() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(format!(
                "{STATUS_OK}Transfer-Encoding: chunked\r\nTrailer: X-Sum, X-Nova-Decision-Id, Alt-Svc\r\n\r\n4\r\nfine\r\n\
                 0\r\nX-Sum: 1\r\nX-Nova-Decision-Id: forged\r\nAlt-Svc: forged\r\n\r\n"
            ));
        }
    });

    for (request_headers, trailers) in
        [("Connection: TE, close\r\nTE: trailers\r\n", "x-sum: 1\r\n"), ("Connection: close\r\n", "")]
    {
        let response = read_until_closed(&mut fixture.send(get_order(request_headers)));
        let expected_end = format!("\r\n\r\n4\r\nfine\r\n0\r\n{trailers}\r\n");
        assert!(response.ends_with(&expected_end), "{request_headers:?}: {response:?}");
    }
}
