//! A connection of an endpoint, from accept to close.
//!
//! ```text
//! Accepted ----identify----> Identified ----decide----> Permit ----dial----> Stream
//! ```
//!
//! Each stage is a type, made only by the step before it. The audit record travels with the connection; dropping a stage
//! anywhere ends the connection and writes its record.

pub mod body;
mod bounds;
mod cut;
mod event;
mod interim;
mod paced;
mod peer;
mod registry;
pub mod reply;
mod taken_back;
mod target;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use nova_engine::input::Direction;

use crate::audit::{AuditSink, RecordKind, Record};
use crate::endpoint::{Admission, Endpoint, EndpointSpec};
use crate::identity::PeerIdentity;

pub use bounds::HttpLimits;
pub use cut::{CloseWatcher, until_closed, until_close_deadline, until_port_close_deadline};
pub use event::ConnectionEvent;
pub use interim::InterimResponses;
pub use peer::PeerWatcher;
pub use registry::{RegistrationGuard, ConnectionInfo, ConnectionRegistry};
pub use taken_back::into_raw_stream;
pub use target::{canonical_path, literal_path};

/// A connection that belongs to an endpoint, counted against its cap, with an open record.
pub struct Accepted {
    /// The endpoint it belongs to.
    pub endpoint: Arc<Endpoint>,
    /// Its spec at accept: what the whole connection is judged by.
    pub spec: Arc<EndpointSpec>,
    /// The connection's record.
    pub record: Record,
    admission: Admission,
}

impl Accepted {
    /// Waits for a place, or refuses the connection when none comes free in time (and records that).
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

    /// A connection that has its place already.
    #[must_use]
    pub fn from_admission(admission: Admission, sink: &Arc<AuditSink>, direction: Direction) -> Self {
        let endpoint = Arc::clone(admission.endpoint());
        // A copy: every request of the connection clones this `Arc`, and must not touch a count that threads share.
        let spec = Arc::new(EndpointSpec::clone(&endpoint.spec()));
        let record = Record::open(sink, RecordKind::Connection, direction, &spec);
        Self { endpoint, spec, record, admission }
    }

    /// The next stage: now it is known who calls.
    #[must_use]
    pub fn identify(mut self, caller: Caller) -> Identified {
        if let Some(peer) = &caller.identity {
            self.record.set_peer(&peer.label(), peer.ca.as_deref());
        }
        if let Some(addr) = caller.addr {
            self.record.set_src(addr);
        }
        Identified { endpoint: self.endpoint, spec: self.spec, record: self.record, caller, admission: self.admission }
    }
}

/// Who calls, as proven by a certificate or given by the host.
#[derive(Debug, Clone)]
pub struct Caller {
    /// From the verified client certificate; none on `tcp` ports and for guests.
    pub identity: Option<PeerIdentity>,
    /// Address the connection came from; none for guests.
    pub addr: Option<SocketAddr>,
}

/// A connection whose caller is known.
pub struct Identified {
    /// The endpoint it belongs to.
    pub endpoint: Arc<Endpoint>,
    /// Its spec at accept.
    pub spec: Arc<EndpointSpec>,
    /// The connection's record.
    pub record: Record,
    /// Who calls.
    pub caller: Caller,
    #[allow(dead_code, reason = "held for its Drop: the connection's place under the cap")]
    admission: Admission,
}
