//! Property test that checks arbitrary sequences of updates and events against a model of the control service.

use std::collections::{BTreeMap, BTreeSet};

use nova_model::State;
use nova_proto::phase::{Phase, PhaseReason};
use proptest::prelude::*;

use super::{Action, AssignmentTable, EndpointKey, Update, conflict, make_spec, proto};
use crate::endpoint::EndpointSpec;

const PODS: [&str; 4] = ["a", "b", "c", "d"];
const STATES: [proto::State; 3] = [proto::State::Pending, proto::State::Ready, proto::State::Draining];

#[derive(Debug, Clone)]
enum Op {
    Upsert(Box<EndpointSpec>),
    Remove(usize, u64),
    Snapshot(bool, Vec<EndpointSpec>),
    /// The next terminating task exits.
    TaskExit,
    Presence(usize, bool),
}

fn any_spec() -> impl Strategy<Value = EndpointSpec> {
    (0..PODS.len(), 1..4_u64, 1..5_u8, 3..7_u32, 0..STATES.len(), prop::bool::weighted(0.1)).prop_map(
        |(pod, generation, ip, cid, state, is_foreign)| {
            let mut spec = make_spec(PODS[pod], generation, &format!("10.0.0.{ip}"), cid, STATES[state]);
            if is_foreign {
                spec.workload.tenant = "u".parse().unwrap();
            }
            spec
        },
    )
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => any_spec().prop_map(|spec| Op::Upsert(Box::new(spec))),
        4 => (0..PODS.len(), 1..4_u64).prop_map(|(pod, generation)| Op::Remove(pod, generation)),
        2 => (prop::bool::weighted(0.3), prop::collection::vec(any_spec(), 0..5))
            .prop_map(|(resets, specs)| Op::Snapshot(resets, specs)),
        6 => Just(Op::TaskExit),
        2 => (0..PODS.len(), any::<bool>()).prop_map(|(pod, is_present)| Op::Presence(pod, is_present)),
    ]
}

/// Returns an endpoint that is in every snapshot and in no other update.
fn steady() -> EndpointSpec {
    make_spec("steady", 1, "10.0.1.1", 100, proto::State::Ready)
}

#[derive(Default)]
struct Model {
    table: AssignmentTable,
    epoch: u64,
    /// Endpoints with a running task.
    running: BTreeMap<String, EndpointSpec>,
    /// Pods whose task has been asked to terminate.
    terminating: BTreeSet<String>,
    /// The newest generation of each pod started in this epoch.
    newest: BTreeMap<String, u64>,
    /// Generations mentioned in this epoch.
    mentioned: BTreeSet<(String, u64)>,
    /// Generations of this epoch whose guest is lost.
    lost: BTreeSet<(String, u64)>,
    /// Specs rejected because of a resource conflict.
    parked: BTreeMap<String, EndpointSpec>,
    /// Generations that have started and not yet been reported as drained.
    undrained: BTreeSet<(String, u64)>,
}

impl Model {
    fn apply(&mut self, op: Op) {
        let key = |pod: usize, generation| EndpointKey { pod: PODS[pod].parse().unwrap(), generation };
        let actions = match op {
            Op::Upsert(spec) => {
                let actions = self.table.apply(Update::Upsert(Box::new(Ok(EndpointSpec::clone(&spec)))));
                self.record_spec(*spec, &actions);
                actions
            }
            Op::Remove(pod, generation) => {
                self.parked.retain(|parked, spec| parked != PODS[pod] || spec.generation > generation);
                self.table.apply(Update::Remove(key(pod, generation)))
            }
            Op::Snapshot(resets, specs) => {
                if resets {
                    self.epoch += 1;
                    self.newest.clear();
                    self.mentioned.clear();
                    self.lost.clear();
                }

                self.parked.clear();

                // One row for each pod.
                let rows: BTreeMap<_, _> =
                    specs.into_iter().chain([steady()]).map(|spec| (spec.pod_uid.clone(), spec)).collect();
                let sent = rows.values().cloned().map(Ok).collect();
                let actions = self.table.apply(Update::Snapshot { epoch: self.epoch, rows: sent });
                rows.into_values().for_each(|spec| self.record_spec(spec, &actions));
                actions
            }
            Op::TaskExit => {
                let Some(pod) = self.terminating.pop_first() else { return };
                let task = self.running.remove(&pod).unwrap();
                self.undrained.remove(&(pod, task.generation));
                self.table.on_task_exit(&EndpointKey::from_spec(&task))
            }
            Op::Presence(pod, is_present) => {
                let Some(task) = self.running.get(PODS[pod]) else { return };
                self.table.set_presence(&EndpointKey::from_spec(task), is_present)
            }
        };
        actions.into_iter().for_each(|action| self.execute(action));
    }

