//! Response framing checks of the validator.

use http::Method;
use nova_framing::{FeedProgress, MessageLimits, RejectReason, RequestKind, Validator};

use super::raw::{feed_in_chunks, feed_responses};

#[track_caller]
fn assert_response_rejected(method: Method, input: &str, expected: RejectReason) {
    let (released, _, ends, actual) = feed_responses(method, input.as_bytes());
    assert_eq!((ends, actual), (0, Some(expected)), "{input:?}");
    assert!(released.len() < input.len(), "{input:?}");
}

#[track_caller]
fn assert_response_accepted(method: Method, input: &str) {
    assert_eq!(feed_responses(method, input.as_bytes()), (input.as_bytes().to_vec(), 1, 1, None), "{input:?}");
}

#[test]
fn rejects_ambiguous_response_framing() {
    let ok = "HTTP/1.1 200 OK\r\n";
    let both = format!("{ok}Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n");
    assert_response_rejected(Method::GET, &both, RejectReason::LengthAndChunked);

    let both = format!("{ok}Transfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n0\r\n\r\n");
    assert_response_rejected(Method::GET, &both, RejectReason::LengthAndChunked);

    let duplicate = format!("{ok}Content-Length: 3\r\nContent-Length: 3\r\n\r\nabc");
    assert_response_rejected(Method::GET, &duplicate, RejectReason::DuplicateContentLength);

    let input = format!("{ok}Content-Length: 3, 3\r\n\r\nabc");
    assert_response_rejected(Method::GET, &input, RejectReason::BadContentLength);

    let input = format!("{ok}Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n");
    assert_response_rejected(Method::GET, &input, RejectReason::BadTransferEncoding);

    // The validator forwards a 204 that announces a body, but never the body.
    for header in ["Content-Length: 3", "Transfer-Encoding: chunked"] {
        let head = format!("HTTP/1.1 204 No Content\r\n{header}\r\n\r\n");
        let released = feed_responses(Method::GET, format!("{head}abc").as_bytes());
        assert_eq!(released, (head.into_bytes(), 1, 1, Some(RejectReason::UnsolicitedResponse)));
    }
}

#[test]
fn rejects_unsolicited_101() {
    let switch = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\nframe";
    assert_response_rejected(Method::GET, switch, RejectReason::UnsolicitedUpgrade);
    assert_response_rejected(Method::CONNECT, switch, RejectReason::UnsolicitedUpgrade);
    let mut validator = Validator::responses(MessageLimits::default());
    validator.expect(RequestKind::Upgrade);
    assert_eq!(feed_in_chunks(validator, switch.as_bytes(), 1).0, switch.as_bytes());
}

#[test]
fn rejects_unsolicited_response() {
    let response = "HTTP/1.1 204 No Content\r\n\r\n";
    let validator = Validator::responses(MessageLimits::default());
    assert_eq!(feed_in_chunks(validator, response.as_bytes(), 1).3, Some(RejectReason::UnsolicitedResponse));
    let (released, heads, ends, rejection) = feed_responses(Method::GET, response.repeat(2).as_bytes());
    assert_eq!((released.as_slice(), heads, ends), (response.as_bytes(), 1, 1));
    assert_eq!(rejection, Some(RejectReason::UnsolicitedResponse));
}

#[test]
fn limits_interim_responses() {
    let interim = "HTTP/1.1 100 Continue\r\n\r\n";
    let final_response = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
    let most = MessageLimits::default().head_bytes / interim.len();
    let input = format!("{}{final_response}", interim.repeat(most + 1));
    assert_response_rejected(Method::GET, &input, RejectReason::TooManyInterim);
    let at_limit = format!("{}{final_response}", interim.repeat(most));
    assert_eq!(feed_responses(Method::GET, at_limit.as_bytes()), (at_limit.clone().into_bytes(), most + 1, 1, None));
}

#[test]
fn validates_status_line() {
    for line in [
        "HTTP/1.1 20 OK",
        "HTTP/1.1 2000",
        "HTTP/1.1  200",
        "HTTP/1.1 099",
        "HTTP/1.1 000",
        "HTTP/1.1",
        "",
        "HTTP/1.1 2x0 OK",
        "HTTP/1.1 200OK",
    ] {
        let input = format!("{line}\r\nContent-Length: 0\r\n\r\n");
        assert_response_rejected(Method::GET, &input, RejectReason::BadStatusLine);
    }

    assert_response_rejected(Method::GET, "ICY 200 OK\r\n\r\n", RejectReason::BadVersion);
    assert_response_rejected(Method::GET, "HTTP/2.0 200 OK\r\n\r\n", RejectReason::BadVersion);
    assert_response_rejected(Method::GET, "HTTP/1.1 200 OK\nContent-Length: 0\n\n", RejectReason::BareLf);
    assert_response_accepted(Method::GET, "HTTP/1.1 200\r\nContent-Length: 0\r\n\r\n");
    assert_response_accepted(Method::GET, "HTTP/1.1 999 Request Denied\r\nContent-Length: 0\r\n\r\n");
    assert_response_accepted(Method::GET, "HTTP/1.0 404 Nicht gefunden\r\nContent-Length: 0\r\n\r\n");
}

#[test]
fn expects_no_body_for_head_204_and_304() {
    assert_response_accepted(Method::HEAD, "HTTP/1.1 200 OK\r\nContent-Length: 500\r\n\r\n");
    assert_response_accepted(Method::HEAD, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
    assert_response_accepted(Method::HEAD, "HTTP/1.1 200 OK\r\n\r\n");
    assert_response_accepted(Method::GET, "HTTP/1.1 304 Not Modified\r\nContent-Length: 500\r\n\r\n");
    assert_response_accepted(Method::GET, "HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n");
}

#[test]
fn reads_unframed_response_until_close() {
    let mut validator = Validator::responses(MessageLimits::default());
    validator.expect_response_to(&Method::GET);
    let input = b"HTTP/1.1 200 OK\r\n\r\nHTTP/1.1 200 OK\r\n\r\n";
    assert_eq!(validator.feed(input), FeedProgress { release: input.len(), heads: 1, messages: 0, rejection: None });
    assert!(validator.is_close_delimited());
}

#[test]
fn allows_non_ascii_in_header_values() {
    let input = "HTTP/1.1 200 OK\r\nContent-Disposition: a; filename=caf\u{e9}\r\nContent-Length: 0\r\n\r\n";
    assert_response_accepted(Method::GET, input);
    let input = "HTTP/1.1 200 OK\r\nX\u{e9}: a\r\nContent-Length: 0\r\n\r\n";
    assert_response_rejected(Method::GET, input, RejectReason::NonAscii);
}
