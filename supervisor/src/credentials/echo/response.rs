//! Scans a response body for a secret, as it is and in its content coding.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};

use super::compressed::{Coding, CompressedScanner};
use super::{EchoScanner, ScanError, Secret};
use crate::protocol::message::Headers;

/// Values of `Content-Encoding` that hide nothing. Object stores return whichever one an object was stored with.
const TRANSPARENT_CODINGS: [&[u8]; 7] = [b"", b"identity", b"aws-chunked", b"none", b"binary", b"utf-8", b"utf8"];

/// Scans one response body.
pub(crate) struct ResponseScanner {
    plain: EchoScanner,
    compressed: Option<Box<CompressedScanner>>,
    /// The chunk to scan, unless `compressed` has it, and whether it is the last.
    pending: Option<(Bytes, bool)>,
}

impl ResponseScanner {
    /// Creates the scanner for the body of a response with this head.
    ///
    /// # Errors
    /// Fails if the body has a coding other than one of gzip and deflate.
    pub(crate) fn new(secret: Arc<Secret>, status: StatusCode, headers: &impl Headers) -> Result<Box<Self>, ScanError> {
        // A part of a compressed object cannot be decoded.
        let coding = if status == StatusCode::PARTIAL_CONTENT { None } else { content_coding(headers)? };

        let compressed =
            coding.map(|coding| Box::new(CompressedScanner::new(coding, EchoScanner::new(Arc::clone(&secret)))));
        Ok(Box::new(Self { plain: EchoScanner::new(secret), compressed, pending: None }))
    }

    pub(crate) fn appears_in_headers(&self, trailers: &HeaderMap) -> bool {
        self.plain.appears_in_headers(trailers)
    }

    /// Returns whether some of the body has been pushed and not returned.
    pub(crate) fn is_withholding(&self) -> bool {
        let is_held = self.compressed.as_ref().is_some_and(|compressed| compressed.is_withholding());
        is_held || self.pending.is_some() || self.plain.is_withholding()
    }

    /// Takes the next chunk, which may be empty. Nothing is withheld after one with `is_last`.
    pub(crate) fn push(&mut self, mut chunk: Bytes, is_last: bool) {
        if let Some(compressed) = &mut self.compressed {
            compressed.push(std::mem::take(&mut chunk));
        }
        self.pending = Some((chunk, is_last));
    }

