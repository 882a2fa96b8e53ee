//! Chooses the address for each HTTP request, and keeps the addresses of busy workloads current.
//!
//! Requests to a workload take turns among its ready addresses. Requests to an external host use any open connection,
//! since its addresses usually belong to one load balancer.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt;
use nova_audit::SkipAction;

use super::Dialer;
use super::keepalive::PROBE_TIMEOUT;
use crate::audit::Entry;
use crate::authz::Permit;
use crate::endpoint::Endpoint;
use crate::limits::addresses::{Address, AddressSet};
use crate::limits::circuit_breaker::Destination;
use crate::limits::memory;
use crate::net::stream::Stream;

/// Maximum addresses that a record lists only because they were already out of use.
const MAX_UNUSABLE_LISTED: usize = 4;

/// The addresses that one request prefers and avoids.
#[derive(Default)]
pub struct Selection {
    preferred: Option<Arc<Address>>,
    /// Whether `preferred` was chosen although it is ejected.
    is_probe: bool,
    /// The addresses of earlier attempts.
    pub(super) tried: Vec<SocketAddr>,
}

impl Selection {
    /// Chooses the next address of `addresses`.
    pub(super) fn pick(&mut self, addresses: &AddressSet) {
        self.preferred = addresses.pick(&self.tried, Instant::now());
        self.is_probe = self.preferred.as_ref().is_some_and(|address| address.is_ejected());
    }

    /// Returns the chosen address, unless it was ejected while the request waited.
    pub(super) fn preferred(&self) -> Option<&Arc<Address>> {
        self.preferred.as_ref().filter(|address| self.is_probe || !address.is_ejected())
    }

    /// Returns a selection that avoids the same addresses and prefers none, unless that is what `self` is.
    pub(super) fn without_preference(&self) -> Option<Self> {
        self.preferred.is_some().then(|| Self { tried: self.tried.clone(), ..Self::default() })
    }

    /// Makes later attempts avoid `addr`.
    pub(crate) fn avoid(&mut self, addr: Option<SocketAddr>) {
        self.preferred = None;
        self.tried.extend(addr);
    }

    /// Returns whether the request may use an open connection to `peer`, one of the addresses of `destination`.
    pub(super) fn accepts(&self, peer: &Peer, destination: &Destination) -> bool {
        if peer.is_retired() {
            return false;
        }
        if let Some(preferred) = self.preferred() {
            return Arc::ptr_eq(preferred, &peer.address);
        }

        let is_ready = !peer.address.is_ejected() && !self.tried.contains(&peer.address.addr());
        is_ready || !destination.addresses.has_ready(&self.tried)
    }
}

/// The address at the far end of a pooled connection.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) address: Arc<Address>,
    epoch: u64,
}

impl Peer {
    /// Returns the peer of a new connection, or `None` if it leads to a guest.
    pub(super) fn of(stream: &Stream) -> Option<Self> {
        stream.address().map(|address| Self { address: Arc::clone(address), epoch: address.epoch() })
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.address, &other.address) && self.epoch == other.epoch
    }

    /// Returns whether the address has left its workload, or another connection to it has died.
    pub(super) fn is_retired(&self) -> bool {
        self.epoch != self.address.epoch()
    }
}

/// A guard for the probe of an idle connection. Unless it is finished, dropping it counts against the address.
///
/// A client may give up before its probe times out, so the waits of unanswered probes add up.
pub(super) struct PendingProbe<'a> {
    peer: Option<&'a Peer>,
    started_at: Instant,
}

impl<'a> PendingProbe<'a> {
    pub(super) fn start(peer: Option<&'a Peer>) -> Self {
        Self { peer, started_at: Instant::now() }
    }

    /// Records that the server has answered, or else closed the connection, and returns `is_alive`.
    pub(super) fn finish(&mut self, is_alive: bool) -> bool {
        if let Some(peer) = self.peer.take().filter(|_| is_alive) {
            peer.address.forget_abandoned();
        }
        is_alive
    }
}

impl Drop for PendingProbe<'_> {
    fn drop(&mut self) {
        // An earlier probe may already have retired this connection, and the address may have newer ones.
        if let Some(peer) = self.peer.filter(|peer| !peer.is_retired())
            && peer.address.report_abandoned(self.started_at.elapsed()) >= PROBE_TIMEOUT
        {
            peer.address.report_dead();
        }
    }
}

impl Dialer {
    /// Resolves the workload of `permit` again if that is due. A DNS query does not delay the current request.
    pub(super) fn refresh(self: &Rc<Self>, permit: &Permit, caller: &Arc<Endpoint>, destination: &Arc<Destination>) {
        let version = self.endpoints.addresses().load().version();
        if !destination.addresses.begin_refresh(version) {
            return;
        }

        let dialer = Rc::clone(self);
        let permit = permit.clone();

        let caller = Arc::clone(caller);
        let destination = Arc::clone(destination);
        let mut task = Box::pin(async move {
            // If the lookup fails, the current addresses stay in use.
            let _ = dialer.resolve_destination(&permit, &caller, &destination.addresses, &mut None).await;
            destination.addresses.end_refresh();
        });

        if task.as_mut().now_or_never().is_none() {
            tokio::task::spawn_local(memory::with_new_account(task));
        }
    }
}

/// Lists in `record` the addresses that are forbidden or ejected.
pub(super) fn record_unusable(addresses: &AddressSet, record: &mut Entry) {
    for failure in addresses.unusable(MAX_UNUSABLE_LISTED) {
        record.add_skipped(failure.addr, SkipAction::Skipped, failure.reason, failure.detail);
    }
}
