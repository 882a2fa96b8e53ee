//! Sans-io core of the conformance checker: turns protocol events into verdicts.

use std::collections::BTreeMap;
use std::time::Duration;

use nova_proto::control::{EndpointStatus, EndpointUpdate, Phase, State};

use super::addresses::AddressChecker;
use super::rules::{Rule, RuleResults};
use super::view::{CheckContext, EndpointDelta, Expectations, SlotView, SupervisorReports};

/// Evaluates the rules against the observed protocol events.
#[derive(Debug, Default)]
pub(super) struct Checker {
    pub(super) addresses: AddressChecker,
    expected: Expectations,
    views: BTreeMap<u32, SlotView>,
    reports: SupervisorReports,
    pub(super) results: RuleResults,
}

impl Checker {
    pub(super) fn new(expected: Expectations) -> Self {
        Self { expected, ..Self::default() }
    }

    /// Records that the supervisor in `slot` has sent its hello.
    pub(super) fn on_connect(&mut self, slot: u32) {
        self.reports.connected.insert(slot);
        self.views.entry(slot).or_default().reset_stream();
        self.addresses.reset_stream(slot);
    }

    /// Records that the stream of `slot` has closed. `by_agent` holds the reason if the agent closed it.
    pub(super) fn on_disconnect(&mut self, slot: u32, by_agent: Option<String>) {
        self.reports.connected.remove(&slot);
        // The next supervisor in this slot starts without any reported phases.
        self.reports.last.retain(|(_, reporting_slot), _| *reporting_slot != slot);
        self.results.record(Rule::StreamStaysOpen, by_agent);
    }

    /// Checks an update sent to `slot` at time `at`, and returns the changes that need a response.
    pub(super) fn on_update(&mut self, at: Duration, slot: u32, update: &EndpointUpdate) -> EndpointDelta {
        let Self { addresses, expected, views, reports, results } = self;
        results.record(Rule::ValidAddresses, update.op.as_ref().and_then(|op| addresses.violation(slot, op)));
        views.entry(slot).or_default().apply(update, &mut CheckContext { at, expected, reports, results })
    }

    /// Records a status reported by the supervisor in `slot`.
    pub(super) fn on_status(&mut self, slot: u32, status: &EndpointStatus) {
        let boot = (status.pod_uid.clone(), status.generation);
        if matches!(status.phase(), Phase::Healthy | Phase::Serving) {
            self.reports.healthy.insert(boot.clone());
        }
        self.reports.last.insert((boot, slot), status.phase());
    }

    /// Returns whether every connected supervisor has the correct `live_slots` and at least one pod. With
    /// `require_ready`, no endpoint may still be pending.
    pub(super) fn is_settled(&self, require_ready: bool) -> bool {
        let has_pending = |view: &SlotView| view.endpoints().any(|endpoint| endpoint.state() == State::Pending);
        self.open_views().all(|view| {
            self.has_current_slot_count(view)
                && view.endpoints().next().is_some()
                && !(require_ready && has_pending(view))
        })
    }

    /// Returns whether any connected supervisor has an endpoint.
    pub(super) fn has_pods(&self) -> bool {
        self.open_views().any(|view| view.endpoints().next().is_some())
    }

    fn open_views(&self) -> impl Iterator<Item = &SlotView> {
        self.reports.connected.iter().filter_map(|slot| self.views.get(slot))
    }

    /// Checks that every supervisor has been sent the correct `live_slots`. Call this once no more updates are
    /// expected.
    pub(super) fn check_live_slots(&mut self) {
        let count = self.reports.connected.len();
        if count == 0 {
            return;
        }

        let mut connected = self.reports.connected.iter().filter_map(|slot| Some((slot, self.views.get(slot)?)));
        let stale = connected.find(|(_, view)| !self.has_current_slot_count(view));
        let violation = stale.map(|(slot, view)| match view.live_slots() {
            Some(live_slots) => format!("slot {slot} received live_slots = {live_slots}, but {count} are connected"),
            None => format!("slot {slot} received no update"),
        });
        self.results.record(Rule::LiveSlots, violation);
    }

    fn has_current_slot_count(&self, view: &SlotView) -> bool {
        match view.live_slots() {
            None => false,
            // The supervisors then count each other.
            Some(0) => true,
            Some(count) => usize::try_from(count) == Ok(self.reports.connected.len()),
        }
    }
}

#[cfg(test)]
mod tests;