    /// Scans the last chunk, and returns the bytes that are safe to forward.
    pub(crate) fn poll_scan(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, ScanError>> {
        let Some((chunk, is_last)) = &mut self.pending else { return Poll::Ready(Ok(Bytes::new())) };
        if let Some(compressed) = &mut self.compressed {
            *chunk = ready!(compressed.poll_scan(cx, *is_last))?;
        }

        // A gzip header is not compressed, and neither is a body that only claims to be.
        let scanned = self.plain.scan(chunk, *is_last);
        self.pending = None;
        Poll::Ready(Ok(scanned?))
    }
}

fn content_coding(headers: &impl Headers) -> Result<Option<Coding>, ScanError> {
    let names = headers.values_of(header::CONTENT_ENCODING).flat_map(|value| value.split(|byte| *byte == b','));
    let mut coding = None;

    for name in names.map(<[u8]>::trim_ascii) {
        let is = |other: &[u8]| name.eq_ignore_ascii_case(other);
        coding = match coding {
            _ if TRANSPARENT_CODINGS.into_iter().any(is) => coding,
            None if is(b"gzip") || is(b"x-gzip") => Some(Coding::Gzip),
            None if is(b"deflate") => Some(Coding::Deflate),
            _ => return Err(ScanError::Undecodable),
        };
    }

    Ok(coding)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::task::Waker;

    use flate2::Compression;
    use flate2::bufread::{DeflateEncoder, GzEncoder, ZlibEncoder};

    use super::*;
    use crate::credentials::EchoError;

    const SECRET: &[u8] = b"sk_live_51Habcdefghijklmnop";
    const ECHOED: ScanError = ScanError::Echoed(EchoError);

    fn scanner(status: StatusCode, coding: &'static str) -> Result<Box<ResponseScanner>, ScanError> {
        let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, coding.parse().unwrap())]);
        ResponseScanner::new(Arc::new(Secret::new(SECRET).unwrap()), status, &headers)
    }

    fn read_all(mut reader: impl Read) -> Vec<u8> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).unwrap();
        bytes
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        read_all(GzEncoder::new(text, Compression::default()))
    }

    fn zlib(text: &[u8]) -> Vec<u8> {
        read_all(ZlibEncoder::new(text, Compression::default()))
    }

    fn encodings(text: &[u8]) -> [(&'static str, Vec<u8>); 8] {
        let (first, second) = text.split_at(text.len() - 20);
        [
            ("gzip", gzip(text)),
            ("X-Gzip, aws-chunked", [gzip(first), vec![0; 3], gzip(second), b"garbage".to_vec()].concat()),
            ("gzip", zlib(text)),
            ("deflate", gzip(text)),
            ("deflate", zlib(text)),
            ("deflate", [zlib(first), zlib(second)].concat()),
            ("deflate", read_all(DeflateEncoder::new(text, Compression::default()))),
            ("gzip", text.to_vec()),
        ]
    }

    /// Returns the forwarded bytes, the result and the number of yields.
    fn scan(coding: &'static str, body: &[u8], chunk_len: usize) -> (Vec<u8>, Result<(), ScanError>, usize) {
        let mut scanner = scanner(StatusCode::OK, coding).unwrap();
        let mut forwarded = Vec::new();
        let mut yields = 0;

        for chunk in body.chunks(chunk_len).chain([&[][..]]) {
            scanner.push(Bytes::copy_from_slice(chunk), chunk.is_empty());
            while scanner.pending.is_some() {
                match scanner.poll_scan(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(Ok(bytes)) => forwarded.extend(bytes),
                    Poll::Ready(Err(error)) => return (forwarded, Err(error), yields),
                    Poll::Pending => yields += 1,
                }
            }
        }

        assert!(!scanner.is_withholding());
        (forwarded, Ok(()), yields)
    }

    #[test]
    fn finds_compressed_secret() {
        for (coding, body) in encodings(&[b"invalid key: ", SECRET].concat()) {
            for chunk_len in 1..=body.len() {
                assert_eq!(scan(coding, &body, chunk_len).1, Err(ECHOED), "{coding} in {chunk_len}s");
            }
        }
    }

    #[test]
    fn withholds_compressed_prefix() {
        let body = gzip(&[b"invalid key: ", SECRET].concat());
        for chunk_len in 1..=body.len() {
            let mut decoder = flate2::write::GzDecoder::new(Vec::new());
            decoder.write_all(&scan("gzip", &body, chunk_len).0).and_then(|()| decoder.flush()).unwrap();
            assert!(b"invalid key: sk_l".starts_with(decoder.get_ref()), "{}", decoder.get_ref().escape_ascii());
        }
    }

    #[test]
    fn passes_other_bodies_unchanged() {
        for (coding, body) in encodings(b"the keys sk_live_51Habc and sk_live_51Habcdefghijklmno") {
            for chunk_len in 1..=body.len() {
                let (forwarded, result, _) = scan(coding, &body, chunk_len);
                assert_eq!((forwarded, result), (body.clone(), Ok(())), "{coding} in {chunk_len}s");
            }
        }
    }

    #[test]
    fn yields_while_scanning_large_output() {
        let zeros = vec![0; 16 << 20];
        let body = gzip(&zeros);
        let (forwarded, result, yields) = scan("gzip", &body, body.len());
        assert!(forwarded == body && result.is_ok() && yields > 0, "{result:?} after {yields} yields");

        assert_eq!(scan("gzip", &gzip(&[&zeros, SECRET].concat()), 4096).1, Err(ECHOED));
    }

    #[test]
    fn refuses_what_it_cannot_decode() {
        for coding in ["br", "zstd", "gzip, gzip", "identity, compress"] {
            assert_eq!(scanner(StatusCode::OK, coding).err(), Some(ScanError::Undecodable), "{coding}");
            assert!(scanner(StatusCode::PARTIAL_CONTENT, coding).is_ok());
        }

        let corrupt = [&gzip(b"")[..10], &[0xff; 8]].concat();
        assert_eq!(scan("gzip", &corrupt, 4).1, Err(ScanError::Undecodable));
    }

    #[test]
    fn bounds_bytes_held_behind_partial_match() {
        const EMPTY_BLOCK: &[u8] = b"\0\0\0\xff\xff";
        let body = [b"\0\x08\0\xf7\xff", &SECRET[..8], &EMPTY_BLOCK.repeat(300_000)].concat();
        assert_eq!(scan("deflate", &body, 16_384).1, Err(ScanError::Undecodable));
    }
}
