//! The rules of the control protocol: updates and events in, actions out. No input, no output, no clock.
//!
//! ```text
//!             upsert        DRAINING            task ended            remove
//!   (nothing) ------> Live ----------> Draining ----------> Drained --------> (nothing)
//!                      |                  |
//!                      '------------------'--> Closing --task ended--> (nothing), or Live in the newer generation
//!                        remove, missing in a snapshot, newer generation
//! ```
//! Draining waits for open connections, closing cuts them.
//! A refused update changes nothing, unless it says that the endpoint is another instance's now: then it ends here. What is
//! refused because another endpoint owns its IP, CID or workload id is tried again when that endpoint is gone. Sockets cannot clash: each
//! lies in the folder of its pod.

mod conflict;
mod entries;
mod history;
mod rules;
mod snapshot;
#[cfg(test)]
mod tests;
mod waiting;

use nova_model::State;
use nova_proto::ids::PodUid;

use self::conflict::conflict;
use self::entries::Entries;
use self::history::History;
use self::rules::{check_in_place, drained, is_another, older_generation, reject};
use self::waiting::Waiting;
use super::order::{Key, Rejection, Row, Update};
use super::why::{Phase, Why};
use crate::endpoint::EndpointSpec;

/// What the service shall do.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Begin the life of an endpoint.
    Start(EndpointSpec),
    /// Change an endpoint in place.
    Update(EndpointSpec),
    /// Let its connections finish, then end its life.
    Drain(Key, Why),
    /// Cut its connections, then end its life.
    Close(Key, Why),
    /// Serve nothing until the guest is back, or a newer generation comes.
    Suspend(Key),
    /// The guest is back.
    Resume(Key),
    /// Tell its last status once more.
    Repeat(Key),
    /// The endpoint is gone: remove it from all tables.
    Forget(PodUid),
    /// Tell the source this status.
    Report(Verdict),
}

/// A status of a pod that has no lifecycle task to tell it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The pod uid as sent.
    pub pod: String,
    /// The generation as sent.
    pub generation: u64,
    /// `Rejected`, `Waiting` or `Drained`.
    pub phase: Phase,
    /// Why it is in this phase.
    pub why: Why,
    /// The reason in words.
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Live,
    Draining,
    Drained,
    /// The entry goes when the endpoint's life ends.
    Closing,
}

/// All endpoints a source told of.
#[derive(Default)]
pub struct Table {
    epoch: u64,
    entries: Entries,
    waiting: Waiting,
    history: History,
}

impl Table {
    /// Applies an update.
    pub fn apply(&mut self, update: Update) -> Vec<Action> {
        let mut actions = Vec::new();
        match update {
            Update::Snapshot { epoch, rows } => self.snapshot(epoch, rows, &mut actions),
            Update::Upsert(row) => self.row(*row, &mut actions),
            Update::Remove(key) => self.remove(&key, &mut actions),
        }
        self.let_in_who_waited(&mut actions);
        actions
    }

    /// The life of an endpoint has ended: nothing of it is held any more.
    pub fn ended(&mut self, key: &Key) -> Vec<Action> {
        let mut actions = Vec::new();
        let Some(entry) = self.entries.get_mut(&key.pod).filter(|entry| Key::of(entry.order()) == *key) else {
            return actions;
        };
        // What was to follow in an earlier epoch, and was not named since, does not.
        let next = entry.next().filter(|_| entry.known.0 == self.epoch).cloned();
        match (next, entry.fate) {
            (Some(next), _) => {
                actions.extend(entry.also.as_ref().map(drained));
                self.start(next, &mut actions);
            }
            (None, Fate::Draining | Fate::Live) => {
                entry.fate = Fate::Drained;
                // A drained endpoint keeps its address until it is removed.
                return actions;
            }
            (None, Fate::Drained | Fate::Closing) => self.forget(key, &mut actions),
        }
        self.let_in_who_waited(&mut actions);
        actions
    }

