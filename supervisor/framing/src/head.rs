//! Line-by-line parser for a message head. Determines the body framing and rejects ambiguous heads.

use crate::line::{Field, check_text, is_token, split_start_line};
use crate::target::{TargetForm, check_target, is_authority};
use crate::{MessageLimits, RejectReason, RequestKind, uri};

/// Maximum method length. The longest registered method has 17 characters.
pub(crate) const MAX_METHOD_LEN: usize = 32;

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

/// How the end of a message body is determined (RFC 9112, section 6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyFraming {
    None,
    Length(u64),
    Chunked,
    UntilClose,
    /// The connection switches protocols, so there is no body.
    Raw,
}

/// The framing information from a complete head.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Framing {
    pub(crate) request_kind: RequestKind,
    pub(crate) interim: bool,
    pub(crate) body: BodyFraming,
    /// The peer may disagree on whether the message has a body, so no message may follow it on the connection.
    pub(crate) has_ambiguous_body: bool,
}

/// The properties of a complete head, besides its framing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeadSummary {
    /// 0 for a request.
    pub(crate) status: u16,
    pub(crate) is_http11: bool,
    /// The target was escaped, so the reader receives a longer head than the one that was indexed.
    pub(crate) is_escaped: bool,
}

/// The start line, which is `Pending` until it has been read. `blank` is set after one leading empty line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartLine {
    Pending { blank: bool },
    Request { form: TargetForm, body_semantics: BodySemantics },
    Response { status: u16 },
}

/// The semantics of a request body for a given method (RFC 9110, section 9.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodySemantics {
    Allowed,
    /// The body has no defined meaning, but some clients send one and their servers read it.
    Undefined,
    /// The method never has a body.
    Forbidden,
}

/// One valid line of a head.
pub(crate) enum HeadLine<'a> {
    /// The empty line that may precede a request.
    Blank,
    Start,
    Field(Field<'a>),
    /// The empty line that ends the head.
    End,
}

/// Parser state for one head.
#[derive(Debug, Clone)]
pub(crate) struct HeadParser {
    /// For a response, the kind of its request. For a request, its own kind as parsed so far.
    request_kind: RequestKind,
    is_request: bool,
    start: StartLine,
    is_http11: bool,
    field_count: usize,
    has_host: bool,
    host_is_empty: bool,
    content_length: Option<u64>,
    chunked: bool,
    has_expect: bool,
    upgrade: bool,
    /// Whether the target contains characters that are invalid in a URI.
    needs_escaping: bool,
    /// Whether a [`FIXED_CASE`] header uses a different case.
    has_odd_case: bool,
}

impl HeadParser {
    pub(crate) fn request() -> Self {
        Self::new(true, RequestKind::Plain)
    }

    pub(crate) fn response(request_kind: RequestKind) -> Self {
        Self::new(false, request_kind)
    }

    fn new(is_request: bool, request_kind: RequestKind) -> Self {
        Self {
            request_kind,
            is_request,
            start: StartLine::Pending { blank: false },
            is_http11: true,
            field_count: 0,
            has_host: false,
            host_is_empty: false,
            content_length: None,
            chunked: false,
            has_expect: false,
            upgrade: false,
            needs_escaping: false,
            has_odd_case: false,
        }
    }

    pub(crate) fn has_start_line(&self) -> bool {
        !matches!(self.start, StartLine::Pending { .. })
    }

    pub(crate) fn summary(&self) -> HeadSummary {
        let status = if let StartLine::Response { status } = self.start { status } else { 0 };
        HeadSummary { status, is_http11: self.is_http11, is_escaped: self.needs_escaping }
    }

