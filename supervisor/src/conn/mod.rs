//! The lifecycle of an endpoint's connection, from accept to close.
//!
//! ```text
//! Accepted ----identify----> Identified ----decide----> Permit ----dial----> Stream
//! ```
//!
//! Each stage is a type that only the preceding step can construct. The audit record travels with the connection, so
//! dropping any stage closes the connection and writes its record.

pub(crate) mod body;
mod close_watcher;
pub(crate) mod direct;
mod exchange;
mod expect;
mod interim;
mod limits;
mod meter;
mod registry;
pub(crate) mod reply;
mod target;
mod timer;
pub(crate) mod write_batch;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use nova_audit::{Direction, RecordKind};
use nova_framing::io::ValidatedIo;
use nova_identity::PeerIdentity;

use crate::audit::{AuditSink, Record};
use crate::cause::log_cause;
use crate::endpoint::{Admission, Endpoint, EndpointSpec};
use crate::net::stream::PrefixedStream;

pub use close_watcher::{CloseWatcher, ConnectionEvent, PeerWatcher, until_close_deadline, until_closed};
pub(crate) use exchange::{Exchange, InFlight, log_slow_exchanges};
pub use interim::InterimResponses;
pub use limits::HttpLimits;
pub use registry::{ConnectionInfo, ConnectionRegistry, RegistrationGuard};
pub(crate) use target::RequestTarget;
pub use timer::ConnectionTimer;

/// A connection that was admitted under its endpoint's limit, with an open audit record.
pub struct Accepted {
    pub endpoint: Arc<Endpoint>,
    /// The endpoint's spec at accept time, which applies for the whole connection.
    pub spec: Arc<EndpointSpec>,
    pub record: Record,
    admission: Admission,
}

impl Accepted {
    /// Waits for admission. If that times out, writes a denial record and returns `None`.
    pub async fn new(
        endpoint: &Arc<Endpoint>,
        sink: &Arc<AuditSink>,
        direction: Direction,
        peer_addr: SocketAddr,
    ) -> Option<Self> {
        let accepted_at = Instant::now();
        match endpoint.admit(Some(peer_addr.ip())).await {
            Ok(admission) => {
                let mut accepted = Self::from_admission(admission, sink, direction);
                accepted.record.set_start_time(accepted_at);
                accepted.record.set_src(peer_addr);
                Some(accepted)
            }
            Err(error) => {
                let mut record = Record::open(sink, RecordKind::Connection, direction, &endpoint.spec());
                record.set_start_time(accepted_at);
                record.set_src(peer_addr);
                record.deny(error.into());
                None
            }
        }
    }

    /// Wraps a connection that has already been admitted.
    pub(crate) fn from_admission(admission: Admission, sink: &Arc<AuditSink>, direction: Direction) -> Self {
        let endpoint = Arc::clone(admission.endpoint());
        // Copy the spec: every request clones this `Arc`, and must not contend on a reference count shared with other
        // threads.
        let spec = Arc::new(EndpointSpec::clone(&endpoint.spec()));
        let record = Record::open(sink, RecordKind::Connection, direction, &spec);
        Self { endpoint, spec, record, admission }
    }

    /// Advances to the next stage once the caller is known.
    pub fn identify(mut self, caller: Caller) -> Identified {
        if let Some(peer) = &caller.identity {
            self.record.set_peer(peer.label().into(), peer.ca.as_deref());
        }
        if let Some(addr) = caller.addr {
            self.record.set_src(addr);
        }
        Identified { endpoint: self.endpoint, spec: self.spec, record: self.record, caller, admission: self.admission }
    }
}

/// The caller of a connection, as proven by a certificate or reported by the kernel.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The identity in the verified client certificate. `None` on `tcp` ports and for guests.
    pub identity: Option<Arc<PeerIdentity>>,
    /// The source address. `None` for guests.
    pub addr: Option<SocketAddr>,
}

/// A connection whose caller is known.
pub struct Identified {
    pub endpoint: Arc<Endpoint>,
    /// The endpoint's spec at accept time.
    pub spec: Arc<EndpointSpec>,
    pub record: Record,
    pub caller: Caller,
    #[allow(dead_code, reason = "held for its Drop, which releases the connection's reservation")]
    admission: Admission,
}

/// Recovers the stream from hyper after a CONNECT or a 101 response, prefixed with any bytes already read from it.
/// Returns `None` if the upgrade failed.
pub async fn into_raw_stream(upgrade: OnUpgrade) -> Option<PrefixedStream> {
    let upgraded = upgrade.await.inspect_err(|error| log_cause!(error, "protocol upgrade failed")).ok()?;
    let parts = upgraded.downcast::<TokioIo<ValidatedIo<PrefixedStream>>>().ok()?;
    Some(upgraded_stream(parts.io.into_inner(), parts.read_buf))
}

/// Unwraps a stream that has left HTTP. `read_buf` holds the bytes that hyper has read beyond the last head.
pub(crate) fn upgraded_stream(io: ValidatedIo<PrefixedStream>, read_buf: Bytes) -> PrefixedStream {
    let (stream, buffered) = io.into_parts();
    let (unread, stream) = stream.into_parts();
    // Concatenate in wire order: hyper's read buffer, the validator's buffer, then the unread part of the old prefix.
    PrefixedStream::new([read_buf, buffered, unread].concat().into(), stream)
}
