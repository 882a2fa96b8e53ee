//! The checker: what happened between supervisors and an agent goes in, verdicts come out. No sockets, no clock.

use std::collections::BTreeMap;
use std::time::Duration;

use nova_proto::control::{EndpointStatus, EndpointUpdate, Phase, State};

use super::rules::{RuleResults, Rule, Verdict};
use super::view::{Expectations, EndpointDelta, SupervisorReports, CheckContext, SlotView};

/// Sees what happens, and judges it.
#[derive(Debug, Default)]
pub(super) struct Checker {
    expected: Expectations,
    views: BTreeMap<u32, SlotView>,
    reports: SupervisorReports,
    results: RuleResults,
}

impl Checker {
    pub(super) fn new(expected: Expectations) -> Self {
        Self { expected, ..Self::default() }
    }

    /// The supervisor of `slot` has said hello.
    pub(super) fn on_connect(&mut self, slot: u32) {
        self.reports.connected.insert(slot);
        self.views.entry(slot).or_default().reset_stream();
    }

    /// The stream of `slot` is over: `by_agent` says why, if the agent has ended it.
    pub(super) fn on_disconnect(&mut self, slot: u32, by_agent: Option<String>) {
        self.reports.connected.remove(&slot);
        // Of whoever comes next in this slot nothing is known.
        self.reports.last.retain(|(_, reporting_slot), _| *reporting_slot != slot);
        self.results.record(Rule::StreamStays, by_agent);
    }

    /// The agent has told `slot` something, after `at`. Says what there is to answer.
    pub(super) fn on_update(&mut self, at: Duration, slot: u32, update: &EndpointUpdate) -> EndpointDelta {
        let Self { expected, views, reports, results } = self;
        views.entry(slot).or_default().apply(update, &mut CheckContext { at, expected, reports, results })
    }

    /// The supervisor of `slot` has said something.
    pub(super) fn on_status(&mut self, slot: u32, status: &EndpointStatus) {
        let boot = (status.pod_uid.clone(), status.generation);
        if matches!(status.phase(), Phase::Healthy | Phase::Serving) {
            self.reports.healthy.insert(boot.clone());
        }
        self.reports.last.insert((boot, slot), status.phase());
    }

    /// Whether every connected supervisor knows how many they are, and has pods; `serves`: and none of them waits for READY.
    pub(super) fn is_settled(&self, require_ready: bool) -> bool {
        let has_pending = |view: &SlotView| view.endpoints().any(|endpoint| endpoint.state() == State::Pending);
        self.open_views()
            .all(|view| self.has_current_slot_count(view) && view.endpoints().next().is_some() && !(require_ready && has_pending(view)))
    }

    /// Whether a connected supervisor knows of a pod.
    pub(super) fn has_pods(&self) -> bool {
        self.open_views().any(|view| view.endpoints().next().is_some())
    }

    fn open_views(&self) -> impl Iterator<Item = &SlotView> {
        self.reports.connected.iter().filter_map(|slot| self.views.get(slot))
    }

    /// Nothing more is to come: now the agent must have told everybody how many they are.
    pub(super) fn check_live_slots(&mut self) {
        let count = self.reports.connected.len();
        let connected = self.reports.connected.iter().filter_map(|slot| Some((slot, self.views.get(slot)?)));
        let mut violations =
            connected.filter(|(_, view)| !self.has_current_slot_count(view)).map(|(slot, view)| match view.live_slots() {
                Some(live_slots) => format!("slot {slot} was told that {live_slots} are connected, and there are {count}"),
                None => format!("slot {slot} has heard nothing"),
            });
        let violation = violations.next();
        if count > 0 {
            self.results.record(Rule::LiveSlots, violation);
        }
    }

    fn has_current_slot_count(&self, view: &SlotView) -> bool {
        view.live_slots().and_then(|live_slots| usize::try_from(live_slots).ok()) == Some(self.reports.connected.len())
    }

    /// Whether every rule has mattered at least once.
    pub(super) fn is_complete(&self) -> bool {
        self.results.is_complete()
    }

    pub(super) fn has_violation(&self) -> bool {
        self.results.has_violation()
    }

    pub(super) fn verdicts(&self) -> Vec<Verdict> {
        self.results.verdicts()
    }
}

#[cfg(test)]
mod tests;