    /// Parses the next line.
    pub(crate) fn parse_line<'a>(
        &mut self,
        line: &'a [u8],
        limits: &MessageLimits,
    ) -> Result<HeadLine<'a>, RejectReason> {
        match self.start {
            // RFC 9112 section 2.2: some old clients send one CRLF too many after a POST.
            StartLine::Pending { blank: false } if self.is_request && line.is_empty() => {
                self.start = StartLine::Pending { blank: true };
                Ok(HeadLine::Blank)
            }
            StartLine::Pending { .. } if self.is_request => {
                self.parse_request_line(line, limits).map(|()| HeadLine::Start)
            }
            StartLine::Pending { .. } => self.parse_status_line(line).map(|()| HeadLine::Start),
            _ if line.is_empty() => Ok(HeadLine::End),
            _ => self.parse_field(line, limits).map(HeadLine::Field),
        }
    }

    fn parse_request_line(&mut self, line: &[u8], limits: &MessageLimits) -> Result<(), RejectReason> {
        let Some((method, target, version)) = split_start_line(line) else {
            check_text(line, true)?;
            return Err(RejectReason::BadRequestLine);
        };

        if method.is_empty() || method.len() > MAX_METHOD_LEN || !method.iter().all(|&byte| is_token(byte)) {
            check_text(method, true)?;
            return Err(RejectReason::BadRequestLine);
        }

        if target.is_empty() {
            return Err(RejectReason::BadRequestLine);
        }

        self.is_http11 = parse_version(version)?;
        let form = check_target(method, target, limits.ws_targets)?;

        self.request_kind = match method {
            b"HEAD" => RequestKind::Head,
            b"CONNECT" => RequestKind::Connect,
            _ => RequestKind::Plain,
        };

        let body_semantics = match method {
            b"CONNECT" | b"TRACE" => BodySemantics::Forbidden,
            b"GET" | b"HEAD" | b"DELETE" | b"OPTIONS" => BodySemantics::Undefined,
            _ => BodySemantics::Allowed,
        };

        self.needs_escaping = uri::needs_escaping(target)?;
        self.start = StartLine::Request { form, body_semantics };
        Ok(())
    }

    fn parse_status_line(&mut self, line: &[u8]) -> Result<(), RejectReason> {
        check_text(line, false)?;
        let (version, rest) = line.split_at_checked(8).ok_or(RejectReason::BadStatusLine)?;
        self.is_http11 = parse_version(version)?;

        let Some([b' ', digits @ ..]) = rest.get(..4) else { return Err(RejectReason::BadStatusLine) };

        if !digits.iter().all(u8::is_ascii_digit) || !matches!(rest.get(4), None | Some(b' ')) {
            return Err(RejectReason::BadStatusLine);
        }

        let status = digits.iter().fold(0, |status, &digit| status * 10 + u16::from(digit - b'0'));
        // RFC 9110 defines no status above 599, but some large sites send them.
        if status < 100 {
            return Err(RejectReason::BadStatusLine);
        }

        self.start = StartLine::Response { status };
        Ok(())
    }

    fn parse_field<'a>(&mut self, line: &'a [u8], limits: &MessageLimits) -> Result<Field<'a>, RejectReason> {
        self.field_count += 1;
        if self.field_count > limits.max_fields(self.is_request) {
            return Err(RejectReason::TooManyHeaders);
        }

        let field = Field::parse(line, self.is_request)?;
        self.has_odd_case |= self.is_request && fixed_case(field.name).is_some_and(|name| name != field.name);

        match field.name.len() {
            4 if field.name_matches(b"host") => self.parse_host(&field)?,
            6 if self.is_request && field.name_matches(b"expect") => self.parse_expect(&field)?,
            7 if field.name_matches(b"upgrade") => self.upgrade |= requests_upgrade(field.value),
            14 if field.name_matches(b"content-length") => self.parse_content_length(&field)?,
            17 if field.name_matches(b"transfer-encoding") => self.parse_transfer_encoding(&field)?,
            _ => {}
        }

        Ok(field)
    }

    fn parse_host(&mut self, field: &Field<'_>) -> Result<(), RejectReason> {
        if !self.is_request {
            return Ok(());
        }
        if self.has_host {
            return Err(RejectReason::DuplicateHost);
        }

        let host = field.trimmed();
        if !host.is_empty() && !is_authority(host, false) {
            return Err(RejectReason::BadHost);
        }

        self.has_host = true;
        self.host_is_empty = host.is_empty();
        Ok(())
    }

    fn parse_expect(&mut self, field: &Field<'_>) -> Result<(), RejectReason> {
        if self.has_expect || !field.trimmed().eq_ignore_ascii_case(b"100-continue") {
            return Err(RejectReason::BadExpect);
        }
        self.has_expect = true;
        Ok(())
    }

    fn parse_content_length(&mut self, field: &Field<'_>) -> Result<(), RejectReason> {
        if field.name.contains(&b'_') {
            return Err(RejectReason::BadHeaderName);
        }
        if self.content_length.is_some() {
            return Err(RejectReason::DuplicateContentLength);
        }
        if self.chunked {
            return Err(RejectReason::LengthAndChunked);
        }

        self.content_length = Some(parse_decimal(field.trimmed()).ok_or(RejectReason::BadContentLength)?);
        Ok(())
    }

    fn parse_transfer_encoding(&mut self, field: &Field<'_>) -> Result<(), RejectReason> {
        if field.name.contains(&b'_') {
            return Err(RejectReason::BadHeaderName);
        }
        if self.content_length.is_some() {
            return Err(RejectReason::LengthAndChunked);
        }
        if self.chunked || !field.trimmed().eq_ignore_ascii_case(b"chunked") || !self.is_http11 {
            return Err(RejectReason::BadTransferEncoding);
        }

        self.chunked = true;
        Ok(())
    }

    /// Determines the framing of the message once its head is complete.
    pub(crate) fn framing(&self) -> Result<Framing, RejectReason> {
        match self.start {
            StartLine::Request { form, body_semantics } => self.request_framing(form, body_semantics),
            StartLine::Response { status } => self.response_framing(status),
            StartLine::Pending { .. } => Err(RejectReason::BadRequestLine),
        }
    }

    /// Returns a replacement for the raw bytes `head` if the target or a header name needs normalizing.
    pub(crate) fn rewritten(&self, head: &[u8]) -> Option<Vec<u8>> {
        if !self.needs_escaping && !self.has_odd_case {
            return None;
        }

        let mut head = if self.needs_escaping { uri::escape_head(head) } else { head.to_vec() };
        for line in head.split_mut(|&byte| byte == b'\n') {
            if let Some(name) = line.split(|&byte| byte == b':').next().and_then(fixed_case) {
                line[..name.len()].copy_from_slice(name);
            }
        }

        Some(head)
    }

    fn request_framing(&self, form: TargetForm, body_semantics: BodySemantics) -> Result<Framing, RejectReason> {
        let needs_host = self.is_http11 && form != TargetForm::Authority;
        if needs_host && !self.has_host || form == TargetForm::Origin && self.has_host && self.host_is_empty {
            return Err(RejectReason::MissingHost);
        }

        let body = self.declared_body().unwrap_or(BodyFraming::None);
        let is_upgrade = self.upgrade && self.is_http11 && self.request_kind == RequestKind::Plain;
        let has_ambiguous_body = body_semantics == BodySemantics::Undefined && body != BodyFraming::None;

        // A server that ignores the body and switches protocols would read it as the first bytes of the new protocol.
        if body != BodyFraming::None && body_semantics == BodySemantics::Forbidden || has_ambiguous_body && is_upgrade {
            return Err(RejectReason::UnexpectedBody);
        }

        let request_kind = if is_upgrade { RequestKind::Upgrade } else { self.request_kind };
        Ok(Framing { request_kind, interim: false, body, has_ambiguous_body })
    }

    fn response_framing(&self, status: u16) -> Result<Framing, RejectReason> {
        let framing =
            |body| Ok(Framing { request_kind: self.request_kind, interim: false, body, has_ambiguous_body: false });
        let declared = self.declared_body();
        match status {
            101 if self.request_kind != RequestKind::Upgrade || !self.is_http11 => {
                Err(RejectReason::UnsolicitedUpgrade)
            }
            101 => framing(BodyFraming::Raw),
            // RFC 9112, section 6.3: `Content-Length` and `Transfer-Encoding` are ignored in a 2xx response to CONNECT.
            200..300 if self.request_kind == RequestKind::Connect => framing(BodyFraming::Raw),
            // These never have a body, but a server that declares one may send it anyway.
            100..200 | 204 => {
                let has_ambiguous_body = !matches!(declared, None | Some(BodyFraming::None));
                let interim = status != 204;
                Ok(Framing { request_kind: self.request_kind, interim, body: BodyFraming::None, has_ambiguous_body })
            }
            304 => framing(BodyFraming::None),
            _ if self.request_kind == RequestKind::Head => framing(BodyFraming::None),
            _ => framing(declared.unwrap_or(BodyFraming::UntilClose)),
        }
    }

    fn declared_body(&self) -> Option<BodyFraming> {
        match (self.chunked, self.content_length) {
            (true, _) => Some(BodyFraming::Chunked),
            (false, Some(0)) => Some(BodyFraming::None),
            (false, Some(length)) => Some(BodyFraming::Length(length)),
            (false, None) => None,
        }
    }
}

