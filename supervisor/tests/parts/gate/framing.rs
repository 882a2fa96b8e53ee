//! HTTP/1 request smuggling through ambiguous lengths, chunked encoding and invalid header bytes.

use nova_supervisor::protocol::framing::RejectReason;

use super::raw::{CHUNKED_HEAD, assert_accepted, assert_body_rejected, assert_rejected, feed_requests};

#[test]
fn rejects_content_length_with_chunked() {
    let length = "Content-Length: 6\r\n";
    let chunked = "Transfer-Encoding: chunked\r\n";
    for fields in [[length, chunked], [chunked, length]] {
        let input = format!("POST / HTTP/1.1\r\nHost: a\r\n{}\r\n0\r\n\r\nX", fields.concat());
        assert_rejected(&input, RejectReason::LengthAndChunked);
    }
}

#[test]
fn rejects_multiple_content_lengths() {
    for (fields, reason) in [
        ("Content-Length: 5\r\nContent-Length: 0\r\n", RejectReason::DuplicateContentLength),
        ("Content-Length: 5\r\nContent-Length: 5\r\n", RejectReason::DuplicateContentLength),
        ("Content-Length: 5, 5\r\n", RejectReason::BadContentLength),
        ("Content-Length: 5,5\r\n", RejectReason::BadContentLength),
    ] {
        assert_rejected(&format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\nhello"), reason);
    }
}

#[test]
fn accepts_only_plain_chunked_encoding() {
    for value in [
        " chunked, identity",
        " xchunked",
        " gzip, chunked",
        " chunked,",
        " \"chunked\"",
        " chunked;q=1",
        " identity",
        "",
    ] {
        let input = format!("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding:{value}\r\n\r\n0\r\n\r\n");
        assert_rejected(&input, RejectReason::BadTransferEncoding);
    }

    for value in ["chunked", " chunked ", "\tchunked\t", "  Chunked"] {
        assert_accepted(&format!("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding:{value}\r\n\r\n0\r\n\r\n"), 1);
    }

    let duplicate = "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n";
    let input = format!("POST / HTTP/1.1\r\nHost: a\r\n{duplicate}\r\n0\r\n\r\n");
    assert_rejected(&input, RejectReason::BadTransferEncoding);

    let http10 = "POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
    assert_rejected(http10, RejectReason::BadTransferEncoding);
}

#[test]
fn rejects_underscores_in_framing_headers() {
    for name in ["Content_Length", "Transfer_Encoding"] {
        assert_rejected(&format!("POST / HTTP/1.1\r\nHost: a\r\n{name}: 5\r\n\r\n"), RejectReason::BadHeaderName);
    }
}

#[test]
fn rejects_malformed_header_names() {
    assert_rejected("GET / HTTP/1.1\r\nHost : a\r\n\r\n", RejectReason::SpaceBeforeColon);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nContent-Length\t: 5\r\n\r\n", RejectReason::SpaceBeforeColon);
    for line in [": x", "X", "X Y: z", "X(: y", "\"X\": y", "X\u{b}: y"] {
        let (_, _, _, reason) = feed_requests(format!("GET / HTTP/1.1\r\nHost: a\r\n{line}\r\n\r\n").as_bytes());
        assert!(matches!(reason, Some(RejectReason::BadHeaderName | RejectReason::ControlByte)), "{line:?} {reason:?}");
    }
}

#[test]
fn rejects_bare_lf_and_cr() {
    assert_rejected("GET / HTTP/1.1\nHost: a\n\n", RejectReason::BareLf);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\nX: y\r\n\r\n", RejectReason::BareLf);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\n\n", RejectReason::BareLf);
    assert_rejected("\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BareLf);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nX: y\rZ: q\r\n\r\n", RejectReason::BareCr);
    assert_rejected("GET / HTTP/1.1\r\r\nHost: a\r\n\r\n", RejectReason::BareCr);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\n\r\r\n", RejectReason::BareCr);
    assert_rejected("GET /\rx HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::BareCr);

    for body in ["5\nhello\r\n0\r\n\r\n", "5\r\nhello\r\n0\n\r\n"] {
        assert_body_rejected(CHUNKED_HEAD, body, RejectReason::BareLf);
    }

    assert_body_rejected(CHUNKED_HEAD, "0\r\n\n", RejectReason::BareLf);
    assert_body_rejected(CHUNKED_HEAD, "0\r\nX: y\n\r\n", RejectReason::BareLf);
    assert_body_rejected(CHUNKED_HEAD, "0\r\nX: \ry\r\n\r\n", RejectReason::BareCr);
}

#[test]
fn rejects_obs_fold() {
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nX: y\r\n z\r\n\r\n", RejectReason::ObsFold);
    assert_rejected("GET / HTTP/1.1\r\n Host: a\r\n\r\n", RejectReason::ObsFold);
    let input = "GET / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding:\r\n chunked\r\n\r\n";
    assert_rejected(input, RejectReason::BadTransferEncoding);
}

#[test]
fn rejects_control_and_non_ascii_bytes() {
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nX: a\0b\r\n\r\n", RejectReason::ControlByte);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nX: a\u{7f}b\r\n\r\n", RejectReason::ControlByte);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nX: \u{1b}[0m\r\n\r\n", RejectReason::ControlByte);
    assert_rejected("GET /\0 HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::ControlByte);
    assert_rejected("GE\0T / HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::NotHttp);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nConnection: caf\u{e9}\r\n\r\n", RejectReason::NonAscii);
    assert_accepted("GET / HTTP/1.1\r\nHost: a\r\nX: caf\u{e9}\r\n\r\n", 1);
    assert_rejected("GET / HTTP/1.1\r\nHost: a\r\nX\u{e9}: a\r\n\r\n", RejectReason::NonAscii);
    assert_rejected("GET /caf\u{e9} HTTP/1.1\r\nHost: a\r\n\r\n", RejectReason::NonAscii);
    assert_accepted("GET / HTTP/1.1\r\nHost: a\r\nX:\ta\tb \r\n\r\n", 1);
}

#[test]
fn rejects_malformed_content_length() {
    for value in [
        "+0",
        "-0",
        "0x0",
        "5 5",
        "",
        "05",
        "5.0",
        "5e1",
        "1_0",
        "18446744073709551616",
        "9999999999999999999",
        "\"5\"",
    ] {
        let input = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {value}\r\n\r\n");
        assert_rejected(&input, RejectReason::BadContentLength);
    }

    assert_accepted("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n", 1);
    for value in ["5", " 5 ", "\t5\t", "   5"] {
        assert_accepted(&format!("POST / HTTP/1.1\r\nHost: a\r\ncontent-length:{value}\r\n\r\nhello"), 1);
    }
}

#[test]
fn rejects_malformed_chunks() {
    for body in [
        "5;a=b\r\nhello\r\n0\r\n\r\n",
        "5;\r\nhello\r\n0\r\n\r\n",
        "5 \r\nhello\r\n0\r\n\r\n",
        "00000000000000005\r\nhello\r\n0\r\n\r\n",
        "ffffffffffffffff\r\n",
        "10000000000000005\r\nhello\r\n0\r\n\r\n",
        "0x5\r\nhello\r\n0\r\n\r\n",
        "-1\r\n",
        "\r\n5\r\nhello\r\n0\r\n\r\n",
        "5\r\nhelloX\r\n0\r\n\r\n",
        "5\r\nhello0\r\n\r\n",
        "5\r\nhell\r\n0\r\n\r\n",
    ] {
        assert_body_rejected(CHUNKED_HEAD, body, RejectReason::BadChunk);
    }

    assert_body_rejected(CHUNKED_HEAD, "5;a\nhello\r\n0\r\n\r\n", RejectReason::BadChunk);
    assert_accepted(&format!("{CHUNKED_HEAD}5\r\nhello\r\nA\r\n0123456789\r\n0\r\n\r\n"), 1);
}

#[test]
fn rejects_forbidden_or_oversized_trailers() {
    for name in ["Content-Length", "Transfer_Encoding", "Host", "Connection", "X-Forwarded-Client-Cert", "Trailer"] {
        assert_body_rejected(CHUNKED_HEAD, &format!("0\r\n{name}: 1\r\n\r\n"), RejectReason::BadTrailer);
    }
    assert_body_rejected(CHUNKED_HEAD, &format!("0\r\n{}\r\n", "a: b\r\n".repeat(33)), RejectReason::BadTrailer);
    assert_body_rejected(CHUNKED_HEAD, &format!("0\r\nX: {}\r\n\r\n", "y".repeat(8192)), RejectReason::BadTrailer);
    assert_body_rejected(CHUNKED_HEAD, &format!("0\r\nX: {}", "y".repeat(8192)), RejectReason::BadTrailer);
    assert_accepted(&format!("{CHUNKED_HEAD}0\r\nGrpc-Status: 5\r\nX-Detail-Bin: AAE=\r\n\r\n"), 1);
}
