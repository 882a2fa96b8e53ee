//! Whether anything of a request has left, for its record: one that may have been acted on is never called refused.

use crate::protocol::framing::{GateHandle, OpenedStreams};

/// How far a connection was before a request was handed to it.
pub enum SendMarker {
    /// HTTP/1.1: the request is alone on its connection.
    Http1 {
        /// The connection's gate.
        gate: GateHandle,
        /// Number of writes before the request.
        writes: u32,
    },
    /// HTTP/2: other requests share the connection.
    Http2 {
        /// The connection's streams.
        streams: OpenedStreams,
        /// The last stream before the request.
        last_id: u32,
    },
}

impl SendMarker {
    /// Whether a byte of the request has left, or may have: on HTTP/2 the next stream is taken for the request's own.
    #[must_use]
    pub fn was_sent(&self) -> bool {
        match self {
            Self::Http1 { gate, writes } => gate.write_count() != *writes,
            Self::Http2 { streams, last_id } => streams.last_id() != *last_id,
        }
    }
}
