//! Payloads that are cheap to send and expensive to buffer.

use nova_testkit::hpack_encode;
use nova_testkit::http::h2::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, WINDOW_UPDATE, encode_frame,
};

/// Returns an HTTP/1.1 request with a header value of `padding` bytes.
pub(super) fn http1(method: &str, path: &str, padding: usize, extra_headers: &str) -> Vec<u8> {
    format!("{method} {path} HTTP/1.1\r\nHost: a\r\n{extra_headers}X: {}\r\n\r\n", "y".repeat(padding)).into_bytes()
}

/// Returns an HTTP/2 client preface that opens the flow-control windows to the maximum.
pub(super) fn h2_preamble() -> Vec<u8> {
    let settings = encode_frame(SETTINGS, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]);
    [PREFACE, &settings, &encode_frame(WINDOW_UPDATE, 0, 0, &0x7fff_0000_u32.to_be_bytes())].concat()
}

/// Opens 100 streams. See [`many_streams`].
pub(super) fn streams(method: &str, path: &str, field_count: usize, body_len: usize) -> Vec<u8> {
    many_streams(100, method, path, field_count, body_len)
}

/// Opens `count` streams, each with `field_count` 4,000-byte fields and the first `body_len`
/// bytes of a body.
///
/// The field is sent once and then referenced by a one-byte HPACK index. An absolute `path` produces a proxy request.
pub(super) fn many_streams(count: u32, method: &str, path: &str, field_count: usize, body_len: usize) -> Vec<u8> {
    let (scheme, authority, path) = match path.strip_prefix("http://").and_then(|rest| rest.split_once('/')) {
        Some((authority, path)) => ("http", authority, format!("/{path}")),
        None => ("https", "service-a.t.nova", path.to_owned()),
    };

    let head = [
        (":method", method),
        (":scheme", scheme),
        (":authority", authority),
        (":path", path.as_str()),
        ("content-type", if path.starts_with("/orders") { "application/grpc" } else { "text/plain" }),
        ("te", "trailers"),
    ];

    // HPACK literal with incremental indexing: name `x` and a 4,000-byte value. It gets table index 62.
    let indexed_field = [&[0x40, 1, b'x', 0x7f, 0xa1, 0x1e][..], &[b'y'; 4000]].concat();
    let mut bytes = h2_preamble();
    for stream in (1..2 * count).step_by(2) {
        let large_fields = match (field_count, stream) {
            (0, _) => Vec::new(),
            (_, 1) => [indexed_field.clone(), vec![0xbe; field_count - 1]].concat(),
            _ => vec![0xbe; field_count],
        };

        let flags = END_HEADERS | if body_len == 0 { END_STREAM } else { 0 };
        bytes.extend(encode_frame(HEADERS, flags, stream, &[hpack_encode(&head), large_fields].concat()));

        if body_len > 0 {
            bytes.extend(encode_frame(DATA, 0, stream, &vec![b'x'; body_len]));
        }
    }

    bytes
}

/// Returns a header block whose CONTINUATION frames never set END_HEADERS.
pub(super) fn unterminated_headers() -> Vec<u8> {
    let head = [(":method", "GET"), (":scheme", "https"), (":authority", "a"), (":path", "/silent")];
    let continuation = encode_frame(CONTINUATION, 0, 1, &hpack_encode(&[("x", &"y".repeat(15_000))]));
    [h2_preamble(), encode_frame(HEADERS, END_STREAM, 1, &hpack_encode(&head)), continuation.repeat(3)].concat()
}

/// Request bodies in DATA frames of one byte each.
pub(super) fn tiny_frames() -> Vec<u8> {
    let frames: Vec<_> = (1..200).step_by(2).flat_map(|stream| encode_frame(DATA, 0, stream, b"x")).collect();
    [streams("POST", "/silent", 0, 1), frames.repeat(10_000)].concat()
}

/// Opens all the streams that a connection may have, and sends more on them than the memory budget holds.
pub(super) fn full_windows(path: &str) -> Vec<u8> {
    let frames = (1..2 * 4096).step_by(2).flat_map(|stream| encode_frame(DATA, 0, stream, &[b'x'; 16_000]));
    [many_streams(4096, "POST", path, 0, 1), Vec::from_iter(frames).repeat(4)].concat()
}

/// Opens streams that wait for a body, with cookies that are small until they are joined, and then ends them together.
pub(super) fn late_cookies() -> Vec<u8> {
    const STREAMS: u32 = 1500;
    let head = hpack_encode(&[(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/silent")]);

    // HPACK literal with incremental indexing: `cookie` and a 4,000-byte value. It gets table index 62.
    let cookie = [&[0x60, 0x7f, 0xa1, 0x1e][..], &[b'y'; 4000]].concat();
    let mut bytes = [h2_preamble(), encode_frame(HEADERS, END_HEADERS, 1, &[head.clone(), cookie].concat())].concat();

    let block = [head, vec![0xbe; 15]].concat();
    let streams = || (3..2 * STREAMS).step_by(2);
    bytes.extend(streams().flat_map(|stream| encode_frame(HEADERS, END_HEADERS, stream, &block)));
    bytes.extend(streams().flat_map(|stream| encode_frame(DATA, END_STREAM, stream, b"")));
    bytes
}