fn fixed_case(name: &[u8]) -> Option<&'static [u8]> {
    let mut candidates = FIXED_CASE.iter().map(|fixed| fixed.as_bytes()).filter(|fixed| fixed.len() == name.len());
    candidates.find(|fixed| fixed.eq_ignore_ascii_case(name))
}

/// Returns `true` for `HTTP/1.1` and `false` for `HTTP/1.0`, and rejects any other version.
fn parse_version(version: &[u8]) -> Result<bool, RejectReason> {
    match version {
        b"HTTP/1.1" => Ok(true),
        b"HTTP/1.0" => Ok(false),
        other => check_text(other, true).and(Err(RejectReason::BadVersion)),
    }
}

/// Returns whether `Upgrade` lists a protocol other than h2c, which Java clients offer on every request and which is
/// never accepted.
fn requests_upgrade(value: &[u8]) -> bool {
    let mut protocols = value.split(|&byte| byte == b',').map(<[u8]>::trim_ascii);
    protocols.any(|protocol| !protocol.is_empty() && !protocol.eq_ignore_ascii_case(b"h2c"))
}

/// Parses up to 18 decimal digits without leading zeros. The limit excludes the two highest `u64` values, which hyper
/// reserves.
pub(crate) fn parse_decimal(value: &[u8]) -> Option<u64> {
    let plain = matches!(value, [b'0'] | [b'1'..=b'9', ..]) && value.len() <= 18;
    if !plain || !value.iter().all(u8::is_ascii_digit) {
        return None;
    }
    Some(value.iter().fold(0, |sum, &digit| sum * 10 + u64::from(digit - b'0')))
}
