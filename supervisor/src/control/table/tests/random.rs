//! Any order of updates and events, against books of what a service would do with the answers.

use std::collections::{BTreeMap, BTreeSet};

use nova_model::State;
use proptest::prelude::*;

use super::{Action, Key, Table, Update, conflict, order, proto};
use crate::control::why::{Phase, Why};
use crate::endpoint::EndpointSpec;

const PODS: [&str; 4] = ["a", "b", "c", "d"];
const STATES: [proto::State; 3] = [proto::State::Pending, proto::State::Ready, proto::State::Draining];

#[derive(Debug, Clone)]
enum Act {
    Upsert(Box<EndpointSpec>),
    Remove(usize, u64),
    Snapshot(bool, Vec<EndpointSpec>),
    /// The next life that was told to end has ended.
    Ended,
    Lost(usize),
    Back(usize),
}

fn spec() -> impl Strategy<Value = EndpointSpec> {
    (0..PODS.len(), 1..4_u64, 1..5_u8, 3..7_u32, 0..STATES.len(), prop::bool::weighted(0.1)).prop_map(
        |(pod, generation, ip, cid, state, is_foreign)| {
            let mut spec = order(PODS[pod], generation, &format!("10.0.0.{ip}"), cid, STATES[state]);
            if is_foreign {
                spec.workload.tenant = "u".parse().expect("valid");
            }
            spec
        },
    )
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        8 => spec().prop_map(|spec| Act::Upsert(Box::new(spec))),
        4 => (0..PODS.len(), 1..4_u64).prop_map(|(pod, generation)| Act::Remove(pod, generation)),
        2 => (prop::bool::weighted(0.3), prop::collection::vec(spec(), 0..5))
            .prop_map(|(resets, specs)| Act::Snapshot(resets, specs)),
        6 => Just(Act::Ended),
        1 => (0..PODS.len()).prop_map(Act::Lost),
        1 => (0..PODS.len()).prop_map(Act::Back),
    ]
}

/// An endpoint that every snapshot holds and nothing else names.
fn steady() -> EndpointSpec {
    order("steady", 1, "10.0.1.1", 100, proto::State::Ready)
}

#[derive(Default)]
struct Books {
    table: Table,
    epoch: u64,
    /// Lives that run.
    lives: BTreeMap<String, EndpointSpec>,
    /// Those that were told to end.
    ending: BTreeSet<String>,
    /// The newest generation of each pod that began in this epoch.
    newest: BTreeMap<String, u64>,
    /// Generations that were named in this epoch.
    named: BTreeSet<(String, u64)>,
    /// Those of them whose guest is lost.
    lost: BTreeSet<(String, u64)>,
    /// Orders of pods that were refused because another one has what they ask for.
    waiting: BTreeMap<String, EndpointSpec>,
    /// Generations that began, and were not told as drained since.
    owed: BTreeSet<(String, u64)>,
}

impl Books {
    fn act(&mut self, act: Act) {
        let key = |pod: usize, generation| Key { pod: PODS[pod].parse().expect("valid"), generation };
        let actions = match act {
            Act::Upsert(spec) => {
                let actions = self.table.apply(Update::Upsert(Box::new(Ok(EndpointSpec::clone(&spec)))));
                self.note_order(*spec, &actions);
                actions
            }
            Act::Remove(pod, generation) => {
                self.waiting.retain(|waits, spec| waits != PODS[pod] || spec.generation > generation);
                self.table.apply(Update::Remove(key(pod, generation)))
            }
            Act::Snapshot(resets, specs) => {
                if resets {
                    self.epoch += 1;
                    self.newest.clear();
                    self.named.clear();
                    self.lost.clear();
                }
                self.waiting.clear();
                // One row for each pod.
                let rows: BTreeMap<_, _> =
                    specs.into_iter().chain([steady()]).map(|spec| (spec.pod_uid.clone(), spec)).collect();
                let sent = rows.values().cloned().map(Ok).collect();
                let actions = self.table.apply(Update::Snapshot { epoch: self.epoch, rows: sent });
                rows.into_values().for_each(|spec| self.note_order(spec, &actions));
                actions
            }
            Act::Ended => {
                let Some(pod) = self.ending.pop_first() else { return };
                let life = self.lives.remove(&pod).expect("it runs");
                self.owed.remove(&(pod, life.generation));
                self.table.ended(&Key::of(&life))
            }
            Act::Lost(pod) => {
                let Some(life) = self.lives.get(PODS[pod]) else { return };
                self.table.presence_lost(&Key::of(life))
            }
            Act::Back(pod) => {
                let Some(life) = self.lives.get(PODS[pod]) else { return };
                self.table.presence_back(&Key::of(life))
            }
        };
        actions.into_iter().for_each(|action| self.note(action));
    }

