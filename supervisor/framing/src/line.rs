//! Byte-level parsing of the lines and fields in heads and trailers.

use memchr::memchr;

use crate::RejectReason;

/// A line without its CRLF, and the offset of the next line.
pub(crate) struct Line<'a> {
    pub(crate) text: &'a [u8],
    pub(crate) end: usize,
}

/// Returns the line that starts at `from`, if it is complete.
///
/// `scanned` records the search position, so that a head arriving byte by byte is scanned only once.
pub(crate) fn next_line<'a>(
    input: &'a [u8],
    from: usize,
    scanned: &mut usize,
    limit: usize,
) -> Result<Option<Line<'a>>, RejectReason> {
    let start = from.max(*scanned);
    let Some(offset) = memchr(b'\n', &input[start..]) else {
        *scanned = input.len();
        return Ok(None);
    };

    let end = start + offset + 1;
    if end > limit {
        return Err(RejectReason::HeadTooLarge);
    }

    *scanned = end;
    let Some(text) = input[from..end - 1].strip_suffix(b"\r") else { return Err(RejectReason::BareLf) };
    Ok(Some(Line { text, end }))
}

/// A validated header or trailer field. The value is untrimmed.
pub(crate) struct Field<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl<'a> Field<'a> {
    /// Splits and validates a field line. Non-ASCII values are allowed, except in request headers that the supervisor
    /// interprets.
    pub(crate) fn parse(line: &'a [u8], is_request: bool) -> Result<Self, RejectReason> {
        let Some(length) = line.iter().position(|&byte| !is_token(byte)) else {
            return Err(RejectReason::BadHeaderName);
        };

        match line[length] {
            b':' if length > 0 => {}
            b' ' | b'\t' if length == 0 => return Err(RejectReason::ObsFold),
            b' ' | b'\t' if line[length..].iter().find(|&&byte| byte != b' ' && byte != b'\t') == Some(&b':') => {
                return Err(RejectReason::SpaceBeforeColon);
            }
            other => return Err(classify_bad_byte(other).unwrap_or(RejectReason::BadHeaderName)),
        }

        let name = &line[..length];
        let value = &line[length + 1..];
        check_text(value, false)?;

        let field = Self { name, value };
        if is_request && !value.is_ascii() && field.is_interpreted() {
            return Err(RejectReason::NonAscii);
        }

        Ok(field)
    }

    /// Returns whether the supervisor interprets this header, for framing or to decide how to handle and forward the
    /// message.
    pub(crate) fn is_interpreted(&self) -> bool {
        const INTERPRETED: [&[u8]; 8] =
            [b"connection", b"content-length", b"expect", b"host", b"te", b"trailer", b"transfer-encoding", b"upgrade"];
        INTERPRETED.iter().any(|name| self.name_matches(name))
    }

    /// Returns the value without surrounding whitespace.
    pub(crate) fn trimmed(&self) -> &'a [u8] {
        self.value.trim_ascii()
    }

    /// Compares the name with the lower-case `name`, ignoring case and treating `_` as `-`.
    pub(crate) fn name_matches(&self, name: &[u8]) -> bool {
        self.name.len() == name.len()
            && self.name.iter().zip(name).all(|(&actual, &expected)| {
                actual.to_ascii_lowercase() == expected || (actual == b'_' && expected == b'-')
            })
    }

    /// Returns whether the field is allowed as a trailer. Framing, routing, control and identity fields are not.
    pub(crate) fn is_allowed_trailer(&self) -> bool {
        const FORBIDDEN: [&[u8]; 21] = [
            b"authorization",
            b"cache-control",
            b"connection",
            b"content-encoding",
            b"content-length",
            b"content-range",
            b"content-type",
            b"cookie",
            b"expect",
            b"forwarded",
            b"host",
            b"keep-alive",
            b"proxy-authorization",
            b"proxy-connection",
            b"set-cookie",
            b"te",
            b"trailer",
            b"transfer-encoding",
            b"upgrade",
            b"x-http-method-override",
            b"x-forwarded-client-cert",
        ];
        !FORBIDDEN.iter().any(|name| self.name_matches(name))
    }
}

/// Checks that `text`, such as a field value or reason phrase, contains only visible bytes, spaces and tabs.
pub(crate) fn check_text(text: &[u8], ascii_only: bool) -> Result<(), RejectReason> {
    // Without an early exit, this loop vectorizes. The offending byte is located only on failure.
    let valid = text.iter().fold(true, |valid, &byte| valid & (byte >= b' ' && byte != 0x7f && byte < 0x80));
    if valid {
        return Ok(());
    }

    for &byte in text {
        match byte {
            b'\t' => {}
            0x80.. if !ascii_only => {}
            byte => classify_bad_byte(byte).map_or(Ok(()), Err)?,
        }
    }

    Ok(())
}

/// Classifies a byte that is not printable ASCII.
pub(crate) fn classify_bad_byte(byte: u8) -> Option<RejectReason> {
    match byte {
        b'\r' => Some(RejectReason::BareCr),
        0..b' ' | 0x7f => Some(RejectReason::ControlByte),
        0x80.. => Some(RejectReason::NonAscii),
        _ => None,
    }
}

/// Returns whether `byte` is a token character (RFC 9110, section 5.6.2).
pub(crate) fn is_token(byte: u8) -> bool {
    const TABLE: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte = 0;
        while byte < 128 {
            table[byte] = matches!(byte as u8, b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'!' | b'#'..=b'\'' | b'*'
                | b'+' | b'-' | b'.' | b'^'..=b'`' | b'|' | b'~');
            byte += 1;
        }

        table
    };
    TABLE[usize::from(byte)]
}

/// Splits a start line at its first two spaces.
pub(crate) fn split_start_line(line: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let first = memchr(b' ', line)?;
    let second = first + 1 + memchr(b' ', &line[first + 1..])?;
    Some((&line[..first], &line[first + 1..second], &line[second + 1..]))
}
