//! When a connection must end before its peers say so: its endpoint closes, or the policy changed.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::event::Event;
use super::peer::PeerWatch;
use crate::endpoint::port::{OpenPort, PortStage};
use crate::endpoint::{Endpoint, Stage};
use crate::limits::eviction::Eviction;
use crate::limits::memory;
use crate::policy::active::PolicyCell;
use crate::reason::Reason;

/// How long a connection may take to end by itself once its endpoint is closed or suspended.
const OVERDUE: Duration = Duration::from_millis(500);

/// Resolves when a connection of the endpoint should have ended by itself and must be dropped.
pub async fn until_overdue(endpoint: &Endpoint) {
    until_closed(endpoint).await;
    tokio::time::sleep(OVERDUE).await;
}

/// Resolves when the endpoint is closed or suspended.
pub async fn until_closed(endpoint: &Endpoint) {
    let mut stage = endpoint.watch_stage();
    // A connection that comes before the endpoint serves anything is refused elsewhere, by a look at the stage.
    let _ = stage.wait_for(|stage| *stage > Stage::Waiting).await;
    let _ = stage.wait_for(|stage| matches!(stage, Stage::Closed | Stage::Waiting)).await;
}

/// Resolves when a connection to the port should have ended by itself and must be dropped.
pub async fn until_port_overdue(port: &OpenPort) {
    port.until(PortStage::Closed).await;
    tokio::time::sleep(OVERDUE).await;
}

thread_local! {
    /// Lets the connections of this thread be decided again one at a time.
    static TURN: Rc<Semaphore> = Rc::new(Semaphore::new(1));
}

/// Resolves when this connection may be decided again. A new policy wakes all connections, and a thread that decided on
/// one after the other would have no time for anybody else meanwhile.
async fn turn() {
    let turn = TURN.with(Rc::clone);
    let held = turn.acquire().await;
    // Other tasks that wait for the thread run first. This connection is then decided before the next one has its turn.
    tokio::task::yield_now().await;
    drop(held);
}

async fn port_changes(port: &mut Option<watch::Receiver<PortStage>>) {
    // A port that nobody can end any more ends with its endpoint.
    let ended = match port {
        Some(port) => port.changed().await.is_err(),
        None => true,
    };
    if ended {
        std::future::pending().await
    }
}

async fn peer_event(peer: &mut Option<PeerWatch>) -> Event {
    match peer {
        Some(peer) => peer.next().await,
        None => std::future::pending().await,
    }
}

async fn asked_to_go(eviction: &mut Option<Eviction>) {
    match eviction {
        Some(eviction) => eviction.asked().await,
        None => std::future::pending().await,
    }
}

/// Watches the stages of an endpoint and its port, the policy and the caller's certificate for one connection.
pub struct Cut {
    stage: watch::Receiver<Stage>,
    port: Option<watch::Receiver<PortStage>>,
    policy: watch::Receiver<u64>,
    /// No policy event was returned yet: the first one waits for no turn.
    is_new: bool,
    /// There is another policy, and the connection waits for its turn to be decided again.
    waits: bool,
    last: Option<Event>,
    peer: Option<PeerWatch>,
    eviction: Option<Eviction>,
    age: Age,
}

/// When a connection has to be looked at for its age alone.
struct Age {
    lifetime: Option<Duration>,
    /// Whether the connection ends at `next`, instead of being decided again.
    ends: bool,
    next: Instant,
}

impl Age {
    fn of(endpoint: &Endpoint) -> Self {
        let limits = endpoint.spec().limits;
        let lifetime = limits.max_lifetime;
        Self { lifetime, ends: limits.close_at_max_lifetime, next: Instant::now() + lifetime.unwrap_or_default() }
    }

    async fn until_next(&self) {
        match self.lifetime {
            Some(_) => tokio::time::sleep_until(self.next).await,
            None => std::future::pending().await,
        }
    }

    fn passed(&mut self) -> Event {
        self.next = Instant::now() + self.lifetime.unwrap_or_default();
        if std::mem::take(&mut self.ends) { Event::Aged } else { Event::PolicyChanged }
    }
}

impl Cut {
    /// Watches a connection. The policy may have changed since the decision, with a dial or a handshake in between: so
    /// the first policy event comes at once, and the caller compares.
    #[must_use]
    pub fn watch(endpoint: &Endpoint, policy: &PolicyCell) -> Self {
        let mut policy = policy.watch();
        policy.mark_changed();
        Self {
            stage: endpoint.watch_stage(),
            port: None,
            policy,
            is_new: true,
            waits: false,
            last: None,
            peer: None,
            eviction: None,
            age: Age::of(endpoint),
        }
    }

