//! The size line of a chunk, and the end of its data.

use super::Refusal;
use super::line::{bad_byte, check_text};

/// Most digits: 16 hold every size that is accepted.
const DIGITS_MAX: usize = 16;
/// Most digits in the size line of an app, and most bytes between them and the line's end.
const MORE_MAX: usize = 1024;

/// The size line of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) size: u64,
    /// Bytes of the line.
    pub(super) length: usize,
    /// Nothing but the size is in it.
    pub(super) is_plain: bool,
}

/// Reads `size CRLF`, or `None` while the line is not whole. Clients need no extensions, and parsers disagree about where these
/// end. An app may pad the size with zeros and spaces and write an extension behind it; none of that is passed on.
pub(super) fn chunk_size(input: &[u8], is_answer: bool) -> Result<Option<Size>, Refusal> {
    let (size, digits) = hex(input, if is_answer { MORE_MAX } else { DIGITS_MAX })?;
    let more = if is_answer && digits > 0 { extension(&input[digits..])? } else { 0 };
    match (digits, &input[digits + more..]) {
        (_, []) | (1.., [b'\r']) => Ok(None),
        (1.., [b'\r', b'\n', ..]) => {
            Ok(Some(Size { size, length: digits + more + 2, is_plain: more == 0 && digits <= DIGITS_MAX }))
        }
        (_, [b'\n', ..]) => Err(Refusal::BareLf),
        (_, [other, ..]) => Err(bad_byte(*other).filter(|_| *other != b'\r').unwrap_or(Refusal::BadChunk)),
    }
}

/// How much stands between a size and the end of its line: spaces, an extension, or nothing.
fn extension(input: &[u8]) -> Result<usize, Refusal> {
    let end = input.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(input.len());
    check_text(&input[..end], false)?;
    let is_one = matches!(input[..end].trim_ascii_start(), [] | [b';', ..]);
    if is_one && end <= MORE_MAX { Ok(end) } else { Err(Refusal::BadChunk) }
}

/// The number at the begin, and its digits.
fn hex(input: &[u8], most: usize) -> Result<(u64, usize), Refusal> {
    let mut size: u64 = 0;
    let mut digits = 0;
    for &byte in input {
        let Some(digit) = char::from(byte).to_digit(16) else { break };
        if digits == most || size > (u64::MAX >> 5) {
            return Err(Refusal::BadChunk);
        }
        size = size << 4 | u64::from(digit);
        digits += 1;
    }
    Ok((size, digits))
}

/// The CRLF after a chunk's data: 0 when it is not whole yet.
pub(super) fn chunk_end(input: &[u8]) -> Result<usize, Refusal> {
    match input {
        [b'\r', b'\n', ..] => Ok(2),
        [] | [b'\r'] => Ok(0),
        _ => Err(Refusal::BadChunk),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Size and length of the line of a client.
    fn client(input: &str) -> Result<Option<(u64, usize)>, Refusal> {
        chunk_size(input.as_bytes(), false).map(|line| line.map(|line| (line.size, line.length)))
    }

    #[test]
    fn only_hex_digits_and_crlf_are_a_size_line() {
        for bad in ["\r\n", "g\r\n", "5 \r\n", " 5\r\n", "5;a=b\r\n", "+5\r\n", "-5\r\n", "0x5\r\n", "5\r5"] {
            assert_eq!(client(bad), Err(Refusal::BadChunk), "{bad:?}");
        }
        assert_eq!(client("5\n"), Err(Refusal::BareLf));
        assert_eq!(client("\n"), Err(Refusal::BareLf));
        assert_eq!(client("5\0"), Err(Refusal::ControlByte));
        for long in ["ffffffffffffffff\r\n", "8000000000000000\r\n", "00000000000000005\r\n"] {
            assert_eq!(client(long), Err(Refusal::BadChunk), "{long:?}");
        }
    }

    #[test]
    fn sizes_are_read_when_the_line_is_whole() {
        assert_eq!(client("1aF\r\nx"), Ok(Some((0x1af, 5))));
        assert_eq!(client("0000000000000005\r\n"), Ok(Some((5, 18))));
        for part in ["", "1", "1a", "1a\r"] {
            assert_eq!(client(part), Ok(None));
        }
    }

    #[test]
    fn an_app_may_pad_its_sizes_and_extend_their_lines() {
        for line in ["5 \r\n", "5\t \r\n", "5;a=b\r\n", "5 ; a\r\n", "5;\r\n", "00000000000000000005\r\n"] {
            let whole = Size { size: 5, length: line.len(), is_plain: false };
            assert_eq!(chunk_size(line.as_bytes(), true), Ok(Some(whole)), "{line:?}");
            for end in 0..line.len() {
                assert_eq!(chunk_size(&line.as_bytes()[..end], true), Ok(None), "{line:?} to {end}");
            }
        }
        let plain = Size { size: 5, length: 3, is_plain: true };
        assert_eq!(chunk_size(b"5\r\nhello", true), Ok(Some(plain)));
        let long = format!("5;{}", "x".repeat(2000));
        for bad in ["", " 5", ";a", "5 a", "5,a", "5\rx", "ffffffffffffffff", &long] {
            let line = format!("{bad}\r\n");
            assert_eq!(chunk_size(line.as_bytes(), true), Err(Refusal::BadChunk), "{bad:?}");
        }
        assert_eq!(chunk_size(b"5;a\n", true), Err(Refusal::BareLf));
        assert_eq!(chunk_size(b"5;\x01\r\n", true), Err(Refusal::ControlByte));
    }
}
