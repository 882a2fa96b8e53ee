//! Chunk-size lines and chunk terminators (RFC 9112, section 7.1).

use crate::RejectReason;
use crate::line::{check_text, classify_bad_byte};

/// Maximum hex digits in a request's chunk size. 16 is enough for any accepted size.
const MAX_DIGITS: usize = 16;
/// Limit for a response's chunk-size line, applied separately to the digits and to the bytes after them.
const MAX_PADDING: usize = 1024;

/// A parsed chunk-size line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkSizeLine {
    pub(crate) size: u64,
    /// Length of the line in bytes, including CRLF.
    pub(crate) length: usize,
    /// Whether the line has no padding or extension.
    pub(crate) is_plain: bool,
}

/// Parses `size CRLF`, returning `None` if the line is incomplete.
///
/// Requests may not have chunk extensions: clients do not need them, and parsers disagree on where they end. Responses
/// may have leading zeros, trailing whitespace and an extension, none of which is forwarded.
pub(crate) fn parse_chunk_size(input: &[u8], is_response: bool) -> Result<Option<ChunkSizeLine>, RejectReason> {
    let (size, digits) = parse_hex(input, if is_response { MAX_PADDING } else { MAX_DIGITS })?;
    let extra = if is_response && digits > 0 { extension_len(&input[digits..])? } else { 0 };
    match (digits, &input[digits + extra..]) {
        (_, []) | (1.., [b'\r']) => Ok(None),
        (1.., [b'\r', b'\n', ..]) => {
            Ok(Some(ChunkSizeLine { size, length: digits + extra + 2, is_plain: extra == 0 && digits <= MAX_DIGITS }))
        }
        (_, [b'\n', ..]) => Err(RejectReason::BareLf),
        (_, [b'\r', ..]) => Err(RejectReason::BadChunk),
        (_, [other, ..]) => Err(classify_bad_byte(*other).unwrap_or(RejectReason::BadChunk)),
    }
}

/// Validates the optional whitespace and extension after a chunk size and returns their length.
///
/// The first invalid byte determines the error, so that it does not depend on how much of the line has arrived.
fn extension_len(input: &[u8]) -> Result<usize, RejectReason> {
    let end = input.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(input.len());
    let text = &input[..end.min(MAX_PADDING)];

    let first = text.iter().find(|byte| !matches!(byte, b' ' | b'\t'));
    if let Some(&other) = first.filter(|byte| **byte != b';') {
        return Err(classify_bad_byte(other).unwrap_or(RejectReason::BadChunk));
    }

    check_text(text, false)?;
    if end <= MAX_PADDING { Ok(end) } else { Err(RejectReason::BadChunk) }
}

/// Parses a leading hex number and returns its value and digit count.
fn parse_hex(input: &[u8], max_digits: usize) -> Result<(u64, usize), RejectReason> {
    let mut size: u64 = 0;
    let mut digits = 0;
    for &byte in input {
        let Some(digit) = char::from(byte).to_digit(16) else { break };
        if digits == max_digits || size > (u64::MAX >> 5) {
            return Err(RejectReason::BadChunk);
        }
        size = size << 4 | u64::from(digit);
        digits += 1;
    }

    Ok((size, digits))
}

/// Matches the CRLF after chunk data and returns its length, or 0 if it is incomplete.
pub(crate) fn parse_chunk_end(input: &[u8]) -> Result<usize, RejectReason> {
    match input {
        [b'\r', b'\n', ..] => Ok(2),
        [] | [b'\r'] => Ok(0),
        _ => Err(RejectReason::BadChunk),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a request's chunk-size line into (size, line length).
    fn parse_request_line(input: &str) -> Result<Option<(u64, usize)>, RejectReason> {
        parse_chunk_size(input.as_bytes(), false).map(|line| line.map(|line| (line.size, line.length)))
    }

    #[test]
    fn rejects_malformed_size_lines() {
        for bad in ["\r\n", "g\r\n", "5 \r\n", " 5\r\n", "5;a=b\r\n", "+5\r\n", "-5\r\n", "0x5\r\n", "5\r5"] {
            assert_eq!(parse_request_line(bad), Err(RejectReason::BadChunk), "{bad:?}");
        }

        assert_eq!(parse_request_line("5\n"), Err(RejectReason::BareLf));
        assert_eq!(parse_request_line("\n"), Err(RejectReason::BareLf));
        assert_eq!(parse_request_line("5\0"), Err(RejectReason::ControlByte));

        for long in ["ffffffffffffffff\r\n", "8000000000000000\r\n", "00000000000000005\r\n"] {
            assert_eq!(parse_request_line(long), Err(RejectReason::BadChunk), "{long:?}");
        }
    }

    #[test]
    fn waits_for_complete_size_line() {
        assert_eq!(parse_request_line("1aF\r\nx"), Ok(Some((0x1af, 5))));
        assert_eq!(parse_request_line("0000000000000005\r\n"), Ok(Some((5, 18))));
        for part in ["", "1", "1a", "1a\r"] {
            assert_eq!(parse_request_line(part), Ok(None));
        }
    }

    #[test]
    fn allows_extensions_in_responses() {
        for line in ["5 \r\n", "5\t \r\n", "5;a=b\r\n", "5 ; a\r\n", "5;\r\n", "00000000000000000005\r\n"] {
            let expected = ChunkSizeLine { size: 5, length: line.len(), is_plain: false };
            assert_eq!(parse_chunk_size(line.as_bytes(), true), Ok(Some(expected)), "{line:?}");
            for end in 0..line.len() {
                assert_eq!(parse_chunk_size(&line.as_bytes()[..end], true), Ok(None), "{line:?} to {end}");
            }
        }

        let plain = ChunkSizeLine { size: 5, length: 3, is_plain: true };
        assert_eq!(parse_chunk_size(b"5\r\nhello", true), Ok(Some(plain)));

        let long = format!("5;{}", "x".repeat(2000));
        for bad in ["", " 5", ";a", "5 a", "5,a", "5\rx", "ffffffffffffffff", &long] {
            let line = format!("{bad}\r\n");
            assert_eq!(parse_chunk_size(line.as_bytes(), true), Err(RejectReason::BadChunk), "{bad:?}");
        }

        assert_eq!(parse_chunk_size(b"5;a\n", true), Err(RejectReason::BareLf));
        assert_eq!(parse_chunk_size(b"5;\x01\r\n", true), Err(RejectReason::ControlByte));
    }

    #[test]
    fn reports_first_error_in_extension() {
        let long = format!("5;{}\0", "x".repeat(MAX_PADDING));
        for line in ["5 a\0", &long] {
            assert_eq!(parse_chunk_size(line.as_bytes(), true), Err(RejectReason::BadChunk), "{line:?}");
        }

        assert_eq!(parse_chunk_size(b"5 \0a", true), Err(RejectReason::ControlByte));
    }
}
