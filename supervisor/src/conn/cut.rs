//! When a connection must end before its peers say so: its endpoint closes, or the policy changed.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::event::ConnectionEvent;
use super::peer::PeerWatcher;
use crate::endpoint::port::{OpenPort, PortStage};
use crate::endpoint::{Endpoint, EndpointStage};
use crate::limits::eviction::EvictionHandle;
use crate::limits::memory;
use crate::policy::active::PolicyCell;
use crate::reason::Reason;

/// How long a connection may take to end by itself once its endpoint is closed or suspended.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Resolves when a connection of the endpoint should have ended by itself and must be dropped.
pub async fn until_close_deadline(endpoint: &Endpoint) {
    until_closed(endpoint).await;
    tokio::time::sleep(CLOSE_GRACE_PERIOD).await;
}

/// Resolves when the endpoint is closed or suspended.
pub async fn until_closed(endpoint: &Endpoint) {
    let mut stage = endpoint.watch_stage();
    // A connection that comes before the endpoint serves anything is refused elsewhere, by a look at the stage.
    let _ = stage.wait_for(|stage| *stage > EndpointStage::Waiting).await;
    let _ = stage.wait_for(|stage| matches!(stage, EndpointStage::Closed | EndpointStage::Waiting)).await;
}

/// Resolves when a connection to the port should have ended by itself and must be dropped.
pub async fn until_port_close_deadline(port: &OpenPort) {
    port.wait_for(PortStage::Closed).await;
    tokio::time::sleep(CLOSE_GRACE_PERIOD).await;
}

thread_local! {
    /// Lets the connections of this thread be decided again one at a time.
    static REAUTHORIZE_SEMAPHORE: Rc<Semaphore> = Rc::new(Semaphore::new(1));
}

/// Resolves when this connection may be decided again. A new policy wakes all connections, and a thread that decided on
/// one after the other would have no time for anybody else meanwhile.
async fn throttle_reauthorization() {
    let semaphore = REAUTHORIZE_SEMAPHORE.with(Rc::clone);
    let permit = semaphore.acquire().await;
    // Other tasks that wait for the thread run first. This connection is then decided before the next one has its turn.
    tokio::task::yield_now().await;
    drop(permit);
}

async fn port_changed(port: &mut Option<watch::Receiver<PortStage>>) {
    // A port that nobody can end any more ends with its endpoint.
    let sender_gone = match port {
        Some(port) => port.changed().await.is_err(),
        None => true,
    };
    if sender_gone {
        std::future::pending().await
    }
}

async fn peer_event(peer: &mut Option<PeerWatcher>) -> ConnectionEvent {
    match peer {
        Some(peer) => peer.next().await,
        None => std::future::pending().await,
    }
}

async fn eviction_requested(eviction: &mut Option<EvictionHandle>) {
    match eviction {
        Some(eviction) => eviction.evicted().await,
        None => std::future::pending().await,
    }
}

/// Watches the stages of an endpoint and its port, the policy and the caller's certificate for one connection.
pub struct CloseWatcher {
    stage: watch::Receiver<EndpointStage>,
    port: Option<watch::Receiver<PortStage>>,
    policy: watch::Receiver<u64>,
    /// No policy event was returned yet: the first one waits for no turn.
    is_first_policy_event: bool,
    /// There is another policy, and the connection waits for its turn to be decided again.
    reauthorization_pending: bool,
    last_stage_event: Option<ConnectionEvent>,
    peer: Option<PeerWatcher>,
    eviction: Option<EvictionHandle>,
    lifetime: LifetimeTimer,
}

/// When a connection has to be looked at for its age alone.
struct LifetimeTimer {
    lifetime: Option<Duration>,
    /// Whether the connection ends at `next`, instead of being decided again.
    close_on_expiry: bool,
    deadline: Instant,
}

impl LifetimeTimer {
    fn for_endpoint(endpoint: &Endpoint) -> Self {
        let limits = endpoint.spec().limits;
        let lifetime = limits.max_lifetime;
        Self { lifetime, close_on_expiry: limits.close_at_max_lifetime, deadline: Instant::now() + lifetime.unwrap_or_default() }
    }

    async fn expired(&self) {
        match self.lifetime {
            Some(_) => tokio::time::sleep_until(self.deadline).await,
            None => std::future::pending().await,
        }
    }