    /// The guest of an endpoint is lost.
    pub fn presence_lost(&mut self, key: &Key) -> Vec<Action> {
        match self.entries.get_mut(&key.pod) {
            Some(entry) if Key::of(entry.order()) == *key && entry.fate == Fate::Live && !entry.suspended => {
                entry.suspended = true;
                vec![Action::Suspend(key.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// The guest of an endpoint is back, and was proven to be the same boot.
    pub fn presence_back(&mut self, key: &Key) -> Vec<Action> {
        match self.entries.get_mut(&key.pod) {
            Some(entry) if Key::of(entry.order()) == *key && entry.fate == Fate::Live && entry.suspended => {
                entry.suspended = false;
                vec![Action::Resume(key.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// Ends every life: the supervisor shuts down.
    pub fn drain_all(&mut self) -> Vec<Action> {
        self.waiting.clear();
        let mut actions = Vec::new();
        let pods: Vec<_> = self.entries.iter().map(|(pod, _)| pod.clone()).collect();
        for pod in &pods {
            self.entries.set_next(pod, None);
            if let Some(entry) = self.entries.get_mut(pod).filter(|entry| entry.fate == Fate::Live) {
                entry.fate = Fate::Closing;
                actions.push(Action::Drain(Key::of(entry.order()), Why::Shutdown));
            }
        }
        actions
    }

    fn upsert(&mut self, order: EndpointSpec, actions: &mut Vec<Action>) {
        match self.try_upsert(&order, actions) {
            Ok(()) => drop(self.waiting.forget(&order.pod_uid)),
            Err(rejection) => {
                if matches!(rejection.why, Why::IpInUse | Why::CidInUse | Why::WorkloadInUse) {
                    self.wait(order);
                }
                actions.push(Action::Report(rejection.into()));
            }
        }
    }

    fn try_upsert(&mut self, order: &EndpointSpec, actions: &mut Vec<Action>) -> Result<(), Rejection> {
        let named = (self.epoch, order.generation);
        match self.entries.get(&order.pod_uid) {
            Some(entry) if named < entry.known => return Err(older_generation(order, entry.known.1)),
            // In a later epoch, the same number can be another generation than that of a life which is about to end, or of another boot.
            Some(entry)
                if [entry.known.1, entry.newest().generation] == [order.generation; 2]
                    && !(entry.known.0 < self.epoch && is_another(entry, order)) =>
            {
                return self.same_generation(order, actions);
            }
            Some(_) => {}
            None => self.history.check(order)?,
        }
        self.new_generation(order, actions)
    }

    fn new_generation(&mut self, order: &EndpointSpec, actions: &mut Vec<Action>) -> Result<(), Rejection> {
        self.check_conflict(order)?;
        match self.entries.get_mut(&order.pod_uid) {
            Some(entry) if entry.fate != Fate::Drained => {
                if entry.fate != Fate::Closing {
                    entry.fate = Fate::Closing;
                    actions.push(Action::Close(Key::of(entry.order()), Why::Superseded));
                }
                entry.known = (self.epoch, order.generation);
                self.entries.set_next(&order.pod_uid, Some(order.clone()));
            }
            None | Some(_) => self.start(order.clone(), actions),
        }
        Ok(())
    }

    fn same_generation(&mut self, order: &EndpointSpec, actions: &mut Vec<Action>) -> Result<(), Rejection> {
        let Some(entry) = self.entries.get_mut(&order.pod_uid) else { return Ok(()) };
        let has_begun = entry.next().is_none();
        if has_begun {
            check_in_place(entry, order)?;
        }
        entry.known = (self.epoch, order.generation);
        let (is_live, is_changed) = (entry.fate == Fate::Live, entry.order() != order);
        self.check_conflict(order)?;
        if !has_begun {
            // Nothing was begun with it, so anything may change.
            self.entries.set_next(&order.pod_uid, Some(order.clone()));
        } else if !is_live {
            actions.push(Action::Repeat(Key::of(order)));
        } else if is_changed {
            self.entries.update(order.clone());
            actions.push(Action::Update(order.clone()));
            if order.state == State::Draining {
                self.set_fate(&order.pod_uid, Fate::Draining);
                actions.push(Action::Drain(Key::of(order), Why::Ordered));
            }
        }
        Ok(())
    }

    fn set_fate(&mut self, pod: &PodUid, fate: Fate) {
        if let Some(entry) = self.entries.get_mut(pod) {
            entry.fate = fate;
        }
    }

    fn check_conflict(&self, order: &EndpointSpec) -> Result<(), Rejection> {
        match self.entries.rival(order).and_then(|rival| conflict(order, rival)) {
            Some((why, message)) => Err(reject(order, why, message)),
            None => Ok(()),
        }
    }

    fn start(&mut self, order: EndpointSpec, actions: &mut Vec<Action>) {
        let key = Key::of(&order);
        if order.state == State::Draining {
            // It was never served here, so there is nothing to drain and nothing to hold.
            self.entries.remove(&key.pod);
            actions.push(Action::Forget(key.pod.clone()));
            actions.push(drained(&key));
            // An older one that comes late must not serve either.
            self.history.remember(key, false);
            return;
        }
        self.entries.begin(order.clone(), self.epoch);
        actions.push(Action::Start(order));
    }

    fn remove(&mut self, key: &Key, actions: &mut Vec<Action>) {
        self.waiting.forget_up_to(key);
        let Some(entry) = self.entries.get_mut(&key.pod) else {
            // Asked twice, or refused before: novalet must hear that nothing is held.
            actions.push(drained(key));
            return;
        };
        let named = (self.epoch, key.generation);
        if named < (entry.known.0, entry.newest().generation) {
            // The key names an old generation, which has ended or is about to.
            return;
        }
        if entry.order().generation != key.generation {
            entry.also = Some(key.clone());
            entry.known = named.max(entry.known);
        }
        let present = Key::of(entry.order());
        match entry.fate {
            // A source that wants open connections to finish sends DRAINING first.
            Fate::Live | Fate::Draining => {
                entry.fate = Fate::Closing;
                actions.push(Action::Close(present, Why::Ordered));
                self.entries.set_next(&key.pod, None);
            }
            Fate::Closing => self.entries.set_next(&key.pod, None),
            Fate::Drained => {
                actions.push(Action::Repeat(present.clone()));
                self.forget(&present, actions);
            }
        }
    }

    fn forget(&mut self, key: &Key, actions: &mut Vec<Action>) {
        if let Some(entry) = self.entries.remove(&key.pod) {
            actions.extend(entry.also.as_ref().map(drained));
            let (epoch, generation) = entry.known;
            if epoch == self.epoch {
                let newest = Key { generation, ..key.clone() };
                self.history.remember(newest, entry.suspended && generation == key.generation);
            }
            actions.push(Action::Forget(key.pod.clone()));
        }
    }

    /// The order waits behind the pod that owns what it asks for.
    fn wait(&mut self, order: EndpointSpec) {
        if let Some(owner) = self.entries.rival(&order).map(|rival| rival.pod_uid.clone()) {
            self.waiting.put(order, owner);
        }
    }

    /// Tries the orders again that wait behind pods which own less now.
    fn let_in_who_waited(&mut self, actions: &mut Vec<Action>) {
        while let Some(pod) = self.entries.take_changed() {
            for order in self.waiting.take_behind(&pod) {
                // If the order is refused again, the source knows the reason already.
                if self.try_upsert(&order, actions).is_err() {
                    self.wait(order);
                }
            }
        }
    }
}

/// The pod of a row, as it was sent.
pub(super) fn pod_of(row: &Row) -> &str {
    match row {
        Ok(order) => order.pod_uid.as_str(),
        Err(rejection) => &rejection.pod,
    }
}

impl From<Rejection> for Verdict {
    fn from(rejection: Rejection) -> Self {
        let Rejection { pod, generation, why, message } = rejection;
        Self { pod, generation, phase: why.phase(), why, message }
    }
}
