//! Watches for events that close a connection early: drain, termination, ill health, certificate expiry, eviction and
//! policy changes.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use nova_audit::Reason;
use nova_daemon::clock::Deadline;
use nova_identity::PeerIdentity;
use tokio::sync::{Semaphore, watch};
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep_until};

use crate::endpoint::port::{OpenPort, PortStage};
use crate::endpoint::{Endpoint, EndpointStage};
use crate::limits::eviction::EvictionHandle;
use crate::limits::memory;
use crate::policy::active::PolicyCell;
use crate::sync::poll_on_wake;
use crate::tls::PeerVerifier;

/// Time allowed for a connection to finish after its endpoint is closed or suspended.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Age below which a connection to an unhealthy endpoint is kept. A client that has no other replica, or uses a port
/// that still works, then reconnects once a second instead of for every request.
const MIN_UNHEALTHY_AGE: Duration = Duration::from_secs(1);

/// An external event that affects an open connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionEvent {
    /// The policy has changed or the connection has reached its lifetime. Re-authorize it.
    PolicyChanged,
    /// The endpoint or port is draining, or the endpoint is terminating or unhealthy. Finish in-flight requests and
    /// accept no new ones.
    Draining,
    /// The peer's certificate has expired or the connection is being evicted. Shut down gracefully.
    Shutdown(Reason),
    /// The peer's identity is no longer valid, or the connection has held too much memory for too long. Abort
    /// immediately.
    Abort(Reason),
    /// The connection has reached its maximum lifetime. Shut down gracefully.
    LifetimeExpired,
    /// The endpoint or port has closed. Abort immediately.
    Closed,
}

/// Resolves when the endpoint or `port` has closed and the grace period has elapsed. The connection must then be
/// dropped.
pub fn until_close_deadline(endpoint: &Endpoint, port: Option<&OpenPort>) -> impl Future<Output = ()> {
    // The connection is polled first, and a busy one leaves none of the task's budget.
    poll_on_wake(unconstrained(async move {
        match port {
            Some(port) => tokio::select! {
                () = until_closed(endpoint) => {}
                () = port.wait_for(PortStage::Closed) => {}
            },
            None => until_closed(endpoint).await,
        }
        tokio::time::sleep(CLOSE_GRACE_PERIOD).await;
    }))
}

/// Resolves when the endpoint is closed or suspended.
pub async fn until_closed(endpoint: &Endpoint) {
    let mut stage = endpoint.watch_stage();
    // Skip the initial `Waiting` stage. Connections that arrive during it are rejected by a separate stage check.
    let _ = stage.wait_for(|stage| *stage > EndpointStage::Waiting).await;
    let _ = stage.wait_for(|stage| matches!(stage, EndpointStage::Closed | EndpointStage::Waiting)).await;
}

thread_local! {
    /// Serializes re-authorization of this thread's connections.
    static REAUTHORIZE_SEMAPHORE: Rc<Semaphore> = Rc::new(Semaphore::new(1));
}

/// Resolves when this connection may be re-authorized. A policy change wakes every connection, and evaluating them back
/// to back would starve the thread's other tasks.
async fn throttle_reauthorization() {
    let semaphore = REAUTHORIZE_SEMAPHORE.with(Rc::clone);
    let permit = semaphore.acquire().await;
    // Let other ready tasks run first. This connection is then evaluated before the next waiter is polled.
    tokio::task::yield_now().await;
    drop(permit);
}

async fn port_changed(port: &mut Option<watch::Receiver<PortStage>>) {
    // If the sender is gone, the port closes only together with its endpoint.
    let sender_gone = match port {
        Some(port) => port.changed().await.is_err(),
        None => true,
    };
    if sender_gone {
        std::future::pending().await
    }
}

/// Resolves when a connection to an unhealthy endpoint becomes old enough to close.
async fn min_age_reached(app: Option<&AppWatcher>, is_closing: bool) {
    match app {
        Some(app) if !is_closing && app.endpoint.is_unhealthy() => sleep_until(app.keep_until).await,
        _ => std::future::pending().await,
    }
}

async fn peer_event(peer: &mut Option<PeerWatcher>) -> ConnectionEvent {
    match peer {
        Some(peer) => peer.next().await,
        None => std::future::pending().await,
    }
}

