//! The addresses of one destination as one endpoint sees them: which is next in turn, and which are ejected.
//!
//! ```text
//! ready --failure--> ejected --backoff ends--> probed by one call --success--> ready
//!                       ^-----------------------------/ failure: the backoff doubles
//! ```
//!
//! The state is shared by all threads but never between endpoints, so no caller can eject an address for another.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_audit::{DetailCode, Reason};

use crate::sync::lock;

/// Maximum addresses in use per destination. A larger workload is served by a stable subset.
const MAX_ADDRESSES: usize = 256;
/// Bounds of the time until an ejected address is probed. A probe costs little, so the maximum is short.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(8);
/// How long an address must work before its backoff starts again at the minimum.
const BACKOFF_RESET_INTERVAL: Duration = Duration::from_secs(30);
/// How often a workload that is being called is resolved again. Within its TTL, the DNS cache responds.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Details of a failed dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpstreamDialError {
    /// Written to the audit record and reported to the client.
    pub reason: Reason,
    /// Written only to the audit record.
    pub detail: Option<DetailCode>,
    /// The address that was denied or last attempted.
    pub addr: Option<SocketAddr>,
}

/// An endpoint's ejections, by reason.
pub(super) type EjectionCounts = Arc<Mutex<HashMap<Reason, u64>>>;

/// The current addresses of a destination.
pub(crate) struct AddressSet {
    state: Mutex<SetState>,
    ejections: EjectionCounts,
}

#[derive(Default)]
struct SetState {
    addresses: Vec<Arc<Address>>,
    /// Addresses of the name that the SSRF guard rejected.
    forbidden: Vec<UpstreamDialError>,
    /// Index of the address that is next in turn.
    cursor: usize,
    /// When the workload was last resolved. `None` for an external host.
    refreshed_at: Option<Instant>,
    /// Version of the address table at the last refresh.
    version: u64,
    is_refreshing: bool,
}

/// One address of a destination, and its health.
pub struct Address {
    addr: SocketAddr,
    is_ejected: AtomicBool,
    /// The most recent ejection, which outlives its end so that a flapping address backs off.
    ejection: Mutex<Option<Ejection>>,
    /// Incremented to retire all open connections.
    epoch: AtomicU64,
    /// Requests that await their response head.
    pending: AtomicUsize,
    calls: AtomicU64,
    successes: AtomicU64,
    /// Total duration of the attempts that were abandoned since the last success.
    abandoned: Mutex<Duration>,
    ejections: EjectionCounts,
}

#[derive(Clone, Copy)]
struct Ejection {
    failure: UpstreamDialError,
    backoff: Duration,
    probe_at: Instant,
}

/// A guard that counts a call towards the load of its address.
pub(crate) struct PendingCall(Arc<Address>);

impl AddressSet {
    pub(super) fn new(ejections: EjectionCounts) -> Self {
        Self { state: Mutex::default(), ejections }
    }

    /// Replaces the addresses of a workload, and retires the connections to those that left. Returns the new list.
    pub(crate) fn set_replicas(&self, resolved: &[SocketAddr], forbidden: Vec<UpstreamDialError>) -> Vec<Arc<Address>> {
        let mut new: HashSet<_> = resolved.iter().collect();
        let mut state = lock(&self.state);

        // The remaining addresses keep their order, so that each still gets its turn.
        for left in state.addresses.extract_if(.., |address| !new.remove(&address.addr)) {
            left.retire();
        }

        let added = resolved.iter().filter(|addr| new.remove(addr)).take(MAX_ADDRESSES - state.addresses.len());
        state.addresses.extend(added.map(|addr| self.new_address(*addr)));
        state.forbidden = forbidden;
        state.refreshed_at = Some(Instant::now());
        state.addresses.clone()
    }