    fn on_expiry(&mut self) -> ConnectionEvent {
        self.deadline = Instant::now() + self.lifetime.unwrap_or_default();
        if std::mem::take(&mut self.close_on_expiry) { ConnectionEvent::LifetimeExpired } else { ConnectionEvent::PolicyChanged }
    }
}

impl CloseWatcher {
    /// Watches a connection. The policy may have changed since the decision, with a dial or a handshake in between: so
    /// the first policy event comes at once, and the caller compares.
    #[must_use]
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
            peer: None,
            eviction: None,
            lifetime: LifetimeTimer::for_endpoint(endpoint),
        }
    }

    /// The same for a connection whose caller is known by a certificate.
    #[must_use]
    pub fn with_peer(self, peer: Option<PeerWatcher>) -> Self {
        Self { peer, ..self }
    }

    /// The same for a connection whose place may be needed for somebody else when nothing goes on over it.
    #[must_use]
    pub fn with_eviction(self, eviction: EvictionHandle) -> Self {
        Self { eviction: Some(eviction), ..self }
    }

    /// Where to say whether something goes on over the connection: meanwhile nobody else gets its place.
    pub fn activity(&self) -> impl Fn(bool) + use<> {
        let activity = self.eviction.as_ref().map(EvictionHandle::activity);
        move |is_busy| {
            if let Some(activity) = &activity {
                activity.set_busy(is_busy);
            }
        }
    }

    /// Nobody else gets the connection's place from here on.
    pub fn disable_eviction(&mut self) {
        self.eviction = None;
    }

    /// The same for a connection that came to a port.
    #[must_use]
    pub fn with_port(self, port: &OpenPort) -> Self {
        Self { port: Some(port.watch()), ..self }
    }

    /// Makes [`Cut::next`] say the stage once more, for other code that goes on with the connection.
    pub fn replay_stage(&mut self) {
        self.last_stage_event = None;
    }

    /// What the stages of endpoint and port say.
    fn stage_event(&mut self) -> Option<ConnectionEvent> {
        let stage = *self.stage.borrow_and_update();
        let port = self.port.as_mut().map_or(PortStage::Open, |port| *port.borrow_and_update());
        match (stage, port) {
            // A suspended endpoint's guest is gone: nothing that is open leads anywhere.
            (EndpointStage::Closed | EndpointStage::Waiting, _) | (_, PortStage::Closed) => Some(ConnectionEvent::Closed),
            (EndpointStage::Draining, _) | (_, PortStage::HandedOver | PortStage::Draining) => Some(ConnectionEvent::Draining),
            (EndpointStage::EgressOnly | EndpointStage::Serving, PortStage::Open) => None,
        }
    }

    /// The next event. Cancel-safe.
    pub async fn next(&mut self) -> ConnectionEvent {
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
                () = eviction_requested(&mut self.eviction) => return ConnectionEvent::Shutdown(Reason::LimitConnections),
                () = self.lifetime.expired() => return self.lifetime.on_expiry(),
                () = memory::until_over_budget_timeout() => return ConnectionEvent::Abort(Reason::LimitMemory),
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

    #[tokio::test]
    async fn reauthorization_yields_to_other_tasks() {
        let (endpoint, policy) = (endpoint("a", "10.0.0.1", 3), Rc::new(PolicyCell::default()));
        endpoint.advance(EndpointStage::Serving);
        let evaluated = Rc::new(Cell::new(0));
        let local = tokio::task::LocalSet::new();
        for _ in 0..CONNECTIONS {
            let (mut watcher, evaluated) = (CloseWatcher::new(&endpoint, &policy), Rc::clone(&evaluated));
            local.spawn_local(async move {
                while watcher.next().await == ConnectionEvent::PolicyChanged {
                    evaluated.set(evaluated.get() + 1);
                }
            });
        }
        let (policy, count) = (Rc::clone(&policy), Rc::clone(&evaluated));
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
        let max_batch = local.run_until(observer).await.expect("no panic");
        assert!(max_batch <= 100, "{max_batch} were decided while somebody else waited");
        assert_eq!(evaluated.get(), 2 * CONNECTIONS, "each once");
    }
}