    /// The same for a connection whose caller is known by a certificate.
    #[must_use]
    pub fn of_peer(self, peer: Option<PeerWatch>) -> Self {
        Self { peer, ..self }
    }

    /// The same for a connection whose place may be needed for somebody else when nothing goes on over it.
    #[must_use]
    pub fn evictable(self, eviction: Eviction) -> Self {
        Self { eviction: Some(eviction), ..self }
    }

    /// Where to say whether something goes on over the connection: meanwhile nobody else gets its place.
    pub fn activity(&self) -> impl Fn(bool) + use<> {
        let activity = self.eviction.as_ref().map(Eviction::activity);
        move |is_busy| {
            if let Some(activity) = &activity {
                activity.set(is_busy);
            }
        }
    }

    /// Nobody else gets the connection's place from here on.
    pub fn keep_place(&mut self) {
        self.eviction = None;
    }

    /// The same for a connection that came to a port.
    #[must_use]
    pub fn of_port(self, port: &OpenPort) -> Self {
        Self { port: Some(port.watch()), ..self }
    }

    /// Makes [`Cut::next`] say the stage once more, for other code that goes on with the connection.
    pub fn again(&mut self) {
        self.last = None;
    }

    /// What the stages of endpoint and port say.
    fn staged(&mut self) -> Option<Event> {
        let stage = *self.stage.borrow_and_update();
        let port = self.port.as_mut().map_or(PortStage::Open, |port| *port.borrow_and_update());
        match (stage, port) {
            // A suspended endpoint's guest is gone: nothing that is open leads anywhere.
            (Stage::Closed | Stage::Waiting, _) | (_, PortStage::Closed) => Some(Event::Closed),
            (Stage::Draining, _) | (_, PortStage::Left | PortStage::Draining) => Some(Event::Draining),
            (Stage::EgressOnly | Stage::Serving, PortStage::Open) => None,
        }
    }

    /// The next event. Cancel-safe.
    pub async fn next(&mut self) -> Event {
        loop {
            let now = self.staged();
            if now != self.last {
                self.last = now;
                if let Some(event) = now {
                    return event;
                }
            }
            tokio::select! {
                biased;
                changed = self.stage.changed() => if changed.is_err() { return Event::Closed },
                () = port_changes(&mut self.port) => {}
                changed = self.policy.changed(), if !self.waits => match changed {
                    Err(_) => return Event::Closed,
                    Ok(()) if std::mem::take(&mut self.is_new) => return Event::PolicyChanged,
                    Ok(()) => self.waits = true,
                },
                () = turn(), if self.waits => {
                    self.waits = false;
                    return Event::PolicyChanged;
                }
                event = peer_event(&mut self.peer) => return event,
                () = asked_to_go(&mut self.eviction) => return Event::PeerEnding(Reason::LimitConnections),
                () = self.age.until_next() => return self.age.passed(),
                () = memory::until_given_up() => return Event::PeerEnded(Reason::LimitMemory),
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
    async fn a_new_policy_for_many_connections_leaves_everybody_else_their_turns() {
        let (endpoint, policy) = (endpoint("a", "10.0.0.1", 3), Rc::new(PolicyCell::default()));
        endpoint.advance(Stage::Serving);
        let decided = Rc::new(Cell::new(0));
        let local = tokio::task::LocalSet::new();
        for _ in 0..CONNECTIONS {
            let (mut cut, decided) = (Cut::watch(&endpoint, &policy), Rc::clone(&decided));
            local.spawn_local(async move {
                while cut.next().await == Event::PolicyChanged {
                    decided.set(decided.get() + 1);
                }
            });
        }
        let (policy, count) = (Rc::clone(&policy), Rc::clone(&decided));
        let somebody = local.spawn_local(async move {
            while count.get() < CONNECTIONS {
                tokio::task::yield_now().await;
            }
            policy.activate(None);
            let mut most = 0;
            while count.get() < 2 * CONNECTIONS {
                let before = count.get();
                tokio::task::yield_now().await;
                most = most.max(count.get() - before);
            }
            most
        });
        let most = local.run_until(somebody).await.expect("no panic");
        assert!(most <= 100, "{most} were decided while somebody else waited");
        assert_eq!(decided.get(), 2 * CONNECTIONS, "each once");
    }
}