    /// Records whether `spec` was parked, given the table's resulting `actions`.
    fn record_spec(&mut self, spec: EndpointSpec, actions: &[Action]) {
        let pod = spec.pod_uid.to_string();
        let is_first = self.mentioned.insert((pod.clone(), spec.generation));

        let rejection = actions.iter().find_map(|action| match action {
            Action::Report(status) if status.pod == pod && status.phase == Phase::Rejected => Some(status.reason),
            _ => None,
        });

        let is_compared = matches!(rejection, Some(PhaseReason::ImmutableField | PhaseReason::DrainingAlready));
        let generation = spec.generation;
        assert!(!(is_first && is_compared), "{pod} {generation} was confused with a generation of an earlier epoch");

        match rejection {
            Some(PhaseReason::IpInUse | PhaseReason::CidInUse) => drop(self.parked.insert(pod, spec)),
            // A permanent rejection leaves the parked spec in place, unless it is for a newer generation.
            Some(_) if self.parked.get(&pod).is_some_and(|parked| parked.generation >= spec.generation) => {}
            _ => drop(self.parked.remove(&pod)),
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Start(spec) => self.start(spec),
            Action::Update(spec) => {
                let task = self.running.get_mut(spec.pod_uid.as_str()).unwrap();
                assert_eq!(task.generation, spec.generation);
                *task = spec;
            }
            Action::Drain(key, _) | Action::Close(key, _) => {
                assert!(self.is_running(&key), "{key} is not running");
                assert_ne!(key.pod.as_str(), "steady", "an unchanged endpoint was terminated");
                self.terminating.insert(key.pod.to_string());
            }
            Action::Suspend(key) => {
                assert!(self.is_running(&key));
                // An entry from an earlier epoch may share its number with a generation that has yet to start.
                if self.table.entries.get(&key.pod).is_some_and(|entry| entry.latest.0 == self.epoch) {
                    self.lost.insert((key.pod.to_string(), key.generation));
                }
            }
            Action::Resume(key) => drop(self.lost.take(&(key.pod.to_string(), key.generation))),
            Action::Forget(pod) => assert!(!self.running.contains_key(pod.as_str()), "{pod} is still running"),
            Action::Resend(_) => {}
            Action::Report(status) => {
                let holds_resources = self.undrained.contains(&(status.pod, status.generation));
                assert!(
                    status.phase != Phase::Drained || !holds_resources,
                    "reported as drained while holding resources"
                );
            }
        }
    }

    fn start(&mut self, spec: EndpointSpec) {
        let pod = spec.pod_uid.to_string();
        let generation = spec.generation;
        assert!(!self.running.contains_key(&pod), "{pod} is already running");

        let conflicting = self.running.values().find(|task| conflict(&spec, task).is_some());
        assert!(conflicting.is_none(), "{pod} conflicts with {conflicting:?}");

        let newest = self.newest.entry(pod.clone()).or_default();
        assert!(generation >= *newest, "generation {generation} of {pod} is older than {newest}");

        *newest = generation;
        assert!(!self.lost.contains(&(pod.clone(), generation)), "the guest of {pod} {generation} is lost");

        self.undrained.insert((pod.clone(), generation));
        self.running.insert(pod, spec);
    }

    fn is_running(&self, key: &EndpointKey) -> bool {
        self.running.get(key.pod.as_str()).is_some_and(|task| task.generation == key.generation)
    }

    /// Linear-scan reference for the table's ownership indexes.
    fn has_conflict(&self, spec: &EndpointSpec) -> bool {
        let others = self.table.entries.iter().filter(|(pod, _)| **pod != spec.pod_uid);
        let mut specs = others.flat_map(|(_, entry)| std::iter::once(entry.spec()).chain(entry.next()));
        specs.any(|other| conflict(spec, other).is_some())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn preserves_invariants_for_any_updates(
        ops in prop::collection::vec(any_op(), 0..50), probe in any_spec(),
    ) {
        let mut model = Model::default();
        model.apply(Op::Snapshot(true, Vec::new()));
        for op in ops {
            model.apply(op);
            prop_assert_eq!(model.table.entries.find_conflicting(&probe).is_some(), model.has_conflict(&probe));
        }
        prop_assert!(model.running.contains_key("steady"));
        while !model.terminating.is_empty() {
            model.apply(Op::TaskExit);
        }
        for (pod, spec) in model.parked.iter().filter(|(_, spec)| spec.state != State::Draining) {
            let has_started = model.running.get(pod).is_some_and(|task| task.generation == spec.generation);
            prop_assert!(has_started || model.has_conflict(spec), "{pod} is parked without a conflict");
        }
        // Finally, remove everything.
        let empty = Update::Snapshot { epoch: model.epoch, rows: Vec::new() };
        let actions = model.table.apply(empty);
        let (steady, others): (Vec<_>, Vec<_>) =
            actions.into_iter().partition(|action| matches!(action, Action::Close(key, _) if key.pod.as_str() == "steady"));
        prop_assert_eq!(steady.len(), 1);
        others.into_iter().for_each(|action| model.execute(action));
        model.terminating.insert("steady".to_owned());
        while !model.terminating.is_empty() {
            model.apply(Op::TaskExit);
        }
        prop_assert!(model.running.is_empty() && model.table.entries.is_empty(), "{:?}", model.running);
    }
}
