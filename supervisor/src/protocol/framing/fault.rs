//! What is wrong with a refused message, in words for whoever sent it: which field, which character, where. Never a value.
//!
//! Made only when something is refused, from the bytes that were: nothing is remembered for it while messages pass.

use std::fmt::{self, Write as _};

use http::{HeaderMap, request};

use super::fields::check_field;
use super::head::Head;
use super::line::{Field, bad_byte, is_token, next_line};
use super::{Limits, Refusal};

/// Longest name of a field that is repeated.
const NAME_MAX: usize = 64;

/// A refusal and its words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The rule that was broken.
    pub refusal: Refusal,
    /// What was wrong.
    pub text: String,
}

impl Fault {
    /// The fault of a request of HTTP/1 that begins with `bytes`, or of its body.
    pub(super) fn of_request(refusal: Refusal, bytes: &[u8], is_body: bool, limits: &Limits) -> Self {
        let place = if is_body { in_trailers(bytes) } else { offending(bytes, limits) };
        let longest = if refusal == Refusal::HeadTooLarge { longest(bytes) } else { None };
        Self { refusal, text: words(refusal, &place, longest.as_ref(), limits) }
    }

    /// The fault of trailers of a request that came as parsed fields.
    #[must_use]
    pub fn of_trailers(refusal: Refusal) -> Self {
        Self { refusal, text: words(refusal, &Place::Body, None, &Limits::default()) }
    }

    /// The fault of a request that came as parsed fields.
    #[must_use]
    pub fn of_fields(refusal: Refusal, head: &request::Parts, limits: &Limits) -> Self {
        Self { refusal, text: words(refusal, &in_fields(refusal, &head.headers), None, limits) }
    }
}

/// Where something is wrong.
enum Place<'a> {
    Somewhere,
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

impl<'a> Place<'a> {
    fn of_line(number: usize, line: &'a [u8]) -> Self {
        let end = line.iter().position(|&byte| !is_token(byte)).unwrap_or(0);
        let colon = line[end..].iter().position(|&byte| byte != b' ' && byte != b'\t').map(|skipped| end + skipped);
        match colon.filter(|&at| end > 0 && line[at] == b':') {
            _ if number == 1 => Self::RequestLine(line),
            Some(colon) => Self::Field { name: &line[..end], value: line[colon + 1..].trim_ascii_start() },
            None => Self::Line(number, line),
        }
    }

    /// The first character that `refusal` is about, counted from 1.
    fn character(&self, refusal: Refusal) -> Option<(usize, u8)> {
        let text = match self {
            Self::Somewhere | Self::Body => return None,
            Self::RequestLine(text) | Self::Line(_, text) | Self::Field { value: text, .. } => text,
        };
        let is_it = |byte: u8| match refusal {
            Refusal::FragmentInTarget => byte == b'#',
            _ => byte != b'\t' && bad_byte(byte) == Some(refusal),
        };
        text.iter().position(|&byte| is_it(byte)).map(|at| (at + 1, text[at]))
    }
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Somewhere => f.write_str("the request"),
            Self::Body => f.write_str("a line of the chunked body"),
            Self::RequestLine(_) => f.write_str("the request line"),
            Self::Field { name, .. } => write!(f, "header {}", shown(name)),
            Self::Line(number, _) => write!(f, "line {number} of the head"),
        }
    }
}

/// The name of a field, for a message. It has only letters that names may have.
fn shown(name: &[u8]) -> String {
    name.iter().take(NAME_MAX).map(|&byte| char::from(byte)).collect()
}

/// The line because of which a head was refused. Finds it by reading the head again.
fn offending<'a>(bytes: &'a [u8], limits: &Limits) -> Place<'a> {
    let mut head = Head::request();
    let (mut at, mut seen) = (0, 0);
    for number in 1.. {
        match next_line(bytes, at, &mut seen, limits.head_bytes) {
            // An empty line may stand in front of a request.
            Ok(Some(line)) if number == 1 && line.text.is_empty() => return offending(&bytes[line.end..], limits),
            Ok(Some(line)) => match head.line(line.text, limits) {
                Ok(false) => at = line.end,
                Ok(true) => break,
                Err(_) => return Place::of_line(number, line.text),
            },
            Ok(None) => break,
            Err(_) => {
                let line = bytes[at..].split(|&byte| byte == b'\n').next().unwrap_or_default();
                return Place::of_line(number, line);
            }
        }
    }
    Place::Somewhere
}

/// The first line that may be no trailer, if `bytes` begin with trailers and not with a chunk.
fn in_trailers(bytes: &[u8]) -> Place<'_> {
    let lines = bytes.split(|&byte| byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let mut broken = lines.filter(|line| !Field::parse(line, true).is_ok_and(|field| field.may_trail()));
    match broken.next().map(|line| Place::of_line(2, line)) {
        Some(field @ Place::Field { .. }) => field,
        _ => Place::Body,
    }
}

/// The longest field of a head that is too long.
fn longest(bytes: &[u8]) -> Option<Place<'_>> {
    let lines = bytes.split(|&byte| byte == b'\n').enumerate();
    lines.max_by_key(|(_, line)| line.len()).map(|(at, line)| Place::of_line(at + 1, line))
}