    /// Replaces the addresses of an external host and returns them in the given order. Open connections are kept,
    /// because a CDN responds with different addresses each time.
    pub(crate) fn set_external(&self, resolved: &[SocketAddr]) -> Vec<Arc<Address>> {
        let mut state = lock(&self.state);
        let known = |addr| state.addresses.iter().find(|address| address.addr == addr).cloned();
        let addresses = resolved.iter().take(MAX_ADDRESSES);
        let addresses: Vec<_> = addresses.map(|addr| known(*addr).unwrap_or_else(|| self.new_address(*addr))).collect();
        *state = SetState { addresses: addresses.clone(), ..SetState::default() };
        addresses
    }

    pub(crate) fn addresses(&self) -> Vec<Arc<Address>> {
        lock(&self.state).addresses.clone()
    }

    /// Returns the addresses of a workload that was called within `max_age`.
    pub(super) fn active_replicas(&self, max_age: Duration) -> Vec<Arc<Address>> {
        let state = lock(&self.state);
        if state.refreshed_at.is_some_and(|at| at.elapsed() < max_age) { state.addresses.clone() } else { Vec::new() }
    }

    /// Chooses the address for a call: the less loaded of the next two in turn, or an ejected one that is due for a
    /// probe. Returns `None` if all are ejected or in `tried`.
    ///
    /// This is the power of two choices with a rotation in place of random draws, so that sequential calls spread
    /// evenly.
    pub(crate) fn pick(&self, tried: &[SocketAddr], now: Instant) -> Option<Arc<Address>> {
        let mut state = lock(&self.state);
        let addresses = &state.addresses;
        let len = state.addresses.len();
        let in_turn = (0..len).map(|offset| (state.cursor + offset) % len);
        let mut untried = in_turn.filter(|index| !tried.contains(&addresses[*index].addr));

        // A retry has few attempts left, so it does not probe.
        let may_probe = |index: usize| tried.is_empty() && addresses[index].claim_probe(now);
        let first = untried.find(|index| !addresses[*index].is_ejected() || may_probe(*index))?;
        let load = |index: usize| addresses[index].pending.load(Ordering::Relaxed);
        let second = untried.find(|index| !addresses[*index].is_ejected());
        let chosen = second.filter(|second| !addresses[first].is_ejected() && load(*second) < load(first));
        let chosen = chosen.unwrap_or(first);
        state.cursor = chosen + 1;
        Some(Arc::clone(&state.addresses[chosen]))
    }

    /// Returns whether an address is neither ejected nor in `tried`.
    pub(crate) fn has_ready(&self, tried: &[SocketAddr]) -> bool {
        lock(&self.state).addresses.iter().any(|address| !address.is_ejected() && !tried.contains(&address.addr))
    }

    /// Returns whether any address, even an ejected one, is not in `tried`.
    pub(crate) fn has_untried(&self, tried: &[SocketAddr]) -> bool {
        lock(&self.state).addresses.iter().any(|address| !tried.contains(&address.addr))
    }

    /// Returns why addresses are out of use, for up to `limit` that are forbidden or ejected.
    pub(crate) fn unusable(&self, limit: usize) -> Vec<UpstreamDialError> {
        let state = lock(&self.state);
        let ejected = state.addresses.iter().filter_map(|address| address.failure());
        ejected.chain(state.forbidden.iter().copied()).take(limit).collect()
    }

    /// Returns whether the caller should resolve the workload again, in which case it must call
    /// [`AddressSet::end_refresh`]. `version` is that of the address table.
    pub(crate) fn begin_refresh(&self, version: u64) -> bool {
        let mut state = lock(&self.state);
        let is_due = state.refreshed_at.is_some_and(|at| state.version != version || at.elapsed() >= REFRESH_INTERVAL);
        if !is_due || state.is_refreshing {
            return false;
        }

        state.is_refreshing = true;
        state.version = version;
        state.refreshed_at = Some(Instant::now());
        true
    }

    pub(crate) fn end_refresh(&self) {
        lock(&self.state).is_refreshing = false;
    }

    fn new_address(&self, addr: SocketAddr) -> Arc<Address> {
        Arc::new(Address {
            addr,
            is_ejected: AtomicBool::new(false),
            ejection: Mutex::new(None),
            epoch: AtomicU64::new(0),
            pending: AtomicUsize::new(0),
            calls: AtomicU64::new(0),
            successes: AtomicU64::new(0),
            abandoned: Mutex::default(),
            ejections: Arc::clone(&self.ejections),
        })
    }
}