async fn revoked(revocation: &mut Option<LocalBoxFuture<'static, ()>>) {
    match revocation {
        Some(revocation) => revocation.await,
        None => std::future::pending().await,
    }
    *revocation = None;
}

async fn eviction_requested(eviction: &mut Option<EvictionHandle>) {
    match eviction {
        Some(eviction) => eviction.evicted().await,
        None => std::future::pending().await,
    }
}

/// Watches the endpoint and port stages, the policy and the peer certificate on behalf of one connection.
pub struct CloseWatcher {
    stage: watch::Receiver<EndpointStage>,
    port: Option<watch::Receiver<PortStage>>,
    policy: watch::Receiver<u64>,
    /// True until the first policy event, which is not throttled.
    is_first_policy_event: bool,
    /// The policy has changed and the connection is queued for re-authorization.
    reauthorization_pending: bool,
    last_stage_event: Option<ConnectionEvent>,
    deferred: Option<ConnectionEvent>,
    peer: Option<PeerWatcher>,
    revocation: Option<LocalBoxFuture<'static, ()>>,
    eviction: Option<EvictionHandle>,
    app: Option<AppWatcher>,
    lifetime: LifetimeTimer,
}

/// Decides when an HTTP client should look for another replica.
struct AppWatcher {
    endpoint: Arc<Endpoint>,
    /// The time until which the connection is kept although the endpoint is unhealthy.
    keep_until: Instant,
    /// Whether the client stays with this replica for as long as its connection is open.
    is_client_pinned: bool,
}

impl AppWatcher {
    /// A terminating endpoint has no minimum age. Every response then announces the close, and no request can cross it.
    fn should_move_client(&self) -> bool {
        let is_terminating = self.is_client_pinned && self.endpoint.is_terminating();
        is_terminating || (self.endpoint.is_unhealthy() && self.keep_until <= Instant::now())
    }
}

/// Timer that fires each time a connection reaches its maximum lifetime.
struct LifetimeTimer {
    lifetime: Option<Duration>,
    /// Whether the connection closes at `deadline` instead of being re-authorized.
    close_on_expiry: bool,
    deadline: Instant,
}

impl LifetimeTimer {
    fn for_endpoint(endpoint: &Endpoint) -> Self {
        let limits = endpoint.spec().limits;
        let deadline = Instant::now() + limits.max_lifetime.unwrap_or_default();
        Self { lifetime: limits.max_lifetime, close_on_expiry: limits.close_at_max_lifetime, deadline }
    }

    async fn expired(&self) {
        match self.lifetime {
            Some(_) => sleep_until(self.deadline).await,
            None => std::future::pending().await,
        }
    }

    fn on_expiry(&mut self) -> ConnectionEvent {
        self.deadline = Instant::now() + self.lifetime.unwrap_or_default();
        if std::mem::take(&mut self.close_on_expiry) {
            ConnectionEvent::LifetimeExpired
        } else {
            ConnectionEvent::PolicyChanged
        }
    }
}

impl CloseWatcher {
    /// Creates a watcher. The policy may have changed during the dial or handshake that followed the decision, so the
    /// first policy event fires immediately and the caller compares revisions.
    pub fn new(endpoint: &Endpoint, policy: &PolicyCell) -> Self {
        let mut policy = policy.watch();
        policy.mark_changed();

        Self {
            stage: endpoint.watch_stage(),
            port: None,
            policy,
            is_first_policy_event: true,
            reauthorization_pending: false,
            last_stage_event: None,
            deferred: None,
            peer: None,
            revocation: None,
            eviction: None,
            app: None,
            lifetime: LifetimeTimer::for_endpoint(endpoint),
        }
    }

    /// Also watches the peer's certificate, if it presented one.
    #[must_use]
    pub(crate) fn with_peer(self, peer: Option<PeerWatcher>) -> Self {
        Self { peer, ..self }
    }

    /// Aborts the connection when `revocation` resolves.
    #[must_use]
    pub(crate) fn with_revocation(self, revocation: impl Future<Output = ()> + 'static) -> Self {
        Self { revocation: Some(Box::pin(revocation)), ..self }
    }

    /// Allows the connection to be evicted while idle to make room for another.
    #[must_use]
    pub(crate) fn with_eviction(self, eviction: EvictionHandle) -> Self {
        Self { eviction: Some(eviction), ..self }
    }

