//! The messages that a caller's and a callee's supervisor exchange once their TLS handshake has selected `nova/1`.
//!
//! ```text
//! caller --> Hello (32 bytes: flags, then the call ID padded with zeros)
//!        <-- Reply (1 byte)
//!        <-> payload. If the caller forwards requests to an HTTP port, each has a CALL_ID header, and a
//!            response has a REFUSAL header if the callee's supervisor did not forward the request.
//! ```
//!
//! The caller sends no payload before the reply, so a refused connection can always be retried elsewhere.
//!
//! HTTP/1.1 has neither PING nor GOAWAY, so two rules keep a request from crossing the callee's close:
//!
//! - The caller sends a request within `PROBE_AFTER` of the previous one, or of a `PROBE` that the callee answered.
//! - The callee closes a connection with `Connection: close`, or once it has been idle for `MIN_IDLE_TIME`.

use std::time::Duration;

use http::{HeaderName, HeaderValue};
use nova_audit::{PublicReason, Reason};

/// Request header with the caller's decision ID.
pub(crate) const CALL_ID: HeaderName = HeaderName::from_static("x-nova-call-id");
/// Response header with a [`Refusal`].
pub(crate) const REFUSAL: HeaderName = HeaderName::from_static("x-nova-refusal");
/// Header of an `OPTIONS *` request over HTTP/1.1 that the callee's supervisor answers itself, with an empty 200.
pub(crate) const PROBE: HeaderName = HeaderName::from_static("x-nova-probe");
/// Header of an HTTP/1.1 response that began while the callee's supervisor was still passing the request to the app. That
/// may take long, so the caller sends no other client's request on the connection.
pub(crate) const UPLOADING: HeaderName = HeaderName::from_static("x-nova-uploading");

/// How long after its last use a connection must be probed before it carries a request.
pub(crate) const PROBE_AFTER: Duration = Duration::from_secs(1);
/// How long a callee keeps an idle connection at least. It exceeds [`PROBE_AFTER`] by a margin for delays.
pub(crate) const MIN_IDLE_TIME: Duration = Duration::from_secs(2);

/// Length of an encoded [`Hello`]. A decision ID has at most 29 bytes.
pub const HELLO_LEN: usize = 32;

const FLAG_FORWARDS_REQUESTS: u8 = 1;
const FLAG_HAS_ALTERNATIVES: u8 = 2;

/// The caller's first message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The ID of the caller's decision that opened the connection. May be empty.
    pub call_id: String,
    /// Whether the caller's supervisor writes each request itself. In a tunnel, the app controls every header.
    pub forwards_requests: bool,
    /// Whether the caller can try another replica.
    pub has_alternatives: bool,
}

/// The callee's response to a [`Hello`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// Accepted on an HTTP port, which removes `x-nova-*` headers in both directions.
    Http,
    /// Accepted on a TCP port, where the app reads and writes every byte.
    Opaque,
    Refused(Refusal),
}

/// All that a caller learns about a connection or request that did not reach the app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    Denied,
    Unavailable,
}

impl Hello {
    /// Encodes the message, omitting an invalid call ID.
    pub fn encode(&self) -> [u8; HELLO_LEN] {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let mut bytes = [0; HELLO_LEN];
        bytes[0] =
            flag(self.forwards_requests, FLAG_FORWARDS_REQUESTS) | flag(self.has_alternatives, FLAG_HAS_ALTERNATIVES);
        let id = parse_call_id(self.call_id.as_bytes());
        bytes[1..=id.len()].copy_from_slice(id.as_bytes());
        bytes
    }

    /// Decodes the message, ignoring unknown flags and an invalid call ID.
    pub fn decode([flags, id @ ..]: &[u8; HELLO_LEN]) -> Self {
        Self {
            call_id: parse_call_id(id.split(|byte| *byte == 0).next().unwrap_or_default()).to_owned(),
            forwards_requests: flags & FLAG_FORWARDS_REQUESTS != 0,
            has_alternatives: flags & FLAG_HAS_ALTERNATIVES != 0,
        }
    }
}

impl Reply {
    pub fn encode(self) -> u8 {
        match self {
            Self::Http => b'H',
            Self::Opaque => b'O',
            Self::Refused(Refusal::Denied) => b'D',
            Self::Refused(Refusal::Unavailable) => b'U',
        }
    }

    /// Decodes the message. An unknown value means that the callee is unavailable.
    pub fn decode(byte: u8) -> Self {
        match byte {
            b'H' => Self::Http,
            b'O' => Self::Opaque,
            b'D' => Self::Refused(Refusal::Denied),
            _ => Self::Refused(Refusal::Unavailable),
        }
    }
}

impl Refusal {
    /// Classifies the callee's reason for not forwarding a call. Returns `None` if the request itself is at fault.
    pub(crate) fn from_reason(reason: Reason) -> Option<Self> {
        match reason.public() {
            PublicReason::Denied => Some(Self::Denied),
            PublicReason::Unavailable | PublicReason::UpstreamFailed => Some(Self::Unavailable),
            _ => None,
        }
    }

    /// Returns the reason for the caller's audit record.
    pub(crate) fn caller_reason(self) -> Reason {
        match self {
            Self::Denied => Reason::CalleeDenied,
            Self::Unavailable => Reason::CalleeUnavailable,
        }
    }

    pub(crate) fn to_header(self) -> HeaderValue {
        HeaderValue::from_static(if self == Self::Denied { "denied" } else { "unavailable" })
    }

    pub(crate) fn from_header(value: &[u8]) -> Option<Self> {
        [Self::Denied, Self::Unavailable].into_iter().find(|refusal| refusal.to_header().as_bytes() == value)
    }
}

/// Returns `bytes` if they have the form of a decision ID, and otherwise an empty string.
pub(crate) fn parse_call_id(bytes: &[u8]) -> &str {
    let is_valid = bytes.len() < HELLO_LEN && bytes.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    if is_valid { str::from_utf8(bytes).unwrap_or_default() } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_well_formed_call_ids() {
        let longest = "ffffffffffff-ffffffffffffffff";
        for (sent, received) in [(longest, longest), ("", ""), ("1-2\n", ""), (&"a".repeat(HELLO_LEN), "")] {
            let hello = |id: &str| Hello { call_id: id.to_owned(), forwards_requests: false, has_alternatives: true };
            assert_eq!(Hello::decode(&hello(sent).encode()), hello(received));
        }
        assert_eq!(Hello::decode(&[b'"'; HELLO_LEN]).call_id, "");
    }
}
