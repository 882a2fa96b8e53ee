//! Sans-io implementation of the control protocol: consumes updates and events, and returns actions.
//!
//! ```text
//!             upsert        DRAINING            task ended            remove
//!   (nothing) ------> Live ----------> Draining ----------> Drained --------> (nothing)
//!                      |                  |
//!                      '------------------'--> Closing --task ended--> (nothing), or Live in the newer generation
//!                        remove, missing in a snapshot, newer generation
//! ```
//!
//! Draining waits for open connections, while closing aborts them.
//!
//! A rejected update changes nothing, unless it assigns the endpoint to another instance, which terminates it here. An
//! update rejected because another endpoint holds its IP or CID is retried once that endpoint is gone.
//! Sockets cannot conflict, since each is in its own pod's directory.

mod entries;
mod history;
mod parked;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::HashSet;

use nova_model::State;
use nova_proto::ids::PodUid;
use nova_proto::phase::PhaseReason;

use self::entries::{Entries, conflict};
use self::history::History;
use self::parked::ParkedSpecs;
use self::rules::{check_in_place, drained, is_different_generation, older_generation};
use super::status_queue::Status;
use super::update::{EndpointError, EndpointKey, EndpointResult, Update};
use crate::endpoint::EndpointSpec;

/// An effect for the control service to execute.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Action {
    Start(EndpointSpec),
    Update(EndpointSpec),
    /// Terminates the endpoint after its connections finish.
    Drain(EndpointKey, PhaseReason),
    /// Aborts the endpoint's connections and terminates it.
    Close(EndpointKey, PhaseReason),
    /// Stops serving until the guest returns or a newer generation arrives.
    Suspend(EndpointKey),
    /// Resumes serving after the guest has returned.
    Resume(EndpointKey),
    Resend(EndpointKey),
    /// Removes the endpoint from all tables.
    Forget(PodUid),
    /// Sends the source a `Rejected`, `Waiting` or `Drained` status for a pod that has no task to report it.
    Report(Status),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryState {
    Live,
    Draining,
    Drained,
    /// The entry is removed when the endpoint's task exits.
    Closing,
}

/// The set of endpoints assigned by the source.
#[derive(Default)]
pub(crate) struct AssignmentTable {
    epoch: u64,
    entries: Entries,
    parked: ParkedSpecs,
    history: History,
}

impl AssignmentTable {
    pub(crate) fn apply(&mut self, update: Update) -> Vec<Action> {
        let mut actions = Vec::new();
        match update {
            Update::Snapshot { epoch, rows } => self.apply_snapshot(epoch, rows, &mut actions),
            Update::Upsert(row) => self.row(*row, &mut actions),
            Update::Remove(key) => self.remove(&key, &mut actions),
        }

        self.retry_parked(&mut actions);
        actions
    }

    /// Handles the exit of an endpoint's task, which has released all of its resources.
    pub(crate) fn on_task_exit(&mut self, key: &EndpointKey) -> Vec<Action> {
        let mut actions = Vec::new();
        let Some(entry) = self.entries.get_mut(&key.pod).filter(|entry| entry.key() == *key) else {
            return actions;
        };

        // Drop a successor from an earlier epoch that the source has not mentioned since.
        let next = if entry.latest.0 == self.epoch { entry.next().cloned() } else { None };
        match (next, entry.state) {
            (Some(next), _) => {
                actions.extend(entry.removed_successor.as_ref().map(drained));
                self.start(next, &mut actions);
            }
            (None, EntryState::Draining | EntryState::Live) => {
                entry.state = EntryState::Drained;
                // A drained endpoint keeps its address until it is removed.
                return actions;
            }
            (None, EntryState::Drained | EntryState::Closing) => self.forget(key, &mut actions),
        }

        self.retry_parked(&mut actions);
        actions
    }

