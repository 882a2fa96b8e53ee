//! HTTP/1 request smuggling attacks on message framing, with the reason for which each must be rejected.
//!
//! Tests send them to the validator alone (`validator::framing`) and to a running node
//! (`http1::smuggling`). The default rules allow their methods and path, so only the framing can cause a rejection.

use nova_framing::RejectReason::{
    self, BadChunk, BadContentLength, BadHeaderName, BadTransferEncoding, BareCr, BareLf, ControlByte,
    DuplicateContentLength, LengthAndChunked, NonAscii, NotHttp, ObsFold, SpaceBeforeColon,
};

const GET: &str = "GET /v1/orders/42 HTTP/1.1";
const HOST: &str = "Host: service-a.t.nova";
/// A request that a server would execute if it disagreed about where the enclosing message ends.
pub const SMUGGLED: &str = "GET /v1/orders/SMUGGLED HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

pub enum Attack {
    /// A request with an invalid head. No part of it may be forwarded.
    Head(Vec<u8>, RejectReason),
    /// An invalid chunked body, to be sent after a valid head. The request must never complete.
    Chunks(String, RejectReason),
}

pub fn length_with_chunked() -> Vec<Attack> {
    let headers = [
        "Content-Length: 6\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 6",
        "Content-Length: 6\r\nX: y\r\nTransfer-Encoding: chunked",
        "Content-Length: 0\r\nTransfer-Encoding: chunked",
        "Content-Length: 6\r\ntransfer-ENCODING: chunked",
        "Content-Length: 6\r\nTransfer-Encoding: identity",
    ];
    headers.map(|headers| chunked_post(headers, LengthAndChunked)).into()
}

pub fn multiple_lengths() -> Vec<Attack> {
    vec![
        sized_post("Content-Length: 5\r\nContent-Length: 0", DuplicateContentLength),
        sized_post("Content-Length: 0\r\nContent-Length: 5", DuplicateContentLength),
        sized_post("Content-Length: 5\r\nContent-Length: 5", DuplicateContentLength),
        sized_post("Content-Length: 5\r\nX: y\r\ncontent-length: 5", DuplicateContentLength),
        sized_post("Content-Length: 5, 5", BadContentLength),
        sized_post("Content-Length: 5,5", BadContentLength),
        sized_post("Content-Length: 0, 5", BadContentLength),
    ]
}

pub fn malformed_lengths() -> Vec<Attack> {
    let not_decimal =
        ["", "+0", "+5", "-0", "-5", "0x0", "0x5", "05", "5 5", "5.0", "5e0", "5e1", "1_0", "5_0", "\"5\"", "5;x"];
    let too_large = [
        "9223372036854775808",
        "9999999999999999999",
        "18446744073709551616",
        "18446744073709551621",
        "99999999999999999999999999999999999999",
    ];

    let values = not_decimal.into_iter().chain(too_large);
    values.map(|value| sized_post(&format!("Content-Length: {value}"), BadContentLength)).collect()
}

pub fn transfer_codings() -> Vec<Attack> {
    let http10 = format!("POST /v1/orders/42 HTTP/1.0\r\n{HOST}\r\nTransfer-Encoding: chunked\r\n\r\n");
    vec![
        chunked_post("Transfer-Encoding: chunked, identity", BadTransferEncoding),
        chunked_post("Transfer-Encoding: identity, chunked", BadTransferEncoding),
        chunked_post("Transfer-Encoding: xchunked", BadTransferEncoding),
        chunked_post("Transfer-Encoding: gzip, chunked", BadTransferEncoding),
        chunked_post("Transfer-Encoding: chunked,", BadTransferEncoding),
        chunked_post("Transfer-Encoding:, chunked", BadTransferEncoding),
        chunked_post("Transfer-Encoding: chunked, chunked", BadTransferEncoding),
        chunked_post("Transfer-Encoding: \"chunked\"", BadTransferEncoding),
        chunked_post("Transfer-Encoding: chunked;q=1", BadTransferEncoding),
        chunked_post("Transfer-Encoding: identity", BadTransferEncoding),
        chunked_post("Transfer-Encoding:", BadTransferEncoding),
        chunked_post("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked", BadTransferEncoding),
        chunked_post("Transfer-Encoding: chunked\r\nTransfer-Encoding: x", BadTransferEncoding),
        chunked_post("Transfer-Encoding:\x0bchunked", ControlByte),
        chunked_post("Transfer-Encoding : chunked", SpaceBeforeColon),
        chunked_post("X: y\r\n Transfer-Encoding: chunked", ObsFold),
        raw(format!("{http10}0\r\n\r\n{SMUGGLED}"), BadTransferEncoding),
        raw("POST /v1/orders/42 HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", BadTransferEncoding),
    ]
}

