//! The request gate: follows HTTP/1 message framing in front of hyper, refuses what two parsers could read in two ways, and
//! spells anew the two things that hyper would refuse or count although they are harmless: targets that are no URIs ([`uri`]) and
//! what apps write beside the size of a chunk.
//!
//! ```text
//!            +--------------------------------------------------------------+
//!            v                                                              |
//!   Head --> Length(n) ----------------------------------------------------> end of message
//!    |  \--> ChunkSize -> ChunkData(n) -> ChunkEnd -> ChunkSize ... Trailers -^   |
//!    |  \--> ToClose (answers only, ends with the connection)                     |
//!    |  \--> (no body) ----------------------------------------------------------^|
//!    |                                                                            v
//!    |  CONNECT or Upgrade asked: Held until the answer decides --> Head | Raw | Closed
//!    +--> Refused (final, nothing is released any more)
//! ```
//!
//! [`Gate`] is sans-io and keeps no bytes: it is shown the first bytes that it has not released yet and says how many of
//! them may go on to the parser behind it. A head, a chunk line or a trailer section is released only when it is whole and
//! verified; body bytes go as they come. [`Exchange`] pairs the requests and the answers of one connection, so that HEAD,
//! CONNECT and upgrades frame their answers rightly. [`io::GatedIo`] puts both around a stream.

mod chunk;
mod closing;
mod counted;
pub(crate) mod deadline;
mod exchange;
mod fault;
mod fields;
mod follow;
mod foreign;
mod frames;
mod handle;
mod head;
mod inserts;
pub mod io;
mod line;
mod refusal;
mod target;
mod uri;

pub use counted::{CountedIo, FloodSignal, OpenedStreams, RejectedStreams};
pub use exchange::{ExchangeTracker, ReadState};
pub use fault::RejectionDiagnostic;
pub use fields::{check_response, check_request, check_trailers};
pub use follow::Gate;
pub use frames::{FloodKind, FrameTracker, PeerRole, StreamRejection};
pub use handle::GateHandle;
pub use inserts::InsertQueue;
pub use nova_daemon::socket_names::is_socket_authority;
pub use refusal::{RejectReason, rejection_response};
pub use uri::{escape_target, unescape_target};

/// What a gate accepts, and how much of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MessageLimits {
    /// Longest head in bytes, from the first byte of its first line to the end of its empty line.
    pub head_bytes: usize,
    /// Most header lines of a head: what hyper's parser holds by default.
    pub fields: usize,
    /// Longest trailer section in bytes; hyper stops at 16 KiB.
    pub trailer_bytes: usize,
    /// Most trailer lines.
    pub trailer_fields: usize,
    /// Most 1xx answers before the final one.
    pub interim_responses: u8,
    /// Most requests of one connection that wait for their answers at a time.
    pub pipelined: usize,
    /// Whether an absolute target may be one of `ws://`: from clients that ask a proxy for a WebSocket.
    pub ws_targets: bool,
    /// From the first byte of a head to its last.
    pub head_timeout: std::time::Duration,
}

impl Default for MessageLimits {
    fn default() -> Self {
        Self {
            head_bytes: 64 * 1024,
            fields: 100,
            trailer_bytes: 8 * 1024,
            trailer_fields: 32,
            interim_responses: 16,
            pipelined: 32,
            ws_targets: false,
            head_timeout: std::time::Duration::from_secs(10),
        }
    }
}

impl MessageLimits {
    /// For the messages that go on from here: a head that was accepted at the limit still fits when it has been given the
    /// headers that we add, of which the longest names two identities of up to 2 KiB, and when its path, of up to 8 KiB, is
    /// escaped.
    #[must_use]
    pub fn for_forwarding(self) -> Self {
        Self { head_bytes: self.head_bytes + 16 * 1024, fields: self.fields + 8, ..self }
    }

    /// What hyper may keep of messages, each way: the longest head fits, and of a body as much as a copy moves at a time. Its own
    /// limit is six times as much, which a peer that reads nothing can make it hold.
    #[must_use]
    pub fn buffer_bytes(self) -> usize {
        self.for_forwarding().head_bytes.max(64 * 1024)
    }
}

/// What a request means for the framing of its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// Nothing special.
    Plain,
    /// HEAD: the answer has no body.
    Head,
    /// CONNECT: a 2xx answer ends HTTP on this connection.
    Connect,
    /// An upgrade other than h2c: a 101 ends HTTP on this connection.
    Upgrade,
}

impl RequestKind {
    /// The meaning of a request's method (an upgrade is not visible in it).
    #[must_use]
    pub fn from_method(method: &http::Method) -> Self {
        match *method {
            http::Method::HEAD => Self::Head,
            http::Method::CONNECT => Self::Connect,
            _ => Self::Plain,
        }
    }
}

/// One step of a gate: at most one event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GateStep {
    /// Bytes at the front of the input that may go on.
    pub release: usize,
    /// What happened at the end of them.
    pub event: GateEvent,
}

/// What a step came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateEvent {
    /// Nothing more can be said without more input.
    NeedMore,
    /// A request head is complete.
    Request(RequestKind),
    /// The head of a final answer, or of a 1xx when `interim`, is complete.
    Response {
        /// A 1xx: the final answer is still to come.
        interim: bool,
    },
    /// A message is complete, body and trailers too.
    End,
    /// HTTP is over on this connection: everything from here on goes unscanned.
    Raw,
}

/// What [`Gate::feed`] came to over a whole input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct FeedProgress {
    /// Bytes at the front of the input that may go on. Show the rest again, with what follows it.
    pub release: usize,
    /// Heads completed.
    pub heads: usize,
    /// Messages completed.
    pub messages: usize,
    /// Why nothing after `release` will ever go on.
    pub rejection: Option<RejectReason>,
}
