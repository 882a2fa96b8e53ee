//! One head, line by line: what frames the message, and whether anything in it has two readings.

use super::line::{Field, check_text, is_token, three_parts};
use super::target::{Form, check_target, is_authority};
use super::{Asked, Limits, Refusal, uri};

/// Longest method. The longest registered one has 17 letters.
pub(super) const METHOD_MAX: usize = 32;

/// Request headers that are forwarded in exactly this case, whatever the client wrote. Otherwise a client could hide
/// the framing of its request, or the identity that we add, from a server that compares names case-sensitively.
const FIXED_CASE: [&str; 9] = [
    "Connection",
    "Content-Length",
    "Expect",
    "Host",
    "Transfer-Encoding",
    "Upgrade",
    "X-Forwarded-Client-Cert",
    "X-Forwarded-For",
    "X-Forwarded-Proto",
];

/// How the body of a message ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Body {
    None,
    Length(u64),
    Chunked,
    ToClose,
    /// Not a body: HTTP is over.
    Raw,
}

/// What a whole head says.
#[derive(Debug, Clone, Copy)]
pub(super) struct Framing {
    pub(super) asked: Asked,
    pub(super) interim: bool,
    pub(super) body: Body,
    /// The peer may disagree on whether the message has a body, so no message may follow it on the connection.
    pub(super) is_overlooked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Start {
    /// The start line is still to come; `blank` after one empty line before it.
    Wanted {
        blank: bool,
    },
    Request {
        form: Form,
        bodies: Bodies,
    },
    Answer {
        status: u16,
    },
}

/// What a body means to a method (RFC 9110 section 9.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bodies {
    Usual,
    /// Nothing that is defined, but some clients send one and their servers read it.
    Overlooked,
    /// The method never has a body.
    Never,
}

/// The head being read.
#[derive(Debug, Clone)]
pub(super) struct Head {
    /// The request whose answer this is; for a request, what it turns out to be.
    asked: Asked,
    is_request: bool,
    start: Start,
    is_11: bool,
    fields: usize,
    has_host: bool,
    host_is_empty: bool,
    length: Option<u64>,
    chunked: bool,
    expects: bool,
    upgrade: bool,
    /// The target has characters that no URI holds.
    is_raw: bool,
    /// A header of [`FIXED_CASE`] is written in another case.
    has_odd_case: bool,
}

impl Head {
    pub(super) fn request() -> Self {
        Self::new(true, Asked::Plain)
    }

    pub(super) fn answer(asked: Asked) -> Self {
        Self::new(false, asked)
    }

    fn new(is_request: bool, asked: Asked) -> Self {
        Self {
            asked,
            is_request,
            start: Start::Wanted { blank: false },
            is_11: true,
            fields: 0,
            has_host: false,
            host_is_empty: false,
            length: None,
            chunked: false,
            expects: false,
            upgrade: false,
            is_raw: false,
            has_odd_case: false,
        }
    }

    /// Whether the start line is read.
    pub(super) fn begun(&self) -> bool {
        !matches!(self.start, Start::Wanted { .. })
    }

    /// Takes the next line; true when it was the empty one that ends the head.
    pub(super) fn line(&mut self, line: &[u8], limits: &Limits) -> Result<bool, Refusal> {
        match self.start {
            // RFC 9112 section 2.2: some old clients send one CRLF too many after a POST.
            Start::Wanted { blank: false } if self.is_request && line.is_empty() => {
                self.start = Start::Wanted { blank: true };
            }
            Start::Wanted { .. } if self.is_request => self.request_line(line, limits)?,
            Start::Wanted { .. } => self.status_line(line)?,
            _ if line.is_empty() => return Ok(true),
            _ => self.field(line, limits)?,
        }
        Ok(false)
    }

    fn request_line(&mut self, line: &[u8], limits: &Limits) -> Result<(), Refusal> {
        let Some((method, target, version)) = three_parts(line) else {
            check_text(line, true)?;
            return Err(Refusal::BadRequestLine);
        };
        if method.is_empty() || method.len() > METHOD_MAX || !method.iter().all(|&byte| is_token(byte)) {
            check_text(method, true)?;
            return Err(Refusal::BadRequestLine);
        }
        if target.is_empty() {
            return Err(Refusal::BadRequestLine);
        }
        self.is_11 = version_is_11(version)?;
        let form = check_target(method, target, limits.ws_targets)?;
        self.asked = match method {
            b"HEAD" => Asked::Head,
            b"CONNECT" => Asked::Connect,
            _ => Asked::Plain,
        };
        let bodies = match method {
            b"CONNECT" | b"TRACE" => Bodies::Never,
            b"GET" | b"HEAD" | b"DELETE" | b"OPTIONS" => Bodies::Overlooked,
            _ => Bodies::Usual,
        };
        self.is_raw = uri::is_raw(target)?;
        self.start = Start::Request { form, bodies };
        Ok(())
    }