pub fn underscores_in_framing_headers() -> Vec<Attack> {
    vec![
        sized_post("Content_Length: 5", BadHeaderName),
        sized_post("Content-Length: 5\r\nContent_Length: 0", BadHeaderName),
        sized_post("Transfer_Encoding: 5", BadHeaderName),
        chunked_post("Transfer_Encoding: chunked", BadHeaderName),
    ]
}

pub fn malformed_header_names() -> Vec<Attack> {
    vec![
        raw(format!("{GET}\r\nHost : service-a.t.nova\r\n\r\n"), SpaceBeforeColon),
        get("X : y", SpaceBeforeColon),
        get("X\t: y", SpaceBeforeColon),
        get("Content-Length : 5", SpaceBeforeColon),
        get("Content-Length\t: 5", SpaceBeforeColon),
        get("X\x0b: y", ControlByte),
        get(": y", BadHeaderName),
        get("X", BadHeaderName),
        get("X Y: z", BadHeaderName),
        get("X(: y", BadHeaderName),
        get("\"X\": y", BadHeaderName),
    ]
}

pub fn bare_lf_and_cr() -> Vec<Attack> {
    vec![
        raw(format!("{GET}\n{HOST}\n\n"), BareLf),
        raw(format!("{GET}\n{HOST}\r\n\r\n"), BareLf),
        raw(format!("{GET}\r\n{HOST}\r\n\n"), BareLf),
        raw(format!("{GET}\r\n{HOST}\n\r\n"), BareLf),
        raw(format!("{GET}\r\n{HOST}\nX: y\r\n\r\n"), BareLf),
        raw(format!("\n{GET}\r\n{HOST}\r\n\r\n"), BareLf),
        raw(format!("{GET}\r\r\n{HOST}\r\n\r\n"), BareCr),
        raw(format!("{GET}\r\n{HOST}\r\n\r\r\n"), BareCr),
        raw(format!("GET /v1/orders/4\r2 HTTP/1.1\r\n{HOST}\r\n\r\n"), BareCr),
        get("X: y\nContent-Length: 5", BareLf),
        get("X: y\rContent-Length: 5", BareCr),
        get("X: y\r", BareCr),
        get("X: \r", BareCr),
        chunks("5\nhello\r\n0\r\n\r\n", BareLf),
        chunks("5\r\nhello\n0\r\n\r\n", BadChunk),
        chunks("5\r\nhello\r\n0\n\n", BareLf),
        chunks("5\r\nhello\r\n0\n\r\n", BareLf),
        chunks("0\r\n\n", BareLf),
        chunks("0\r\nX: y\n\r\n", BareLf),
        chunks("0\r\nX: \ry\r\n\r\n", BareCr),
    ]
}

pub fn obs_fold() -> Vec<Attack> {
    vec![
        raw(format!("{GET}\r\n {HOST}\r\n\r\n"), ObsFold),
        get("X: y\r\n z", ObsFold),
        get("X: y\r\n\tz", ObsFold),
        get("X:\r\n y", ObsFold),
        get(" X: y", ObsFold),
        get("X: y\r\n ", ObsFold),
        get("Transfer-Encoding:\r\n chunked", BadTransferEncoding),
        chunked_post("Transfer-Encoding:\r\n chunked", BadTransferEncoding),
        sized_post("Content-Length: 5\r\n 0", ObsFold),
        chunks("0\r\nX: y\r\n z\r\n\r\n", ObsFold),
    ]
}

