//! What is wrong with a refused message, in words for whoever sent it: which field, which character, where. Never a value.
//!
//! Made only when something is refused, from the bytes that were: nothing is remembered for it while messages pass.

use std::fmt::{self, Write as _};

use http::{HeaderMap, request};

use super::fields::check_field;
use super::head::HeadParser;
use super::line::{Field, classify_bad_byte, is_token, next_line};
use super::{MessageLimits, RejectReason};

/// Longest name of a field that is repeated.
const MAX_NAME_LEN: usize = 64;

/// A refusal and its words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectionDiagnostic {
    /// The rule that was broken.
    pub reason: RejectReason,
    /// What was wrong.
    pub text: String,
}

impl RejectionDiagnostic {
    /// The fault of a request of HTTP/1 that begins with `bytes`, or of its body.
    pub(super) fn for_request(reason: RejectReason, bytes: &[u8], is_body: bool, limits: &MessageLimits) -> Self {
        let location = if is_body { locate_in_trailers(bytes) } else { locate_in_head(bytes, limits) };
        let longest = if reason == RejectReason::HeadTooLarge { longest_line(bytes) } else { None };
        Self { reason, text: describe(reason, &location, longest.as_ref(), limits) }
    }

    /// The fault of trailers of a request that came as parsed fields.
    #[must_use]
    pub fn for_trailers(reason: RejectReason) -> Self {
        Self { reason, text: describe(reason, &Location::Body, None, &MessageLimits::default()) }
    }

    /// The fault of a request that came as parsed fields.
    #[must_use]
    pub fn for_fields(reason: RejectReason, head: &request::Parts, limits: &MessageLimits) -> Self {
        Self { reason, text: describe(reason, &locate_in_fields(reason, &head.headers), None, limits) }
    }
}

/// Where something is wrong.
enum Location<'a> {
    Unknown,
    /// Between the pieces of a body.
    Body,
    /// The first line.
    RequestLine(&'a [u8]),
    Field {
        name: &'a [u8],
        value: &'a [u8],
    },
    /// A line that is no field, counted from 1.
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

    /// The first character that `refusal` is about, counted from 1.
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
            Self::Line(number, _) => write!(f, "line {number} of the head"),
        }
    }
}

/// The name of a field, for a message. It has only letters that names may have.
fn display_name(name: &[u8]) -> String {
    name.iter().take(MAX_NAME_LEN).map(|&byte| char::from(byte)).collect()
}

