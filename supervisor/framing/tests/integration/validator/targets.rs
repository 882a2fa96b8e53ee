//! HTTP/1 request smuggling through the request target and the `Host` header.

use nova_framing::{FeedProgress, RejectReason};

use super::raw::{assert_accepted, assert_rejected, feed_requests, request_validator};

#[test]
fn absolute_form_requires_host_header() {
    assert_accepted("GET http://a.test/x HTTP/1.1\r\nHost: other.test\r\n\r\n", 1);
    assert_accepted("GET http://a.test/x HTTP/1.1\r\nHost:\r\n\r\n", 1);
    assert_rejected("GET http://a.test/x HTTP/1.1\r\n\r\n", RejectReason::MissingHost);
}

#[test]
fn connect_allows_other_or_missing_host() {
    // Node.js sends the proxy's address as the `Host`.
    let connect = "CONNECT api.test:443 HTTP/1.1\r\nHost: 127.0.0.1:3128\r\nConnection: keep-alive\r\n\r\n";
    assert_accepted(connect, 1);
    assert_accepted("CONNECT api.test:443 HTTP/1.1\r\n\r\n", 1);
    assert_accepted("CONNECT api.test:443 HTTP/1.0\r\n\r\n", 1);
}

#[test]
fn rejects_duplicate_host() {
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nHost: a\r\n\r\n", RejectReason::DuplicateHost);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nhOST: b\r\n\r\n", RejectReason::DuplicateHost);
    assert_rejected("GET / HTTP/1.0\r\nHost: a\r\nHost: a\r\n\r\n", RejectReason::DuplicateHost);
    assert_rejected("CONNECT a:1 HTTP/1.1\r\nHost: a\r\nHost: a\r\n\r\n", RejectReason::DuplicateHost);
}

#[test]
fn validates_host_syntax() {
    for host in ["a b", "a,b", "a@b", "a/b", "a:99999x", "[::1", "[a]", "http://a", "a%2e", "a:"] {
        assert_rejected(&format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n"), RejectReason::BadHost);
    }
    assert_rejected("GET / HTTP/1.1\r\nHost: \r\n\r\n", RejectReason::MissingHost);
    assert_rejected("GET / HTTP/1.1\r\nAccept: */*\r\n\r\n", RejectReason::MissingHost);
    assert_accepted("GET / HTTP/1.1\r\nHost: [2001:db8::7]:8080\r\n\r\n", 1);
}

#[test]
fn target_form_must_match_method() {
    assert_rejected("GET * HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BadTarget);
    assert_rejected("GET a.test:443 HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BadTarget);
    assert_rejected("CONNECT / HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BadTarget);
    assert_rejected("GET /a#b HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::FragmentInTarget);
    assert_rejected("GET http://a/#/../x HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::FragmentInTarget);
    assert_accepted("OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n", 1);
}

#[test]
fn connect_requires_host_and_port() {
    for target in ["a.test", "a.test:", "2001:db8::7:443", "[[a]]:1", "u@a:1", "a:1/"] {
        assert_rejected(&format!("CONNECT {target} HTTP/1.1\r\n\r\n"), RejectReason::BadTarget);
    }
    assert_accepted("CONNECT [2001:db8::7]:443 HTTP/1.1\r\n\r\n", 1);
}

#[test]
fn rejects_connect_with_body() {
    assert_rejected("CONNECT a:1 HTTP/1.1\r\nContent-Length: 4\r\n\r\nGET ", RejectReason::UnexpectedBody);
    let input = "CONNECT a:1 HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
    assert_rejected(input, RejectReason::UnexpectedBody);
    // Windows clients send `Content-Length: 0` with every CONNECT.
    assert_accepted("CONNECT a:1 HTTP/1.1\r\nContent-Length: 0\r\n\r\n", 1);
}

#[test]
fn holds_bytes_during_pending_connect() {
    let head = b"CONNECT a:1 HTTP/1.1\r\n\r\n";
    let input = [&head[..], b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"].concat();
    assert_eq!(feed_requests(&input), (head.to_vec(), 1, 1, None));

    let mut validator = request_validator();
    assert_eq!(validator.feed(&input).release, head.len());
    assert!(validator.is_held());

    validator.switch_to_raw();
    assert_eq!(validator.feed(&input[head.len()..]).release, input.len() - head.len());

    let mut validator = request_validator();
    assert_eq!(validator.feed(&input).release, head.len());

    validator.close();
    assert_eq!(
        validator.feed(&input[head.len()..]),
        FeedProgress { release: 0, heads: 0, messages: 0, rejection: None }
    );
}
