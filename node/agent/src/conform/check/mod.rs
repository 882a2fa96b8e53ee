//! The checker: what happened between supervisors and an agent goes in, verdicts come out. No sockets, no clock.

use std::collections::BTreeMap;
use std::time::Duration;

use nova_proto::control::{EndpointStatus, EndpointUpdate, Phase, State};

use super::rules::{Ledger, Rule, Verdict};
use super::view::{Expected, News, Said, Scene, View};

/// Sees what happens, and judges it.
#[derive(Debug, Default)]
pub(super) struct Checker {
    expected: Expected,
    views: BTreeMap<u32, View>,
    said: Said,
    ledger: Ledger,
}

impl Checker {
    pub(super) fn new(expected: Expected) -> Self {
        Self { expected, ..Self::default() }
    }

    /// The supervisor of `slot` has said hello.
    pub(super) fn connected(&mut self, slot: u32) {
        self.said.connected.insert(slot);
        self.views.entry(slot).or_default().begin();
    }

    /// The stream of `slot` is over: `by_agent` says why, if the agent has ended it.
    pub(super) fn lost(&mut self, slot: u32, by_agent: Option<String>) {
        self.said.connected.remove(&slot);
        // Of whoever comes next in this slot nothing is known.
        self.said.last.retain(|(_, of), _| *of != slot);
        self.ledger.judge(Rule::StreamStays, by_agent);
    }

    /// The agent has told `slot` something, after `at`. Says what there is to answer.
    pub(super) fn told(&mut self, at: Duration, slot: u32, update: &EndpointUpdate) -> News {
        let Self { expected, views, said, ledger } = self;
        views.entry(slot).or_default().told(update, &mut Scene { at, expected, said, ledger })
    }

    /// The supervisor of `slot` has said something.
    pub(super) fn said(&mut self, slot: u32, status: &EndpointStatus) {
        let boot = (status.pod_uid.clone(), status.generation);
        if matches!(status.phase(), Phase::Healthy | Phase::Serving) {
            self.said.healthy.insert(boot.clone());
        }
        self.said.last.insert((boot, slot), status.phase());
    }

    /// Whether every connected supervisor knows how many they are, and has pods; `serves`: and none of them waits for READY.
    pub(super) fn is_settled(&self, serves: bool) -> bool {
        let waits = |view: &View| view.endpoints().any(|endpoint| endpoint.state() == State::Pending);
        self.open_views()
            .all(|view| self.knows_all(view) && view.endpoints().next().is_some() && !(serves && waits(view)))
    }

    /// Whether a connected supervisor knows of a pod.
    pub(super) fn has_pods(&self) -> bool {
        self.open_views().any(|view| view.endpoints().next().is_some())
    }

    fn open_views(&self) -> impl Iterator<Item = &View> {
        self.said.connected.iter().filter_map(|slot| self.views.get(slot))
    }

    /// Nothing more is to come: now the agent must have told everybody how many they are.
    pub(super) fn settled(&mut self) {
        let count = self.said.connected.len();
        let connected = self.said.connected.iter().filter_map(|slot| Some((slot, self.views.get(slot)?)));
        let mut wrong =
            connected.filter(|(_, view)| !self.knows_all(view)).map(|(slot, view)| match view.live_slots() {
                Some(told) => format!("slot {slot} was told that {told} are connected, and there are {count}"),
                None => format!("slot {slot} has heard nothing"),
            });
        let breach = wrong.next();
        if count > 0 {
            self.ledger.judge(Rule::LiveSlots, breach);
        }
    }

    fn knows_all(&self, view: &View) -> bool {
        view.live_slots().and_then(|told| usize::try_from(told).ok()) == Some(self.said.connected.len())
    }

    /// Whether every rule has mattered at least once.
    pub(super) fn is_complete(&self) -> bool {
        self.ledger.is_complete()
    }

    pub(super) fn has_breach(&self) -> bool {
        self.ledger.has_breach()
    }

    pub(super) fn verdicts(&self) -> Vec<Verdict> {
        self.ledger.verdicts()
    }
}

#[cfg(test)]
mod tests;