fn in_fields(refusal: Refusal, headers: &HeaderMap) -> Place<'_> {
    let broken = headers.iter().find(|(name, value)| check_field(name, value, true) == Err(refusal));
    broken.map_or(Place::Somewhere, |(name, value)| Place::Field {
        name: name.as_str().as_bytes(),
        value: value.as_bytes(),
    })
}

fn words(refusal: Refusal, place: &Place<'_>, longest: Option<&Place<'_>>, limits: &Limits) -> String {
    let mut text = match refusal {
        Refusal::BareLf => format!("{place} ends with LF alone: end lines with CRLF"),
        Refusal::BareCr => format!("{place} has a CR that ends no line"),
        Refusal::ObsFold => format!("{place} begins with a space: write each header in one line"),
        Refusal::SpaceBeforeColon => format!("{place} has a space before its colon"),
        Refusal::ControlByte => format!("{place} has a control character"),
        Refusal::NonAscii => format!("{place} has a character beyond ASCII"),
        Refusal::BadHeaderName => match place {
            Place::Field { .. } => format!("{place} is another spelling of a header that frames the message"),
            _ => format!("{place} has no name that a header may have"),
        },
        Refusal::BadRequestLine => "the request line is not a method, a target and a version with single spaces".into(),
        Refusal::BadTarget => match place {
            Place::RequestLine(line) if line.starts_with(b"CONNECT ") => {
                "the target of CONNECT is not a host and a port, as in host:443".into()
            }
            _ => "the target of the request is neither a path nor a URL of http:// with a plain host".into(),
        },
        Refusal::FragmentInTarget => "the request line has a # in its target: leave fragments out".into(),
        Refusal::BadVersion => "the request line does not end with HTTP/1.1 or HTTP/1.0".into(),
        Refusal::HeadTooLarge => format!("the head of the request is longer than {} bytes", limits.head_bytes),
        Refusal::TooManyHeaders => format!("the request has more than {} headers", limits.fields),
        Refusal::HeadTimeout => {
            format!("the head of the request did not end within {} s", limits.head_time.as_secs_f32())
        }
        Refusal::DuplicateHost => "the request has more than one header Host".into(),
        Refusal::MissingHost => "the request has no header Host, or an empty one".into(),
        Refusal::BadHost => "header Host is not a host, or a host and a port".into(),
        Refusal::DuplicateContentLength => "the request has more than one header Content-Length".into(),
        Refusal::BadContentLength => "header Content-Length is not a plain number".into(),
        Refusal::LengthAndChunked => "the request has both headers Content-Length and Transfer-Encoding".into(),
        Refusal::BadTransferEncoding => "header Transfer-Encoding is not chunked, once, in HTTP/1.1".into(),
        Refusal::UnexpectedBody => "the request has a body, and its method or its upgrade has none".into(),
        Refusal::BadExpect => "header Expect is not 100-continue, once".into(),
        Refusal::BadChunk => {
            "a chunk of the body is not a plain size in hex digits, a line end, as many bytes, and a line end".into()
        }
        Refusal::BadTrailer => match place {
            Place::Field { .. } => format!("{place} may not stand behind a body"),
            _ => "there are too many trailers behind the body, or one that may not be there".into(),
        },
        Refusal::Tls => "this is TLS, and HTTP without TLS is spoken here: call http://".into(),
        Refusal::ProxyHeader => "a header of the PROXY protocol came, and none is read here: switch it off".into(),
        Refusal::NotHttp => "the first bytes are not HTTP: another protocol was sent to a port of HTTP".into(),
        // Faults of answers.
        Refusal::BadStatusLine | Refusal::TooManyInterim | Refusal::UnaskedUpgrade | Refusal::UnaskedAnswer => {
            "the message is malformed".into()
        }
    };
    // Writing to a text cannot fail.
    if let Some((at, byte)) = place.character(refusal) {
        _ = write!(text, " (0x{byte:02X}, character {at})");
    }
    if let Some(longest) = longest {
        _ = write!(text, "; most of it is {longest}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(refusal: Refusal, bytes: &str) -> String {
        Fault::of_request(refusal, bytes.as_bytes(), false, &Limits::default()).text
    }

    #[test]
    fn every_refusal_has_words_and_none_of_them_is_a_value() {
        for refusal in Refusal::ALL {
            for bytes in ["", "\r\n", "SECRET", "GET / HTTP/1.1\r\nHost: a\r\nX: SECRET\x01\r\n\r\n", "\n\n", ":\r\n:"]
            {
                let said = text(refusal, bytes);
                assert!(!said.is_empty() && !said.contains("SECRET"), "{refusal:?} {bytes:?}: {said}");
            }
        }
    }

    #[test]
    fn the_place_is_named_as_its_sender_counts() {
        let head = "\r\nGET / HTTP/1.1\r\nHost: a\r\n";
        for (refusal, line, want) in [
            (Refusal::ControlByte, "X-Note:  ab\x01c", "header X-Note has a control character (0x01, character 3)"),
            (Refusal::ObsFold, " more", "line 3 of the head begins with a space: write each header in one line"),
            (Refusal::NonAscii, "X\u{e9}: a", "line 3 of the head has a character beyond ASCII (0xC3, character 2)"),
        ] {
            assert_eq!(text(refusal, &format!("{head}{line}\r\n\r\n")), want);
        }
    }
}
