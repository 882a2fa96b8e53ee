//! Tells whether a server that has not read a request body could take it for the next request.
//!
//! Such a server parses the body from its first byte, and closes the connection unless it finds a request line. Lenient
//! parsers skip blank lines, accept any white space and any method, and need no version after a standard method.

use memchr::memchr;

const STANDARD_METHODS: [&[u8]; 9] =
    [b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"CONNECT", b"OPTIONS", b"TRACE", b"PATCH"];
const VERSION_PREFIX: [u8; 5] = *b"HTTP/";
/// The longest request line that common servers accept, which is the limit of Python's `http.server`.
const MAX_LINE_LEN: usize = 64 * 1024;

/// The first line of a body that is not blank, as far as it has been seen.
#[derive(Default)]
pub(crate) struct FirstLine {
    len: usize,
    /// Enough for a standard method and the byte after it.
    start: [u8; 8],
    /// The last bytes before any version number and white space.
    end: [u8; VERSION_PREFIX.len()],
}

/// The result of [`FirstLine::push`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LineKind {
    /// It may be a request line. The bytes before the last chunk are not one yet.
    Request,
    Other,
    /// More of the body is needed.
    Unknown,
}

impl FirstLine {
    /// Reads the next chunk of the body. Call this only until the kind is known.
    pub(crate) fn push(&mut self, chunk: &[u8]) -> LineKind {
        let blank_len = if self.len == 0 { chunk.iter().take_while(|byte| is_space(**byte)).count() } else { 0 };
        let chunk = &chunk[blank_len..];
        let chunk = &chunk[..chunk.len().min(MAX_LINE_LEN - self.len)];

        let line_end = memchr(b'\n', chunk);
        self.extend(&chunk[..line_end.unwrap_or(chunk.len())]);

        if self.starts_with_method() || (line_end.is_some() && self.end.eq_ignore_ascii_case(&VERSION_PREFIX)) {
            LineKind::Request
        } else if line_end.is_some() || self.len == MAX_LINE_LEN {
            LineKind::Other
        } else {
            LineKind::Unknown
        }
    }

    fn extend(&mut self, part: &[u8]) {
        for (slot, byte) in self.start.iter_mut().skip(self.len).zip(part) {
            *slot = *byte;
        }
        self.len += part.len();

        let is_version_or_space = |byte: &&u8| byte.is_ascii_digit() || **byte == b'.' || is_space(**byte);
        let text = &part[..part.len() - part.iter().rev().take_while(is_version_or_space).count()];
        for byte in &text[text.len().saturating_sub(self.end.len())..] {
            self.end.rotate_left(1);
            self.end[VERSION_PREFIX.len() - 1] = *byte;
        }
    }

    fn starts_with_method(&self) -> bool {
        let Some(word_len) = self.start.iter().position(|byte| is_space(*byte)) else { return false };
        STANDARD_METHODS.iter().any(|method| method.eq_ignore_ascii_case(&self.start[..word_len]))
    }
}

/// Returns whether some parser splits words at `byte`. Python does at all white space of Latin-1.
fn is_space(byte: u8) -> bool {
    matches!(byte, b'\t'..=b'\r' | 0x1c..=b' ' | 0x85 | 0xa0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> LineKind {
        let mut line = FirstLine::default();
        let mut kinds = chunks.into_iter().map(|chunk| line.push(chunk));
        kinds.find(|kind| *kind != LineKind::Unknown).unwrap_or(LineKind::Unknown)
    }

    #[track_caller]
    fn assert_kind(body: &[u8], expected: LineKind) {
        for chunk_len in 1..=body.len() {
            assert_eq!(classify(body.chunks(chunk_len)), expected, "{} in {chunk_len}s", body.escape_ascii());
        }
    }

    #[test]
    fn finds_lenient_request_lines() {
        for body in [
            &b"GET /admin HTTP/1.1\r\n\r\n"[..],
            b"GET admin",
            b"delete /x\n",
            b"OPTIONS * HTTP/1.1\r\n",
            b"\r\n\r\n \x0b\x85POST\xa0/x\x1cHTTP/1.1\n",
            b"PURGE /x HTTP/1.1\r\n",
            b"{\"any\":\"method\"} /x http/01.10 \t\r\nmore",
        ] {
            assert_kind(body, LineKind::Request);
        }
    }

    #[test]
    fn passes_ordinary_bodies() {
        for body in [
            &b"{\n  \"a\": 1\n}"[..],
            b"{\"request\":\"GET / HTTP/1.1\"}\nGET / HTTP/1.1\r\n",
            b"--boundary\r\nContent-Type: application/http\r\n\r\nGET / HTTP/1.1\r\n",
            b"\n\x05hello\n\x05world",
            b"#! /bin/sh\n",
            b"GETTING started\n",
        ] {
            assert_kind(body, LineKind::Other);
        }

        for body in [&b"a=1&b=2"[..], b"{\"a\": \"GET /\"}", b"hello world", b"\0\0\0\0"] {
            assert_kind(body, LineKind::Unknown);
        }
    }

    #[test]
    fn limits_line_but_not_blank_lines() {
        let [long, blank] = [b'x', b'\n'].map(|byte| vec![byte; MAX_LINE_LEN]);
        let version = b" / HTTP/1.1\n";

        assert_eq!(classify([&long[version.len()..], version]), LineKind::Request);
        assert_eq!(classify([&long[..]]), LineKind::Other);
        assert_eq!(classify([&blank[..], &blank, b"GET /"]), LineKind::Request);
    }
}
