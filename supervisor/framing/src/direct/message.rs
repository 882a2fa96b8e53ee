//! Request and response heads.

use std::ops::Range;

use http::{Method, StatusCode, Uri, response};

use super::Fields;
use crate::RequestKind;
use crate::index::IndexedHead;
use crate::line::split_start_line;

/// The fields with which a request asks for `100 Continue` or for trailers.
const UNSUPPORTED_FIELDS: [&str; 3] = ["expect", "te", "trailer"];

/// The head of an HTTP/1.1 request.
#[derive(Debug)]
pub struct RequestHead {
    pub method: Method,
    pub uri: Uri,
    pub fields: Fields,
}

/// The head of a response. It is always sent as HTTP/1.1.
#[derive(Debug)]
pub struct ResponseHead {
    pub status: StatusCode,
    /// Private because its bytes also hold the reason phrase.
    fields: Fields,
    reason: Range<usize>,
}

impl RequestHead {
    /// Builds the head at the start of `input`, or returns `None` if the request needs hyper.
    pub(super) fn from_index(head: IndexedHead, input: &[u8]) -> Option<Self> {
        let leaves_http = matches!(head.framing.request_kind, RequestKind::Connect | RequestKind::Upgrade);
        if leaves_http || head.summary.is_escaped || !head.summary.is_http11 {
            return None;
        }

        let fields = Fields::from_section(&input[..head.section.len], head.section.fields);
        if UNSUPPORTED_FIELDS.iter().any(|name| fields.contains(name)) {
            return None;
        }

        let (method, target, _) = split_start_line(&input[head.start_line])?;
        Some(Self { method: Method::from_bytes(method).ok()?, uri: Uri::try_from(target).ok()?, fields })
    }

    /// Appends the request line, in origin form, and the fields.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.method.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(self.uri.path_and_query().map_or("/", |target| target.as_str()).as_bytes());
        out.extend_from_slice(b" HTTP/1.1\r\n");
        self.fields.encode(out);
    }
}

impl ResponseHead {
    /// Builds the head at the start of `input`, or returns `None` if it is not a response.
    pub(super) fn from_index(head: IndexedHead, input: &[u8]) -> Option<Self> {
        let status = StatusCode::from_u16(head.summary.status).ok()?;
        let fields = Fields::from_section(&input[..head.section.len], head.section.fields);

        let Range { start, end } = head.start_line;
        let reason = (start + "HTTP/1.1 200 ".len()).min(end)..end;

        // Clients decode other bytes in different ways, and hyper drops such a phrase too.
        let reason = if fields.text(&reason).is_ascii() { reason } else { 0..0 };
        Some(Self { status, fields, reason })
    }

    /// Returns the reason phrase, which may be empty.
    pub fn reason(&self) -> &[u8] {
        self.fields.text(&self.reason)
    }

    /// Returns the header fields.
    #[inline]
    pub fn fields(&self) -> &Fields {
        &self.fields
    }

    /// Returns the header fields for editing in place.
    #[inline]
    pub fn fields_mut(&mut self) -> &mut Fields {
        &mut self.fields
    }

    /// Appends the status line and the fields.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"HTTP/1.1 ");
        out.extend_from_slice(self.status.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(self.reason());
        out.extend_from_slice(b"\r\n");
        self.fields.encode(out);
    }
}

impl From<response::Parts> for ResponseHead {
    fn from(parts: response::Parts) -> Self {
        let mut fields = Fields::from(&parts.headers);
        let reason = fields.store(parts.status.canonical_reason().unwrap_or_default().as_bytes());
        Self { status: parts.status, fields, reason }
    }
}