/// The line because of which a head was refused. Finds it by reading the head again.
fn locate_in_head<'a>(bytes: &'a [u8], limits: &MessageLimits) -> Location<'a> {
    let mut head = HeadParser::request();
    let (mut index, mut scanned) = (0, 0);
    for number in 1.. {
        match next_line(bytes, index, &mut scanned, limits.head_bytes) {
            // An empty line may stand in front of a request.
            Ok(Some(line)) if number == 1 && line.text.is_empty() => return locate_in_head(&bytes[line.end..], limits),
            Ok(Some(line)) => match head.line(line.text, limits) {
                Ok(false) => index = line.end,
                Ok(true) => break,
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

/// The first line that may be no trailer, if `bytes` begin with trailers and not with a chunk.
fn locate_in_trailers(bytes: &[u8]) -> Location<'_> {
    let lines = bytes.split(|&byte| byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let mut invalid = lines.filter(|line| !Field::parse(line, true).is_ok_and(|field| field.is_allowed_trailer()));
    match invalid.next().map(|line| Location::from_line(2, line)) {
        Some(field @ Location::Field { .. }) => field,
        _ => Location::Body,
    }
}

/// The longest field of a head that is too long.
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

fn describe(reason: RejectReason, location: &Location<'_>, longest: Option<&Location<'_>>, limits: &MessageLimits) -> String {
    let mut text = match reason {
        RejectReason::BareLf => format!("{location} ends with LF alone: end lines with CRLF"),
        RejectReason::BareCr => format!("{location} has a CR that ends no line"),
        RejectReason::ObsFold => format!("{location} begins with a space: write each header in one line"),
        RejectReason::SpaceBeforeColon => format!("{location} has a space before its colon"),
        RejectReason::ControlByte => format!("{location} has a control character"),
        RejectReason::NonAscii => format!("{location} has a character beyond ASCII"),
        RejectReason::BadHeaderName => match location {
            Location::Field { .. } => format!("{location} is another spelling of a header that frames the message"),
            _ => format!("{location} has no name that a header may have"),
        },
        RejectReason::BadRequestLine => "the request line is not a method, a target and a version with single spaces".into(),
        RejectReason::BadTarget => match location {
            Location::RequestLine(line) if line.starts_with(b"CONNECT ") => {
                "the target of CONNECT is not a host and a port, as in host:443".into()
            }
            _ => "the target of the request is neither a path nor a URL of http:// with a plain host".into(),
        },
        RejectReason::FragmentInTarget => "the request line has a # in its target: leave fragments out".into(),
        RejectReason::BadVersion => "the request line does not end with HTTP/1.1 or HTTP/1.0".into(),
        RejectReason::HeadTooLarge => format!("the head of the request is longer than {} bytes", limits.head_bytes),
        RejectReason::TooManyHeaders => format!("the request has more than {} headers", limits.fields),
        RejectReason::HeadTimeout => {
            format!("the head of the request did not end within {} s", limits.head_timeout.as_secs_f32())
        }
        RejectReason::DuplicateHost => "the request has more than one header Host".into(),
        RejectReason::MissingHost => "the request has no header Host, or an empty one".into(),
        RejectReason::BadHost => "header Host is not a host, or a host and a port".into(),
        RejectReason::DuplicateContentLength => "the request has more than one header Content-Length".into(),
        RejectReason::BadContentLength => "header Content-Length is not a plain number".into(),
        RejectReason::LengthAndChunked => "the request has both headers Content-Length and Transfer-Encoding".into(),
        RejectReason::BadTransferEncoding => "header Transfer-Encoding is not chunked, once, in HTTP/1.1".into(),
        RejectReason::UnexpectedBody => "the request has a body, and its method or its upgrade has none".into(),
        RejectReason::BadExpect => "header Expect is not 100-continue, once".into(),
        RejectReason::BadChunk => {
            "a chunk of the body is not a plain size in hex digits, a line end, as many bytes, and a line end".into()
        }
        RejectReason::BadTrailer => match location {
            Location::Field { .. } => format!("{location} may not stand behind a body"),
            _ => "there are too many trailers behind the body, or one that may not be there".into(),
        },
        RejectReason::Tls => "this is TLS, and HTTP without TLS is spoken here: call http://".into(),
        RejectReason::ProxyHeader => "a header of the PROXY protocol came, and none is read here: switch it off".into(),
        RejectReason::NotHttp => "the first bytes are not HTTP: another protocol was sent to a port of HTTP".into(),
        // Faults of answers.
        RejectReason::BadStatusLine | RejectReason::TooManyInterim | RejectReason::UnsolicitedUpgrade | RejectReason::UnsolicitedResponse => {
            "the message is malformed".into()
        }
    };
    // Writing to a text cannot fail.
    if let Some((index, byte)) = location.offending_byte(reason) {
        _ = write!(text, " (0x{byte:02X}, character {index})");
    }
    if let Some(longest) = longest {
        _ = write!(text, "; most of it is {longest}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diagnose(reason: RejectReason, bytes: &str) -> String {
        RejectionDiagnostic::for_request(reason, bytes.as_bytes(), false, &MessageLimits::default()).text
    }

    #[test]
    fn describes_every_reason_without_values() {
        for reason in RejectReason::ALL {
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
        for (reason, line, expected) in [
            (RejectReason::ControlByte, "X-Note:  ab\x01c", "header X-Note has a control character (0x01, character 3)"),
            (RejectReason::ObsFold, " more", "line 3 of the head begins with a space: write each header in one line"),
            (RejectReason::NonAscii, "X\u{e9}: a", "line 3 of the head has a character beyond ASCII (0xC3, character 2)"),
        ] {
            assert_eq!(diagnose(reason, &format!("{head}{line}\r\n\r\n")), expected);
        }
    }
}