    /// Drains the connection while `endpoint` is unhealthy, so that its client looks for another replica. A client that
    /// is pinned to its connection is also moved once the endpoint is terminating.
    #[must_use]
    pub(crate) fn with_app(self, endpoint: &Arc<Endpoint>, is_client_pinned: bool) -> Self {
        let keep_until = Instant::now() + MIN_UNHEALTHY_AGE;
        Self { app: Some(AppWatcher { endpoint: Arc::clone(endpoint), keep_until, is_client_pinned }), ..self }
    }

    /// Returns a callback that marks the connection busy or idle. A busy connection is not evicted.
    pub(crate) fn activity(&self) -> impl Fn(bool) + use<> {
        let activity = self.eviction.as_ref().map(EvictionHandle::activity);
        move |is_busy| {
            if let Some(activity) = &activity {
                activity.set_busy(is_busy);
            }
        }
    }

    pub(crate) fn disable_eviction(&mut self) {
        self.eviction = None;
    }

    /// Also watches the port that accepted the connection.
    #[must_use]
    pub fn with_port(self, port: &OpenPort) -> Self {
        Self { port: Some(port.watch()), ..self }
    }

    /// Makes `next` report the current stage again, for use when the connection is handed to another handler.
    pub(crate) fn replay_stage(&mut self) {
        self.last_stage_event = None;
    }

    /// Makes `next` report `event` again.
    pub(crate) fn defer(&mut self, event: ConnectionEvent) {
        self.deferred = Some(event);
    }

    /// Maps the current endpoint and port stages to an event.
    fn stage_event(&mut self) -> Option<ConnectionEvent> {
        let stage = *self.stage.borrow_and_update();
        let port = self.port.as_mut().map_or(PortStage::Open, |port| *port.borrow_and_update());
        match (stage, port) {
            // A suspended endpoint has no guest, so its open connections are dead.
            (EndpointStage::Closed | EndpointStage::Waiting, _) | (_, PortStage::Closed) => {
                Some(ConnectionEvent::Closed)
            }
            (EndpointStage::Draining, _) | (_, PortStage::HandedOver | PortStage::Draining) => {
                Some(ConnectionEvent::Draining)
            }
            (EndpointStage::EgressOnly | EndpointStage::Serving, PortStage::Open) => {
                self.app.as_ref()?.should_move_client().then_some(ConnectionEvent::Draining)
            }
        }
    }

    /// Waits for the next event. Cancel-safe, but cheaper to poll again than to restart.
    pub async fn next(&mut self) -> ConnectionEvent {
        if let Some(event) = self.deferred.take() {
            return event;
        }
        tokio::select! {
            biased;
            event = poll_on_wake(self.next_signal()) => event,
            () = memory::until_over_budget_timeout() => ConnectionEvent::Abort(Reason::LimitMemory),
        }
    }

    async fn next_signal(&mut self) -> ConnectionEvent {
        loop {
            let current = self.stage_event();
            if current != self.last_stage_event {
                self.last_stage_event = current;
                if let Some(event) = current {
                    return event;
                }
            }

            tokio::select! {
                biased;
                changed = self.stage.changed() => if changed.is_err() { return ConnectionEvent::Closed },
                () = port_changed(&mut self.port) => {}
                () = min_age_reached(self.app.as_ref(), current.is_some()) => {}
                changed = self.policy.changed(), if !self.reauthorization_pending => match changed {
                    Err(_) => return ConnectionEvent::Closed,
                    Ok(()) if std::mem::take(&mut self.is_first_policy_event) => return ConnectionEvent::PolicyChanged,
                    Ok(()) => self.reauthorization_pending = true,
                },
                () = throttle_reauthorization(), if self.reauthorization_pending => {
                    self.reauthorization_pending = false;
                    return ConnectionEvent::PolicyChanged;
                }
                event = peer_event(&mut self.peer) => return event,
                () = revoked(&mut self.revocation) => return ConnectionEvent::Abort(Reason::PolicyRevoked),
                () = eviction_requested(&mut self.eviction) => return ConnectionEvent::Shutdown(Reason::LimitConnections),
                () = self.lifetime.expired() => return self.lifetime.on_expiry(),
            }
        }
    }
}