    fn status_line(&mut self, line: &[u8]) -> Result<(), Refusal> {
        check_text(line, false)?;
        let (version, rest) = line.split_at_checked(8).ok_or(Refusal::BadStatusLine)?;
        self.is_11 = version_is_11(version)?;
        let (Some(b' '), Some(digits)) = (rest.first(), rest.get(1..4)) else { return Err(Refusal::BadStatusLine) };
        if !digits.iter().all(u8::is_ascii_digit) || !matches!(rest.get(4), None | Some(b' ')) {
            return Err(Refusal::BadStatusLine);
        }
        let status = digits.iter().fold(0, |status, &digit| status * 10 + u16::from(digit - b'0'));
        // RFC 9110 knows none from 600 up, and some large sites send them.
        if status < 100 {
            return Err(Refusal::BadStatusLine);
        }
        self.start = Start::Answer { status };
        Ok(())
    }

    fn field(&mut self, line: &[u8], limits: &Limits) -> Result<(), Refusal> {
        self.fields += 1;
        if self.fields > limits.fields {
            return Err(Refusal::TooManyHeaders);
        }
        let field = Field::parse(line, self.is_request)?;
        self.has_odd_case |= self.is_request && fixed_case(field.name).is_some_and(|name| name != field.name);
        match field.name.len() {
            4 if field.is_like(b"host") => self.host(&field),
            6 if self.is_request && field.is_like(b"expect") => self.expect(&field),
            7 if field.is_like(b"upgrade") => {
                self.upgrade |= asks_upgrade(field.value);
                Ok(())
            }
            14 if field.is_like(b"content-length") => self.content_length(&field),
            17 if field.is_like(b"transfer-encoding") => self.transfer_encoding(&field),
            _ => Ok(()),
        }
    }

    fn host(&mut self, field: &Field<'_>) -> Result<(), Refusal> {
        if !self.is_request {
            return Ok(());
        }
        if self.has_host {
            return Err(Refusal::DuplicateHost);
        }
        let host = field.trimmed();
        if !host.is_empty() && !is_authority(host, false) {
            return Err(Refusal::BadHost);
        }
        self.has_host = true;
        self.host_is_empty = host.is_empty();
        Ok(())
    }

    fn expect(&mut self, field: &Field<'_>) -> Result<(), Refusal> {
        if self.expects || !field.trimmed().eq_ignore_ascii_case(b"100-continue") {
            return Err(Refusal::BadExpect);
        }
        self.expects = true;
        Ok(())
    }

    fn content_length(&mut self, field: &Field<'_>) -> Result<(), Refusal> {
        if field.name.contains(&b'_') {
            return Err(Refusal::BadHeaderName);
        }
        if self.length.is_some() {
            return Err(Refusal::DuplicateContentLength);
        }
        if self.chunked {
            return Err(Refusal::LengthAndChunked);
        }
        self.length = Some(decimal(field.trimmed()).ok_or(Refusal::BadContentLength)?);
        Ok(())
    }

    fn transfer_encoding(&mut self, field: &Field<'_>) -> Result<(), Refusal> {
        if field.name.contains(&b'_') {
            return Err(Refusal::BadHeaderName);
        }
        if self.length.is_some() {
            return Err(Refusal::LengthAndChunked);
        }
        if self.chunked || !field.trimmed().eq_ignore_ascii_case(b"chunked") || !self.is_11 {
            return Err(Refusal::BadTransferEncoding);
        }
        self.chunked = true;
        Ok(())
    }

    /// How the message with this head is framed.
    pub(super) fn framing(&self) -> Result<Framing, Refusal> {
        match self.start {
            Start::Request { form, bodies } => self.request_framing(form, bodies),
            Start::Answer { status } => self.answer_framing(status),
            Start::Wanted { .. } => Err(Refusal::BadRequestLine),
        }
    }

