//! The validator: a request smuggling defense that tracks HTTP/1 message framing in front of hyper and rejects anything
//! that two parsers could interpret differently.
//!
//! It also normalizes two harmless constructs that hyper would reject or count against its limits: request targets that
//! are not valid URIs, and chunk extensions sent by apps.
//!
//! ```text
//!            +--------------------------------------------------------------+
//!            v                                                              |
//!   Head --> Length(n) ----------------------------------------------------> end of message
//!    |  \--> ChunkSize -> ChunkData(n) -> ChunkEnd -> ChunkSize ... Trailers -^   |
//!    |  \--> until close (responses only)                                         |
//!    |  \--> (no body) ----------------------------------------------------------^|
//!    |                                                                            v
//!    |  CONNECT or Upgrade: Held until the response decides --> Head | Raw | Closed
//!    +--> Rejected (terminal: nothing more is released)
//! ```
//!
//! [`Validator`] is sans-io and does no buffering. It is given the unreleased input and returns how many bytes may be
//! passed to the next parser. A head, chunk-size line or trailer section is released only once it is complete and
//! valid, while body bytes are released as they arrive.
//!
//! [`ExchangeTracker`] pairs the requests and responses of one connection, so that responses to HEAD, CONNECT and
//! upgrades are framed correctly. [`io::ValidatedIo`] wraps both around a stream. Behind it is either hyper or a
//! [`direct::Connection`], which uses the validator's results instead of parsing the messages again.
//!
//! For HTTP/2, [`CountedIo`] follows the frames of a connection to detect floods, and [`check_request`] validates the
//! decoded fields.

mod chunk;
mod closing;
mod counted;
pub mod deadline;
mod diagnostic;
pub mod direct;
mod exchange;
mod fields;
mod frames;
mod handle;
mod head;
mod index;
mod inserts;
pub mod io;
mod line;
mod rejection;
mod sniff;
mod target;
mod tracker;
mod uri;

pub use closing::lingering_close;
pub use counted::{CountedIo, FloodSignal, OpenedStreams, RejectedStreams};
pub use diagnostic::RejectionDiagnostic;
pub use exchange::{ExchangeTracker, ReadState};
pub use fields::serialized_len;
pub use fields::{check_request, check_response, check_trailers};
pub use frames::StreamBudget;
pub use frames::{FloodReason, FrameTracker, PeerActivity, PeerRole, StreamRejection};
pub use handle::ValidatorHandle;
pub use inserts::InsertQueue;
pub use nova_daemon::net::authority_rewrite::is_socket_authority;
pub use rejection::{RejectReason, rejection_response};
pub use tracker::Validator;
pub use uri::{escape_target, unescape_target};

/// The bytes that each field adds to the size of an HTTP/2 head (RFC 9113, section 6.5.2).
const FIELD_OVERHEAD: usize = 32;

/// Limits on the HTTP messages that a validator accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MessageLimits {
    /// Maximum head size in bytes, from the start line through the terminating empty line. It also applies to a trailer
    /// section, and to all interim (1xx) responses to one request together.
    pub head_bytes: usize,
    /// Maximum number of fields in the head or the trailers of a request. The default matches hyper's.
    pub fields: usize,
    /// Maximum number of pipelined requests awaiting a response.
    pub pipelined: usize,
    /// Whether absolute-form targets may use `ws://`, as WebSocket clients send to a proxy.
    pub ws_targets: bool,
    /// Timeout from the first to the last byte of a request head.
    pub head_timeout: std::time::Duration,
}

impl Default for MessageLimits {
    fn default() -> Self {
        Self {
            head_bytes: 64 * 1024,
            fields: 100,
            pipelined: 32,
            ws_targets: false,
            head_timeout: std::time::Duration::from_secs(10),
        }
    }
}

impl MessageLimits {
    /// Returns the limits for forwarded messages.
    ///
    /// These leave room for the headers that we add (the longest holds two identities of up to 2 KiB) and for
    /// percent-encoding a path of up to 8 KiB.
    #[must_use]
    pub(crate) fn for_forwarding(self) -> Self {
        Self { head_bytes: self.head_bytes + 16 * 1024, fields: self.fields + 8, ..self }
    }

    /// Returns the number of fields that a head or a trailer section may have.
    ///
    /// A response may have as many as HTTP/2 would fit into [`Self::head_bytes`].
    pub fn max_fields(&self, is_request: bool) -> usize {
        if is_request { self.fields } else { self.fields.max(self.head_bytes / FIELD_OVERHEAD) }
    }

    /// Returns hyper's buffer size per direction, enough for the largest head or one copy buffer of body data.
    ///
    /// hyper's default is six times larger, and a peer that stops reading can force it to fill.
    pub fn buffer_bytes(self) -> usize {
        self.for_forwarding().head_bytes.max(64 * 1024)
    }
}

/// The effect of a request on the framing of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// No effect.
    Plain,
    /// HEAD: the response has no body.
    Head,
    /// CONNECT: a 2xx response turns the connection into a tunnel.
    Connect,
    /// An upgrade other than h2c: a 101 response switches protocols.
    Upgrade,
}

impl RequestKind {
    /// Classifies a request by its method alone, which cannot detect upgrades.
    #[inline]
    pub(crate) fn from_method(method: &http::Method) -> Self {
        match *method {
            http::Method::HEAD => Self::Head,
            http::Method::CONNECT => Self::Connect,
            _ => Self::Plain,
        }
    }
}

/// The result of advancing a validator by at most one event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValidatorStep {
    /// Number of leading input bytes that may be forwarded.
    pub release: usize,
    /// The event at the end of the released bytes.
    pub event: ValidatorEvent,
}

/// A framing event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValidatorEvent {
    /// More input is needed.
    NeedMore,
    /// A request head is complete.
    Request(RequestKind),
    /// A response head is complete. If it is `interim` (1xx), the final response is still to come.
    Response { interim: bool },
    /// A message is complete, including its body and trailers.
    End,
    /// The connection has switched protocols. All further bytes pass through unchecked.
    Raw,
}

/// The result of [`Validator::feed`] for a whole input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct FeedProgress {
    /// Number of leading input bytes that may be forwarded. Pass the remainder again along with new data.
    pub release: usize,
    /// Number of heads completed.
    pub heads: usize,
    /// Number of messages completed.
    pub messages: usize,
    /// If set, the input was rejected and nothing after `release` will ever be forwarded.
    pub rejection: Option<RejectReason>,
}