    /// Suspends a live endpoint whose guest is lost, or resumes it once the guest reconnects with the same boot token.
    pub(crate) fn set_presence(&mut self, key: &EndpointKey, is_present: bool) -> Vec<Action> {
        match self.entries.get_mut(&key.pod) {
            Some(entry) if entry.key() == *key && entry.state == EntryState::Live && entry.suspended == is_present => {
                entry.suspended = !is_present;
                vec![if is_present { Action::Resume(key.clone()) } else { Action::Suspend(key.clone()) }]
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn drain_all(&mut self) -> Vec<Action> {
        self.parked.clear();
        let mut actions = Vec::new();
        let pods: Vec<_> = self.entries.iter().map(|(pod, _)| pod.clone()).collect();
        for pod in &pods {
            self.entries.set_next(pod, None);
            if let Some(entry) = self.entries.get_mut(pod).filter(|entry| entry.state == EntryState::Live) {
                entry.state = EntryState::Closing;
                actions.push(Action::Drain(entry.key(), PhaseReason::Shutdown));
            }
        }

        actions
    }

    fn apply_snapshot(&mut self, epoch: u64, rows: Vec<EndpointResult>, actions: &mut Vec<Action>) {
        self.parked.clear();

        // A rejected row counts as present, so that an invalid change does not remove the existing endpoint.
        let present: HashSet<&str> = rows.iter().map(pod_uid).collect();
        let missing = self.entries.iter().filter(|(pod, _)| !present.contains(pod.as_str()));
        let mut missing: Vec<_> = missing.map(|(_, entry)| EndpointKey::from_spec(entry.newest())).collect();
        missing.sort_by(|a, b| a.pod.cmp(&b.pod));

        for key in missing {
            self.remove(&key, actions);
        }

        if epoch > self.epoch {
            self.epoch = epoch;
            self.history = History::default();
        }

        for row in rows {
            self.row(row, actions);
        }
    }

    fn row(&mut self, row: EndpointResult, actions: &mut Vec<Action>) {
        match row {
            Ok(spec) => self.upsert(spec, actions),
            Err(rejection) => {
                if rejection.reason.is_for_other_instance() {
                    self.relinquish(&rejection.pod, actions);
                }
                actions.push(Action::Report(rejection.into()));
            }
        }
    }

    /// Terminates the pod's endpoint, if any, after it has moved to another instance. That instance needs the address
    /// and must be the only holder of the private key.
    fn relinquish(&mut self, pod: &str, actions: &mut Vec<Action>) {
        let Ok(pod) = PodUid::new(pod) else { return };
        self.parked.remove(&pod);
        if let Some(key) = self.entries.get(&pod).map(|entry| EndpointKey::from_spec(entry.newest())) {
            self.remove(&key, actions);
        }
    }

    fn upsert(&mut self, spec: EndpointSpec, actions: &mut Vec<Action>) {
        match self.try_upsert(&spec, actions) {
            Ok(()) => drop(self.parked.remove(&spec.pod_uid)),
            Err(rejection) => {
                if matches!(rejection.reason, PhaseReason::IpInUse | PhaseReason::CidInUse) {
                    self.park(spec);
                }
                actions.push(Action::Report(rejection.into()));
            }
        }
    }

    fn try_upsert(&mut self, spec: &EndpointSpec, actions: &mut Vec<Action>) -> Result<(), EndpointError> {
        let version = (self.epoch, spec.generation);
        match self.entries.get(&spec.pod_uid) {
            Some(entry) if version < entry.latest => return Err(older_generation(spec, entry.latest.1)),
            // In a later epoch, a generation number may be reused for a different boot, or for the successor of a
            // terminating endpoint.
            Some(entry)
                if [entry.latest.1, entry.newest().generation] == [spec.generation; 2]
                    && !(entry.latest.0 < self.epoch && is_different_generation(entry, spec)) =>
            {
                return self.same_generation(spec, actions);
            }
            Some(_) => {}
            None => self.history.check(spec)?,
        }

        self.new_generation(spec, actions)
    }

    fn new_generation(&mut self, spec: &EndpointSpec, actions: &mut Vec<Action>) -> Result<(), EndpointError> {
        self.check_conflict(spec)?;
        match self.entries.get_mut(&spec.pod_uid) {
            Some(entry) if entry.state != EntryState::Drained => {
                if entry.state != EntryState::Closing {
                    entry.state = EntryState::Closing;
                    actions.push(Action::Close(entry.key(), PhaseReason::Superseded));
                }
                entry.latest = (self.epoch, spec.generation);
                self.entries.set_next(&spec.pod_uid, Some(spec.clone()));
            }
            None | Some(_) => self.start(spec.clone(), actions),
        }

        Ok(())
    }

    fn same_generation(&mut self, spec: &EndpointSpec, actions: &mut Vec<Action>) -> Result<(), EndpointError> {
        let Some(entry) = self.entries.get_mut(&spec.pod_uid) else { return Ok(()) };
        let has_started = entry.next().is_none();
        if has_started {
            check_in_place(entry, spec)?;
        }

        entry.latest = (self.epoch, spec.generation);
        let is_live = entry.state == EntryState::Live;
        let is_changed = entry.spec() != spec;
        self.check_conflict(spec)?;

        if !has_started {
            // This generation has not started, so any field may change.
            self.entries.set_next(&spec.pod_uid, Some(spec.clone()));
        } else if !is_live {
            actions.push(Action::Resend(EndpointKey::from_spec(spec)));
        } else if is_changed {
            self.entries.update(spec.clone());
            actions.push(Action::Update(spec.clone()));
            if spec.state == State::Draining {
                self.set_state(&spec.pod_uid, EntryState::Draining);
                actions.push(Action::Drain(EndpointKey::from_spec(spec), PhaseReason::Requested));
            }
        }

        Ok(())
    }

    fn set_state(&mut self, pod: &PodUid, state: EntryState) {
        if let Some(entry) = self.entries.get_mut(pod) {
            entry.state = state;
        }
    }

    fn check_conflict(&self, spec: &EndpointSpec) -> Result<(), EndpointError> {
        match self.entries.find_conflicting(spec).and_then(|holder| conflict(spec, holder)) {
            Some((reason, message)) => Err(EndpointError::new(spec, reason, message)),
            None => Ok(()),
        }
    }

    fn start(&mut self, spec: EndpointSpec, actions: &mut Vec<Action>) {
        let key = EndpointKey::from_spec(&spec);
        if spec.state == State::Draining {
            // It was never served here, so there is nothing to drain or release.
            self.entries.remove(&key.pod);
            actions.push(Action::Forget(key.pod.clone()));
            actions.push(drained(&key));
            // Also block older generations that arrive late.
            self.history.insert(key, false);
            return;
        }

        self.entries.insert(spec.clone(), self.epoch);
        actions.push(Action::Start(spec));
    }

    fn remove(&mut self, key: &EndpointKey, actions: &mut Vec<Action>) {
        self.parked.remove_up_to(key);
        let Some(entry) = self.entries.get_mut(&key.pod) else {
            // Already removed or rejected. The node agent still needs confirmation that nothing is held.
            actions.push(drained(key));
            return;
        };

        let version = (self.epoch, key.generation);
        if version < (entry.latest.0, entry.newest().generation) {
            // The key names an old generation that has terminated or is terminating.
            return;
        }

        if entry.spec().generation != key.generation {
            entry.removed_successor = Some(key.clone());
            entry.latest = version.max(entry.latest);
        }

        let current = entry.key();
        match entry.state {
            // A source that wants open connections to finish sends DRAINING first.
            EntryState::Live | EntryState::Draining => {
                entry.state = EntryState::Closing;
                actions.push(Action::Close(current, PhaseReason::Requested));
                self.entries.set_next(&key.pod, None);
            }
            EntryState::Closing => self.entries.set_next(&key.pod, None),
            EntryState::Drained => {
                actions.push(Action::Resend(current.clone()));
                self.forget(&current, actions);
            }
        }
    }

    fn forget(&mut self, key: &EndpointKey, actions: &mut Vec<Action>) {
        if let Some(entry) = self.entries.remove(&key.pod) {
            actions.extend(entry.removed_successor.as_ref().map(drained));
            let (epoch, generation) = entry.latest;
            if epoch == self.epoch {
                let newest = EndpointKey { generation, ..key.clone() };
                self.history.insert(newest, entry.suspended && generation == key.generation);
            }
            actions.push(Action::Forget(key.pod.clone()));
        }
    }

    /// Parks `spec` behind the pod that holds a resource it needs.
    fn park(&mut self, spec: EndpointSpec) {
        if let Some(owner) = self.entries.find_conflicting(&spec).map(|holder| holder.pod_uid.clone()) {
            self.parked.insert(spec, owner);
        }
    }

    /// Retries the specs parked behind pods that may have released resources.
    fn retry_parked(&mut self, actions: &mut Vec<Action>) {
        while let Some(pod) = self.entries.take_changed() {
            for spec in self.parked.take_behind(&pod) {
                // A repeated rejection is not reported, since the source already knows the reason.
                if self.try_upsert(&spec, actions).is_err() {
                    self.park(spec);
                }
            }
        }
    }
}

/// Returns the pod UID of `row` as it was sent.
pub(super) fn pod_uid(row: &EndpointResult) -> &str {
    match row {
        Ok(spec) => spec.pod_uid.as_str(),
        Err(rejection) => &rejection.pod,
    }
}

impl From<EndpointError> for Status {
    fn from(rejection: EndpointError) -> Self {
        let EndpointError { pod, generation, reason, message } = rejection;
        Self { pod, generation, phase: reason.phase(), reason, message, open_connections: 0 }
    }
}