    /// Returns the text that replaces `head`, the bytes of this head, if its target or a header name must be rewritten.
    pub(super) fn rewritten(&self, head: &[u8]) -> Option<Vec<u8>> {
        if !self.is_raw && !self.has_odd_case {
            return None;
        }
        let mut head = if self.is_raw { uri::head_for_uris(head) } else { head.to_vec() };
        for line in head.split_mut(|&byte| byte == b'\n') {
            if let Some(name) = line.split(|&byte| byte == b':').next().and_then(fixed_case) {
                line[..name.len()].copy_from_slice(name);
            }
        }
        Some(head)
    }

    fn request_framing(&self, form: Form, bodies: Bodies) -> Result<Framing, Refusal> {
        let needs_host = self.is_11 && form != Form::Authority;
        if needs_host && !self.has_host || form == Form::Origin && self.has_host && self.host_is_empty {
            return Err(Refusal::MissingHost);
        }
        let body = self.announced_body().unwrap_or(Body::None);
        let upgrades = self.upgrade && self.is_11 && self.asked == Asked::Plain;
        let is_overlooked = bodies == Bodies::Overlooked && body != Body::None;
        // A server that overlooks the body and switches protocols takes it for the first bytes of the new one.
        if body != Body::None && bodies == Bodies::Never || is_overlooked && upgrades {
            return Err(Refusal::UnexpectedBody);
        }
        let asked = if upgrades { Asked::Upgrade } else { self.asked };
        Ok(Framing { asked, interim: false, body, is_overlooked })
    }

    fn answer_framing(&self, status: u16) -> Result<Framing, Refusal> {
        let framing = |body| Ok(Framing { asked: self.asked, interim: false, body, is_overlooked: false });
        let announced = self.announced_body();
        match status {
            101 if self.asked != Asked::Upgrade || !self.is_11 => Err(Refusal::UnaskedUpgrade),
            101 => framing(Body::Raw),
            // RFC 9112 section 6.3: length and coding of a 2xx answer to CONNECT mean nothing.
            200..300 if self.asked == Asked::Connect => framing(Body::Raw),
            // These end with their head, whatever it announces. A server that announces a body may still send it.
            100..200 | 204 => {
                let is_overlooked = !matches!(announced, None | Some(Body::None));
                Ok(Framing { interim: status != 204, asked: self.asked, body: Body::None, is_overlooked })
            }
            304 => framing(Body::None),
            _ if self.asked == Asked::Head => framing(Body::None),
            _ => framing(announced.unwrap_or(Body::ToClose)),
        }
    }

    fn announced_body(&self) -> Option<Body> {
        match (self.chunked, self.length) {
            (true, _) => Some(Body::Chunked),
            (false, Some(0)) => Some(Body::None),
            (false, Some(length)) => Some(Body::Length(length)),
            (false, None) => None,
        }
    }
}

fn fixed_case(name: &[u8]) -> Option<&'static [u8]> {
    FIXED_CASE.into_iter().map(str::as_bytes).find(|fixed| fixed.eq_ignore_ascii_case(name))
}

/// `HTTP/1.1` or `HTTP/1.0`.
fn version_is_11(version: &[u8]) -> Result<bool, Refusal> {
    match version {
        b"HTTP/1.1" => Ok(true),
        b"HTTP/1.0" => Ok(false),
        other => check_text(other, true).and(Err(Refusal::BadVersion)),
    }
}

/// Whether an Upgrade names anything but h2c, which Java clients send with every request and which is never accepted.
fn asks_upgrade(value: &[u8]) -> bool {
    value
        .split(|&byte| byte == b',')
        .map(<[u8]>::trim_ascii)
        .any(|protocol| !protocol.is_empty() && !protocol.eq_ignore_ascii_case(b"h2c"))
}

/// Digits without a leading zero, at most 18 of them: hyper keeps the two highest values for itself.
pub(super) fn decimal(value: &[u8]) -> Option<u64> {
    let plain = matches!(value, [b'0'] | [b'1'..=b'9', ..]) && value.len() <= 18;
    if !plain || !value.iter().all(u8::is_ascii_digit) {
        return None;
    }
    Some(value.iter().fold(0, |sum, &digit| sum * 10 + u64::from(digit - b'0')))
}
