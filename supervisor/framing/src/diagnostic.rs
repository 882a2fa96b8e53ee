//! Explains to the sender why a message was rejected, naming the field, character and position but never a field value.
//!
//! Diagnostics are derived from the rejected bytes after the fact, so valid messages pay nothing for them.

use std::fmt::{self, Write as _};

use http::{HeaderMap, request};

use crate::fields::check_field;
use crate::head::{HeadLine, HeadParser};
use crate::line::{Field, classify_bad_byte, is_token, next_line};
use crate::{MessageLimits, RejectReason};

/// Maximum length of a header name echoed in a diagnostic.
const MAX_NAME_LEN: usize = 64;

/// A rejection reason with a human-readable explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectionDiagnostic {
    pub reason: RejectReason,
    pub text: String,
}

impl RejectionDiagnostic {
    /// Diagnoses a rejected HTTP/1 request. `bytes` start at its head, or within its body if `is_body` is set.
    pub(crate) fn for_request(reason: RejectReason, bytes: &[u8], is_body: bool, limits: &MessageLimits) -> Self {
        let location = if is_body { locate_in_trailers(bytes) } else { locate_in_head(bytes, limits) };
        let longest = if reason == RejectReason::HeadTooLarge { longest_line(bytes) } else { None };
        Self { reason, text: describe(reason, &location, longest.as_ref(), limits) }
    }

    /// Diagnoses rejected request trailers that arrived as parsed fields.
    pub fn for_trailers(reason: RejectReason) -> Self {
        Self { reason, text: describe(reason, &Location::Body, None, &MessageLimits::default()) }
    }

    /// Diagnoses a rejected request head that arrived as parsed fields.
    pub fn for_fields(reason: RejectReason, head: &request::Parts, limits: &MessageLimits) -> Self {
        Self { reason, text: describe(reason, &locate_in_fields(reason, &head.headers), None, limits) }
    }
}

/// The part of a message that caused a rejection.
enum Location<'a> {
    Unknown,
    /// The framing between body chunks.
    Body,
    RequestLine(&'a [u8]),
    Field {
        name: &'a [u8],
        value: &'a [u8],
    },
    /// A line that is not a valid field, with its 1-based number.
    Line(usize, &'a [u8]),
}

impl<'a> Location<'a> {
    fn from_line(number: usize, line: &'a [u8]) -> Self {
        let end = line.iter().position(|&byte| !is_token(byte)).unwrap_or(0);
        let colon = line[end..].iter().position(|&byte| byte != b' ' && byte != b'\t').map(|skipped| end + skipped);
        match colon.filter(|&index| end > 0 && line[index] == b':') {
            _ if number == 1 => Self::RequestLine(line),
            Some(colon) => Self::Field { name: &line[..end], value: line[colon + 1..].trim_ascii_start() },
            None => Self::Line(number, line),
        }
    }

    /// Returns the 1-based position and value of the first offending byte.
    fn offending_byte(&self, reason: RejectReason) -> Option<(usize, u8)> {
        let text = match self {
            Self::Unknown | Self::Body => return None,
            Self::RequestLine(text) | Self::Line(_, text) | Self::Field { value: text, .. } => text,
        };

        let is_offending = |byte: u8| match reason {
            RejectReason::FragmentInTarget => byte == b'#',
            _ => byte != b'\t' && classify_bad_byte(byte) == Some(reason),
        };
        text.iter().position(|&byte| is_offending(byte)).map(|index| (index + 1, text[index]))
    }
}

impl fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("the request"),
            Self::Body => f.write_str("a line of the chunked body"),
            Self::RequestLine(_) => f.write_str("the request line"),
            Self::Field { name, .. } => write!(f, "header {}", display_name(name)),
            Self::Line(number, _) => write!(f, "line {number} of the header section"),
        }
    }
}

/// Truncates a header name for display. The name is known to contain only token characters.
fn display_name(name: &[u8]) -> String {
    name.iter().take(MAX_NAME_LEN).map(|&byte| char::from(byte)).collect()
}

/// Reparses a rejected head to find the offending line.
fn locate_in_head<'a>(bytes: &'a [u8], limits: &MessageLimits) -> Location<'a> {
    let mut head = HeadParser::request();
    let mut index = 0;
    let mut scanned = 0;
    for number in 1.. {
        match next_line(bytes, index, &mut scanned, limits.head_bytes) {
            // A request may be preceded by an empty line.
            Ok(Some(line)) if number == 1 && line.text.is_empty() => return locate_in_head(&bytes[line.end..], limits),
            Ok(Some(line)) => match head.parse_line(line.text, limits) {
                Ok(HeadLine::End) => break,
                Ok(_) => index = line.end,
                Err(_) => return Location::from_line(number, line.text),
            },
            Ok(None) => break,
            Err(_) => {
                let line = bytes[index..].split(|&byte| byte == b'\n').next().unwrap_or_default();
                return Location::from_line(number, line);
            }
        }
    }

    Location::Unknown
}

/// Finds the first invalid trailer, if `bytes` start with trailers rather than a chunk.
fn locate_in_trailers(bytes: &[u8]) -> Location<'_> {
    let lines = bytes.split(|&byte| byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let mut invalid = lines.filter(|line| !Field::parse(line, true).is_ok_and(|field| field.is_allowed_trailer()));
    match invalid.next().map(|line| Location::from_line(2, line)) {
        Some(field @ Location::Field { .. }) => field,
        _ => Location::Body,
    }
}

/// Finds the longest line of an oversized head.
fn longest_line(bytes: &[u8]) -> Option<Location<'_>> {
    let lines = bytes.split(|&byte| byte == b'\n').enumerate();
    lines.max_by_key(|(_, line)| line.len()).map(|(index, line)| Location::from_line(index + 1, line))
}

