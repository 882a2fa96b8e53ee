//! Feeds the framing attacks of [`smuggling`] to the validator, together with similar requests that it must accept.

use nova_framing::RejectReason;
use nova_testkit::smuggling::{self, Attack};

use super::raw::{CHUNKED_HEAD, assert_accepted, assert_body_rejected, feed_requests};

#[test]
fn rejects_content_length_with_chunked() {
    assert_rejects(&smuggling::length_with_chunked());
}

#[test]
fn rejects_multiple_content_lengths() {
    assert_rejects(&smuggling::multiple_lengths());
}

#[test]
fn accepts_only_plain_chunked_encoding() {
    assert_rejects(&smuggling::transfer_codings());

    for value in ["chunked", " chunked ", "\tchunked\t", "  Chunked"] {
        assert_accepted(&format!("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding:{value}\r\n\r\n0\r\n\r\n"), 1);
    }
}

#[test]
fn rejects_underscores_in_framing_headers() {
    assert_rejects(&smuggling::underscores_in_framing_headers());
}

#[test]
fn rejects_malformed_header_names() {
    assert_rejects(&smuggling::malformed_header_names());
}

#[test]
fn rejects_bare_lf_and_cr() {
    assert_rejects(&smuggling::bare_lf_and_cr());
}

#[test]
fn rejects_obs_fold() {
    assert_rejects(&smuggling::obs_fold());
}

#[test]
fn rejects_control_and_non_ascii_bytes() {
    assert_rejects(&smuggling::control_and_non_ascii_bytes());

    assert_accepted("GET / HTTP/1.1\r\nHost: a\r\nX: caf\u{e9}\r\n\r\n", 1);
    assert_accepted("GET / HTTP/1.1\r\nHost: a\r\nX:\ta\tb \r\n\r\n", 1);
}

#[test]
fn rejects_malformed_content_length() {
    assert_rejects(&smuggling::malformed_lengths());

    assert_accepted("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n", 1);
    for value in ["5", " 5 ", "\t5\t", "   5"] {
        assert_accepted(&format!("POST / HTTP/1.1\r\nHost: a\r\ncontent-length:{value}\r\n\r\nhello"), 1);
    }
}

#[test]
fn rejects_malformed_chunks() {
    assert_rejects(&smuggling::malformed_chunks());

    assert_accepted(&format!("{CHUNKED_HEAD}5\r\nhello\r\nA\r\n0123456789\r\n0\r\n\r\n"), 1);
}

#[test]
fn rejects_forbidden_or_oversized_trailers() {
    for name in ["Content-Length", "Transfer_Encoding", "Host", "Connection", "X-Forwarded-Client-Cert", "Trailer"] {
        assert_body_rejected(CHUNKED_HEAD, &format!("0\r\n{name}: 1\r\n\r\n"), RejectReason::BadTrailer);
    }
    assert_body_rejected(CHUNKED_HEAD, &format!("0\r\n{}\r\n", "a: b\r\n".repeat(101)), RejectReason::BadTrailer);
    assert_body_rejected(CHUNKED_HEAD, &format!("0\r\nX: {}\r\n\r\n", "y".repeat(65_536)), RejectReason::BadTrailer);
    assert_body_rejected(CHUNKED_HEAD, &format!("0\r\nX: {}", "y".repeat(65_536)), RejectReason::BadTrailer);
    assert_accepted(&format!("{CHUNKED_HEAD}0\r\nGrpc-Status: 5\r\nX-Detail-Bin: AAE=\r\n\r\n"), 1);
}

#[track_caller]
fn assert_rejects(attacks: &[Attack]) {
    for attack in attacks {
        match attack {
            Attack::Head(request, reason) => {
                assert_eq!(feed_requests(request), (Vec::new(), 0, 0, Some(*reason)), "{}", request.escape_ascii());
            }
            Attack::Chunks(body, reason) => assert_body_rejected(CHUNKED_HEAD, body, *reason),
        }
    }
}
