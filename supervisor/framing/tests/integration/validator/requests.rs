//! HTTP/1 request smuggling through request lines, pipelining, unexpected bodies and upgrades.

use nova_framing::{ExchangeTracker, MessageLimits, RejectReason, RequestKind, ValidatorEvent};

use super::raw::{assert_accepted, assert_rejected, feed_requests, request_validator};

#[test]
fn releases_request_before_malformed_one() {
    let valid = "GET /a HTTP/1.1\r\nHost: a\r\n\r\n";
    let input = format!("{valid}GET /b HTTP/1.1\nHost: a\n\n{valid}");
    assert_eq!(feed_requests(input.as_bytes()), (valid.into(), 1, 1, Some(RejectReason::BareLf)));
    assert_accepted(&valid.repeat(3), 3);
}

#[test]
fn body_on_get_prevents_reuse() {
    let framings = ["Content-Length: 5\r\n\r\nhello", "Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"];
    for method in ["GET", "HEAD", "DELETE", "OPTIONS", "POST"] {
        for framed in framings {
            let request = format!("{method} / HTTP/1.1\r\nHost: a\r\n{framed}");
            assert_accepted(&request.repeat(2), 2);
            let mut exchange = ExchangeTracker::new(MessageLimits::default());
            assert_eq!(exchange.scan_requests(request.as_bytes()), Ok(request.len()));
            // An upstream that ignores the body would parse it as the next request.
            assert_eq!(exchange.is_reusable(), method == "POST", "{request:?}");
        }
        assert_accepted(&format!("{method} / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"), 1);
    }

    for framed in framings {
        assert_rejected(&format!("TRACE / HTTP/1.1\r\nHost: a\r\n{framed}"), RejectReason::UnexpectedBody);
        let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n";
        assert_rejected(&format!("GET / HTTP/1.1\r\nHost: a\r\n{upgrade}{framed}"), RejectReason::UnexpectedBody);
    }
}

#[test]
fn rejects_unsupported_versions() {
    assert_rejected("GET /\r\n", RejectReason::BadRequestLine);
    assert_rejected("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", RejectReason::BadVersion);
    for version in ["HTTP/0.9", "HTTP/1.2", "HTTP/1.10", "HTTP/01.1", "http/1.1", "HTTP/1.1 ", "HTTP/2", "ICY", ""] {
        assert_rejected(&format!("GET / {version}\r\nHost: a\r\n\r\n"), RejectReason::BadVersion);
    }
    assert_accepted("GET / HTTP/1.0\r\n\r\n", 1);
}

#[test]
fn rejects_malformed_request_lines() {
    for line in ["GET  / HTTP/1.1", " GET / HTTP/1.1", "GET", "G(T / HTTP/1.1", "GET/HTTP/1.1"] {
        assert_rejected(&format!("{line}\r\nHost: a\r\n\r\n"), RejectReason::BadRequestLine);
    }

    assert_rejected("GET /a b HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BadVersion);
    assert_rejected("GET\t/ HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BadRequestLine);
    assert_rejected(&format!("{} / HTTP/1.1\r\nHost: a\r\n\r\n", "M".repeat(33)), RejectReason::BadRequestLine);
    assert_rejected("\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BadRequestLine);
    assert_accepted("\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", 1);
}

#[test]
fn treats_h2c_upgrade_as_plain_request() {
    let java = "GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n\
                HTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n";
    assert_accepted(&java.repeat(2), 2);
}

#[test]
fn holds_bytes_during_pending_upgrade() {
    let upgrade = "GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let mut validator = request_validator();
    let input = upgrade.repeat(2);
    assert_eq!(validator.step(input.as_bytes()).unwrap().event, ValidatorEvent::Request(RequestKind::Upgrade));
    assert_eq!(validator.feed(&input.as_bytes()[upgrade.len()..]).release, 0);
    validator.resume();
    assert_eq!(validator.feed(&input.as_bytes()[upgrade.len()..]).release, upgrade.len());
}

#[test]
fn accepts_only_expect_100_continue() {
    for fields in ["Expect: 200-ok\r\n", "Expect: \r\n", "Expect: 100-continue\r\nExpect: 100-continue\r\n"] {
        assert_rejected(&format!("PUT / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"), RejectReason::BadExpect);
    }
    assert_accepted("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nExpect: 100-Continue\r\n\r\nbody", 1);
}

#[test]
fn limits_head_size_and_header_count() {
    let long = format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", "x".repeat(70_000));
    assert_rejected(&long, RejectReason::HeadTooLarge);
    assert_rejected(&format!("GET / HTTP/1.1\r\nX: {}", "y".repeat(70_000)), RejectReason::HeadTooLarge);
    let input = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "a: b\r\n".repeat(100));
    assert_rejected(&input, RejectReason::TooManyHeaders);
    assert_accepted(&format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "a: b\r\n".repeat(99)), 1);
}