impl Address {
    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub(crate) fn is_ejected(&self) -> bool {
        self.is_ejected.load(Ordering::Relaxed)
    }

    /// Returns whether the address is ejected and not yet due for a probe.
    pub(crate) fn is_backing_off(&self, now: Instant) -> bool {
        self.is_ejected() && lock(&self.ejection).is_some_and(|ejection| now < ejection.probe_at)
    }

    /// Returns why the address is ejected, if it is.
    pub(crate) fn failure(&self) -> Option<UpstreamDialError> {
        if !self.is_ejected() {
            return None;
        }

        lock(&self.ejection).map(|ejection| ejection.failure)
    }

    /// Returns a counter that changes when the open connections must take no more requests.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Returns the number of requests and tunnels that were sent to the address.
    pub(super) fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Returns how often [`Address::report_success`] was called.
    pub(crate) fn successes(&self) -> u64 {
        self.successes.load(Ordering::Relaxed)
    }

    pub(crate) fn start_call(self: &Arc<Self>) -> PendingCall {
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.pending.fetch_add(1, Ordering::Relaxed);
        PendingCall(Arc::clone(self))
    }

    /// Ends any ejection, after a successful dial or probe.
    pub(crate) fn report_success(&self) {
        self.successes.fetch_add(1, Ordering::Relaxed);
        self.is_ejected.store(false, Ordering::Relaxed);
        self.forget_abandoned();
    }

    /// Resets the total of [`Address::report_abandoned`], because the server has answered.
    pub(crate) fn forget_abandoned(&self) {
        *lock(&self.abandoned) = Duration::ZERO;
    }

    /// Records an attempt that was abandoned after `waited`, and returns the total since the last success.
    pub(crate) fn report_abandoned(&self, waited: Duration) -> Duration {
        let mut total = lock(&self.abandoned);
        *total += waited;
        *total
    }

    /// Ejects the address because a connection stopped responding, and retires the other connections to it.
    pub(crate) fn report_dead(&self) {
        self.retire();
        self.eject(Reason::UpstreamTimeout, Some(DetailCode::DeadConnection), Instant::now());
    }

    /// Takes the address out of turn. Failures within one backoff period count once.
    pub(crate) fn eject(&self, reason: Reason, detail: Option<DetailCode>, now: Instant) {
        let failure = UpstreamDialError { reason, detail, addr: Some(self.addr) };
        let mut ejection = lock(&self.ejection);
        let was_ejected = self.is_ejected.swap(true, Ordering::Relaxed);
        *ejection = Some(match *ejection {
            Some(last) if was_ejected && now < last.probe_at => Ejection { failure, ..last },
            Some(last) if now < last.probe_at + BACKOFF_RESET_INTERVAL => Ejection { failure, ..last.extended(now) },
            _ => Ejection { failure, backoff: MIN_BACKOFF, probe_at: now + MIN_BACKOFF },
        });

        if !was_ejected {
            tracing::debug!(addr = %self.addr, reason = reason.as_str(), detail = detail.map(DetailCode::as_str), "address ejected");
            *lock(&self.ejections).entry(reason).or_default() += 1;
        }
    }

    fn retire(&self) {
        self.epoch.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns whether a probe is due. The next one is scheduled now, since the client may cancel this one.
    fn claim_probe(&self, now: Instant) -> bool {
        let mut ejection = lock(&self.ejection);
        let due = ejection.as_mut().filter(|ejection| ejection.probe_at <= now);
        due.map(|ejection| *ejection = ejection.extended(now)).is_some()
    }
}

impl Ejection {
    fn extended(self, now: Instant) -> Self {
        let backoff = (self.backoff * 2).min(MAX_BACKOFF);
        Self { backoff, probe_at: now + backoff, ..self }
    }
}

impl PartialEq for Address {
    fn eq(&self, other: &Self) -> bool {
        self.addr == other.addr
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