fn locate_in_fields(reason: RejectReason, headers: &HeaderMap) -> Location<'_> {
    let invalid = headers.iter().find(|(name, value)| check_field(name, value, true) == Err(reason));
    invalid.map_or(Location::Unknown, |(name, value)| Location::Field {
        name: name.as_str().as_bytes(),
        value: value.as_bytes(),
    })
}

fn describe(
    reason: RejectReason,
    location: &Location<'_>,
    longest: Option<&Location<'_>>,
    limits: &MessageLimits,
) -> String {
    let mut text = match reason {
        RejectReason::BareLf => format!("{location} ends with a bare LF: end lines with CRLF"),
        RejectReason::BareCr => format!("{location} contains a bare CR"),
        RejectReason::ObsFold => format!("{location} starts with whitespace: do not fold headers across lines"),
        RejectReason::SpaceBeforeColon => format!("{location} has a space before its colon"),
        RejectReason::ControlByte => format!("{location} has a control character"),
        RejectReason::NonAscii => format!("{location} has a non-ASCII character"),
        RejectReason::BadHeaderName => match location {
            Location::Field { .. } => format!("{location} is a variant spelling of a message framing header"),
            _ => format!("{location} has an invalid header name"),
        },
        RejectReason::BadRequestLine => {
            "the request line must be a method, target and version separated by single spaces".into()
        }
        RejectReason::BadTarget => match location {
            Location::RequestLine(line) if line.starts_with(b"CONNECT ") => {
                "the CONNECT target must be a host and port, such as host:443".into()
            }
            _ => "the request target must be a path or an http:// URL with a plain host".into(),
        },
        RejectReason::FragmentInTarget => "the request target contains a #: omit the fragment".into(),
        RejectReason::BadVersion => "the request line does not end with HTTP/1.1 or HTTP/1.0".into(),
        RejectReason::HeadTooLarge => format!("the request header section is longer than {} bytes", limits.head_bytes),
        RejectReason::TooManyHeaders => format!("the request has more than {} headers", limits.fields),
        RejectReason::HeadTimeout => {
            format!("the request header section was not received within {} s", limits.head_timeout.as_secs_f32())
        }
        RejectReason::DuplicateHost => "the request has more than one Host header".into(),
        RejectReason::MissingHost => "the Host header is missing or empty".into(),
        RejectReason::BadHost => "the Host header is not a valid host or host:port".into(),
        RejectReason::DuplicateContentLength => "the request has more than one Content-Length header".into(),
        RejectReason::BadContentLength => "the Content-Length header is not a plain decimal number".into(),
        RejectReason::LengthAndChunked => "the request has both Content-Length and Transfer-Encoding headers".into(),
        RejectReason::BadTransferEncoding => {
            "Transfer-Encoding must be a single chunked coding and requires HTTP/1.1".into()
        }
        RejectReason::UnexpectedBody => "the request has a body, which its method or upgrade does not allow".into(),
        RejectReason::BadExpect => "the Expect header must be a single 100-continue".into(),
        RejectReason::BadChunk => "invalid chunk: expected a plain hex size, CRLF, that many bytes and CRLF".into(),
        RejectReason::BadTrailer => match location {
            Location::Field { .. } => format!("{location} is not allowed as a trailer"),
            _ => "the request has too many trailers or a forbidden trailer".into(),
        },
        RejectReason::Tls => "received TLS on a cleartext HTTP port: use http://".into(),
        RejectReason::ProxyHeader => {
            "received a PROXY protocol header, which this port does not accept: disable it".into()
        }
        RejectReason::NotHttp => "received data that is not HTTP on an HTTP port".into(),
        // These apply only to responses.
        RejectReason::BadStatusLine
        | RejectReason::TooManyInterim
        | RejectReason::UnsolicitedUpgrade
        | RejectReason::UnsolicitedResponse => "the message is malformed".into(),
    };

    // Writing to a `String` cannot fail.
    if let Some((index, byte)) = location.offending_byte(reason) {
        _ = write!(text, " (0x{byte:02X}, character {index})");
    }
    if let Some(longest) = longest {
        _ = write!(text, "; the largest part is {longest}");
    }

    text
}

#[cfg(test)]
mod tests {
    use strum::VariantArray;

    use super::*;

    fn diagnose(reason: RejectReason, bytes: &str) -> String {
        RejectionDiagnostic::for_request(reason, bytes.as_bytes(), false, &MessageLimits::default()).text
    }

    #[test]
    fn describes_every_reason_without_values() {
        for &reason in RejectReason::VARIANTS {
            for bytes in ["", "\r\n", "SECRET", "GET / HTTP/1.1\r\nHost: a\r\nX: SECRET\x01\r\n\r\n", "\n\n", ":\r\n:"]
            {
                let message = diagnose(reason, bytes);
                assert!(!message.is_empty() && !message.contains("SECRET"), "{reason:?} {bytes:?}: {message}");
            }
        }
    }

    #[test]
    fn reports_offending_position() {
        let head = "\r\nGET / HTTP/1.1\r\nHost: a\r\n";
        let describe = |reason, line: &str| diagnose(reason, &format!("{head}{line}\r\n\r\n"));
        let text = describe(RejectReason::ControlByte, "X-Note:  ab\x01c");
        assert_eq!(text, "header X-Note has a control character (0x01, character 3)");

        let text = describe(RejectReason::ObsFold, " more");
        assert_eq!(text, "line 3 of the header section starts with whitespace: do not fold headers across lines");

        let text = describe(RejectReason::NonAscii, "X\u{e9}: a");
        assert_eq!(text, "line 3 of the header section has a non-ASCII character (0xC3, character 2)");
    }
}