pub fn control_and_non_ascii_bytes() -> Vec<Attack> {
    let mut attacks = vec![
        get("X: \x1b[0m", ControlByte),
        get("Connection: caf\u{e9}", NonAscii),
        get("X\u{e9}: a", NonAscii),
        raw(format!("GET /v1/orders/a\u{85}b HTTP/1.1\r\n{HOST}\r\n\r\n"), NonAscii),
    ];

    for byte in [0x00_u8, 0x01, 0x08, 0x0b, 0x0c, 0x1b, 0x1f, 0x7f, 0x80, 0xa0, 0xc3, 0xff] {
        let reason = if byte.is_ascii() { ControlByte } else { NonAscii };
        attacks.extend([
            with_byte(&format!("GE@T /v1/orders/42 HTTP/1.1\r\n{HOST}"), byte, NotHttp),
            with_byte(&format!("GET /v1/orders/4@2 HTTP/1.1\r\n{HOST}"), byte, reason),
            with_byte(&format!("GET /v1/orders/42?a@ HTTP/1.1\r\n{HOST}"), byte, reason),
            with_byte(&format!("{GET}\r\nHost: service-a@.t.nova"), byte, reason),
            with_byte(&format!("{GET}\r\n{HOST}\r\nX@: a"), byte, reason),
        ]);

        // Non-ASCII bytes are allowed in the values of ordinary headers.
        if byte.is_ascii() {
            attacks.push(with_byte(&format!("{GET}\r\n{HOST}\r\nX: a@b"), byte, reason));
        } else {
            attacks.push(with_byte(&format!("GET /v1@/orders/42 HTTP/1.1\r\n{HOST}"), byte, reason));
        }
    }

    attacks
}

pub fn malformed_chunks() -> Vec<Attack> {
    vec![
        chunks("5;a\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("5;a=b\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("5;\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks(&format!("5;{}\r\nhello\r\n0\r\n\r\n", "x".repeat(20_000)), BadChunk),
        chunks("5 \r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks(" 5\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("00000000000000005\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("10000000000000005\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("ffffffffffffffff\r\n", BadChunk),
        chunks("ffffffffffffffff\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("0x5\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("-1\r\n", BadChunk),
        chunks("-5\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("5,5\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("\r\n5\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("5\r\nhelloX\r\n0\r\n\r\n", BadChunk),
        chunks("5\r\nhello0\r\n\r\n", BadChunk),
        chunks("5\r\nhello\r\n\r\n0\r\n\r\n", BadChunk),
        chunks("5\r\nhell\r\n0\r\n\r\n", BadChunk),
        chunks("6\r\nhello\r\n0\r\n\r\n", BadChunk),
        chunks("0\r\n\rX\r\n\r\n", BareCr),
        chunks(&format!("5\r\nhello\r\n0\r\n\r{SMUGGLED}"), BareCr),
    ]
}

fn get(headers: &str, reason: RejectReason) -> Attack {
    raw(format!("{GET}\r\n{HOST}\r\n{headers}\r\n\r\n"), reason)
}

/// Builds a POST with a five-byte body.
fn sized_post(headers: &str, reason: RejectReason) -> Attack {
    raw(format!("POST /v1/orders/42 HTTP/1.1\r\n{HOST}\r\n{headers}\r\n\r\nhello"), reason)
}

/// Builds a POST with an empty chunked body, followed by [`SMUGGLED`].
fn chunked_post(headers: &str, reason: RejectReason) -> Attack {
    raw(format!("POST /v1/orders/42 HTTP/1.1\r\n{HOST}\r\n{headers}\r\n\r\n0\r\n\r\n{SMUGGLED}"), reason)
}

/// Replaces the `@` in `head` with `byte`, and terminates the head.
fn with_byte(head: &str, byte: u8, reason: RejectReason) -> Attack {
    let (before, after) = head.split_once('@').unwrap();
    raw([before.as_bytes(), &[byte], after.as_bytes(), b"\r\n\r\n"].concat(), reason)
}

fn raw(request: impl Into<Vec<u8>>, reason: RejectReason) -> Attack {
    Attack::Head(request.into(), reason)
}

fn chunks(body: &str, reason: RejectReason) -> Attack {
    Attack::Chunks(body.to_owned(), reason)
}