    /// Notes an order, and whether it waits; `actions` are the answer.
    fn note_order(&mut self, spec: EndpointSpec, actions: &[Action]) {
        let pod = spec.pod_uid.to_string();
        let is_first = self.named.insert((pod.clone(), spec.generation));
        let refusal = actions.iter().find_map(|action| match action {
            Action::Report(verdict) if verdict.pod == pod && verdict.phase == Phase::Rejected => Some(verdict.why),
            _ => None,
        });
        let is_compared = matches!(refusal, Some(Why::ChangedInPlace | Why::DrainingAlready));
        assert!(!(is_first && is_compared), "{pod} {} is taken for one of an earlier epoch", spec.generation);
        match refusal {
            Some(Why::IpInUse | Why::CidInUse | Why::WorkloadInUse) => drop(self.waiting.insert(pod, spec)),
            // What was refused for good changes nothing, unless it is newer.
            Some(_) if self.waiting.get(&pod).is_some_and(|waits| waits.generation >= spec.generation) => {}
            _ => drop(self.waiting.remove(&pod)),
        }
    }

    fn note(&mut self, action: Action) {
        match action {
            Action::Start(spec) => self.start(spec),
            Action::Update(spec) => {
                let life = self.lives.get_mut(spec.pod_uid.as_str()).expect("it runs");
                assert_eq!(life.generation, spec.generation);
                *life = spec;
            }
            Action::Drain(key, _) | Action::Close(key, _) => {
                assert!(self.runs(&key), "{key} does not run");
                assert_ne!(key.pod.as_str(), "steady", "it did not change");
                self.ending.insert(key.pod.to_string());
            }
            Action::Suspend(key) => {
                assert!(self.runs(&key));
                // What an earlier epoch has left may have the number of one that is still to begin.
                if self.table.entries.get(&key.pod).is_some_and(|entry| entry.known.0 == self.epoch) {
                    self.lost.insert((key.pod.to_string(), key.generation));
                }
            }
            Action::Resume(key) => drop(self.lost.take(&(key.pod.to_string(), key.generation))),
            Action::Forget(pod) => assert!(!self.lives.contains_key(pod.as_str()), "{pod} still runs"),
            Action::Repeat(_) => {}
            Action::Report(verdict) => {
                assert!(
                    verdict.phase != Phase::Drained || !self.owed.contains(&(verdict.pod, verdict.generation)),
                    "something of it is held"
                );
            }
        }
    }

    fn start(&mut self, spec: EndpointSpec) {
        let (pod, generation) = (spec.pod_uid.to_string(), spec.generation);
        assert!(!self.lives.contains_key(&pod), "{pod} has a life already");
        let rival = self.lives.values().find(|life| conflict(&spec, life).is_some());
        assert!(rival.is_none(), "{pod} and {rival:?} share something");
        let newest = self.newest.entry(pod.clone()).or_default();
        assert!(generation >= *newest, "generation {generation} of {pod} is stale, {newest} was there");
        *newest = generation;
        assert!(!self.lost.contains(&(pod.clone(), generation)), "the guest of {pod} {generation} is lost");
        self.owed.insert((pod.clone(), generation));
        self.lives.insert(pod, spec);
    }

    fn runs(&self, key: &Key) -> bool {
        self.lives.get(key.pod.as_str()).is_some_and(|life| life.generation == key.generation)
    }

    /// A search through all entries, as the index of owners must answer.
    fn has_rival(&self, spec: &EndpointSpec) -> bool {
        let others = self.table.entries.iter().filter(|(pod, _)| **pod != spec.pod_uid);
        others
            .flat_map(|(_, entry)| std::iter::once(entry.order()).chain(entry.next()))
            .any(|other| conflict(spec, other).is_some())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_order_of_updates_starts_a_stale_generation_or_two_owners_or_touches_what_did_not_change(
        acts in prop::collection::vec(act(), 0..50), probe in spec(),
    ) {
        let mut books = Books::default();
        books.act(Act::Snapshot(true, Vec::new()));
        for act in acts {
            books.act(act);
            prop_assert_eq!(books.table.entries.rival(&probe).is_some(), books.has_rival(&probe));
        }
        prop_assert!(books.lives.contains_key("steady"));
        while !books.ending.is_empty() {
            books.act(Act::Ended);
        }
        for (pod, spec) in books.waiting.iter().filter(|(_, spec)| spec.state != State::Draining) {
            let has_begun = books.lives.get(pod).is_some_and(|life| life.generation == spec.generation);
            prop_assert!(has_begun || books.has_rival(spec), "{pod} waits for nothing");
        }
        // Then nobody wants anything any more.
        let nothing = Update::Snapshot { epoch: books.epoch, rows: Vec::new() };
        let actions = books.table.apply(nothing);
        let (steady, others): (Vec<_>, Vec<_>) =
            actions.into_iter().partition(|action| matches!(action, Action::Close(key, _) if key.pod.as_str() == "steady"));
        prop_assert_eq!(steady.len(), 1);
        others.into_iter().for_each(|action| books.note(action));
        books.ending.insert("steady".to_owned());
        while !books.ending.is_empty() {
            books.act(Act::Ended);
        }
        prop_assert!(books.lives.is_empty() && books.table.entries.is_empty(), "{:?}", books.lives);
    }
}
