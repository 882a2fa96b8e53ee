//! Detects whether any part of a request was sent, so that the audit record never reports a possibly processed request
//! as denied.

use crate::protocol::framing::{GateHandle, OpenedStreams};

/// A snapshot of a connection's progress, taken before a request is sent on it.
pub enum SendMarker {
    /// The request has the connection to itself.
    Http1 {
        gate: GateHandle,
        /// Number of writes before the request.
        writes: u32,
    },
    /// Other requests share the connection.
    Http2 {
        streams: OpenedStreams,
        /// ID of the last stream opened before the request.
        last_id: u32,
    },
}

impl SendMarker {
    /// Returns whether any of the request may have been sent. On HTTP/2, any newly opened stream is assumed to be the
    /// request's.
    pub(crate) fn was_sent(&self) -> bool {
        match self {
            Self::Http1 { gate, writes } => gate.write_count() != *writes,
            Self::Http2 { streams, last_id } => streams.last_id() != *last_id,
        }
    }
}