/// Watches a peer's certificate for expiry, revocation and removal of its trust anchor.
pub struct PeerWatcher {
    identity: Arc<PeerIdentity>,
    verifier: Arc<PeerVerifier>,
    trust: watch::Receiver<u64>,
    /// Certificate expiry, followed by the end of the grace period.
    expiry: Deadline,
    grace_end: Deadline,
    expiry_reported: bool,
}

impl PeerWatcher {
    /// Creates a watcher. The trust bundle may have changed since the handshake, so the first check runs immediately.
    pub fn new(identity: Arc<PeerIdentity>, verifier: Arc<PeerVerifier>) -> Self {
        let mut trust = verifier.trust().watch();
        trust.mark_changed();
        let expiry = Deadline::at(identity.not_after);
        let grace_end = Deadline::at(identity.not_after + verifier.grace());
        Self { identity, verifier, trust, expiry, grace_end, expiry_reported: false }
    }

    /// Waits for the peer's identity to expire or become untrusted. Cancel-safe.
    async fn next(&mut self) -> ConnectionEvent {
        loop {
            if self.grace_end.is_expired() {
                return ConnectionEvent::Abort(Reason::PeerExpired);
            }

            if self.expiry.is_expired() && !self.expiry_reported {
                self.expiry_reported = true;
                return ConnectionEvent::Shutdown(Reason::PeerExpired);
            }

            let deadline = if self.expiry_reported { self.grace_end } else { self.expiry };
            tokio::select! {
                biased;
                changed = self.trust.changed() => {
                    // The sender is dropped only at process exit.
                    if changed.is_err() {
                        return ConnectionEvent::Closed;
                    }
                    // This ignores expiry, which has its own grace period.
                    if let Err(error) = self.verifier.reverify(&self.identity) {
                        return ConnectionEvent::Abort(error.reason());
                    }
                }
                () = deadline.reached() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::endpoint::table::tests::endpoint;

    const CONNECTIONS: usize = 2000;

    #[tokio::test(start_paused = true)]
    async fn drains_unhealthy_endpoint_after_min_age() {
        let endpoint = endpoint("a", "10.0.0.1", 3);
        let policy = PolicyCell::default();
        endpoint.advance(EndpointStage::Serving);
        let start = Instant::now();
        let mut watcher = CloseWatcher::new(&endpoint, &policy).with_app(&endpoint, true);
        assert_eq!(watcher.next().await, ConnectionEvent::PolicyChanged);

        endpoint.set_unhealthy(true);
        assert_eq!((watcher.next().await, start.elapsed()), (ConnectionEvent::Draining, MIN_UNHEALTHY_AGE));
        assert!(tokio::time::timeout(Duration::from_secs(60), watcher.next()).await.is_err());
    }

    #[tokio::test]
    async fn reauthorization_yields_to_other_tasks() {
        let endpoint = endpoint("a", "10.0.0.1", 3);
        let policy = Rc::new(PolicyCell::default());
        endpoint.advance(EndpointStage::Serving);

        let evaluated = Rc::new(Cell::new(0));
        let local = tokio::task::LocalSet::new();
        for _ in 0..CONNECTIONS {
            let mut watcher = CloseWatcher::new(&endpoint, &policy);
            let evaluated = Rc::clone(&evaluated);
            local.spawn_local(async move {
                while watcher.next().await == ConnectionEvent::PolicyChanged {
                    evaluated.set(evaluated.get() + 1);
                }
            });
        }

        let policy = Rc::clone(&policy);
        let count = Rc::clone(&evaluated);
        let observer = local.spawn_local(async move {
            while count.get() < CONNECTIONS {
                tokio::task::yield_now().await;
            }

            policy.activate(None);
            let mut max_batch = 0;
            while count.get() < 2 * CONNECTIONS {
                let before = count.get();
                tokio::task::yield_now().await;
                max_batch = max_batch.max(count.get() - before);
            }

            max_batch
        });

        let max_batch = local.run_until(observer).await.unwrap();
        assert!(max_batch <= 100, "{max_batch} connections were evaluated without yielding");
        assert_eq!(evaluated.get(), 2 * CONNECTIONS, "expected one evaluation per connection and policy");
    }
}
