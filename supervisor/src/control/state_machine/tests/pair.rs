//! Two instances with the same endpoint, each with its own way to the app. What one hears of the other may be late.

use super::*;

/// Fails as many checks as it takes.
fn make_unhealthy(sim: &mut Simulator) {
    for _ in 0..3 {
        sim.wait(Duration::from_secs(2));
        sim.respond(false);
    }
}

#[test]
fn hands_over_while_unhealthy() {
    let mut sim = serving(true);
    sim.set_other_serving(true);
    assert!(!sim.handed_over, "both serve them");
    make_unhealthy(&mut sim);
    assert!(!sim.handed_over && sim.advertised.0 == Some(false), "it has not found the other one yet");
    sim.set_other_serving(true);
    assert_eq!(sim.ports, BTreeMap::from([(1, false)]));
    assert_eq!(sim.reports.last().map(|(phase, _)| *phase), Some(Phase::Unhealthy));
    sim.set_other_serving(false);
    assert_eq!(sim.ports, BTreeMap::from([(1, true)]), "an answer that says why is better than none");
    sim.set_other_serving(true);
    assert!(sim.handed_over);
    sim.wait(Duration::from_secs(2));
    sim.respond(true);
    assert_eq!((sim.ports, sim.advertised.0), (BTreeMap::from([(1, true)]), Some(true)));
}

#[test]
fn hands_over_after_guest_loss() {
    for is_hybrid in [false, true] {
        let mut sim = serving(is_hybrid);
        sim.update_desired(|desired| desired.suspended = true);
        sim.set_other_serving(true);
        assert!(sim.handed_over);
        assert_eq!(sim.reports.last(), Some(&(Phase::Waiting, PhaseReason::PresenceLost)));
        sim.set_other_serving(false);
        assert!(!sim.handed_over);
    }
}

/// From now on calls are decided here, or all refused.
fn set_policy(sim: &mut Simulator, decides: bool, is_known: bool) {
    (sim.decides, sim.is_known) = (decides, is_known);
    sim.send(Event::Policy);
    sim.respond(true);
}

#[test]
fn hands_over_while_denying_all() {
    // Without a bundle nobody knows the workload. A log that cannot be written changes nothing about that.
    for is_known in [false, true] {
        let mut sim = serving(true);
        set_policy(&mut sim, false, is_known);
        assert_eq!(sim.reports.last().map(|(phase, _)| *phase), Some(Phase::Unhealthy));
        sim.set_other_serving(true);
        assert!(sim.handed_over);
        sim.wait(Duration::from_secs(2));
        sim.respond(true);
        assert!(sim.handed_over, "that the app is well is not enough");
        set_policy(&mut sim, true, true);
        assert_eq!((sim.ports, sim.advertised.0), (BTreeMap::from([(1, true)]), Some(true)));
    }
}

#[derive(Debug, Clone)]
enum PairOp {
    Respond(bool),
    Wait(u64),
    /// Looks for the other instance, or hears that it does not serve callers any more.
    Poll,
}

fn any_pair_op() -> impl Strategy<Value = PairOp> {
    prop_oneof![
        3 => prop::bool::weighted(0.3).prop_map(PairOp::Respond),
        3 => (0..4_000_u64).prop_map(PairOp::Wait),
        2 => Just(PairOp::Poll),
    ]
}

struct InstancePair {
    sims: [Simulator; 2],
    /// The word of the other one that each counts on: how many either had given by then.
    observed: [Option<(usize, usize)>; 2],
}

impl InstancePair {
    fn apply(&mut self, index: usize, op: &PairOp) {
        match op {
            PairOp::Respond(succeeds) => self.sims[index].respond(*succeeds),
            PairOp::Wait(millis) => self.sims[index].wait(Duration::from_millis(*millis)),
            PairOp::Poll => self.poll(index),
        }
    }

    fn poll(&mut self, index: usize) {
        let ((own, own_count), (other, other_count)) = (self.sims[index].advertised, self.sims[1 - index].advertised);
        // What it says itself ends what it has heard.
        match self.observed[index].filter(|(observed_own, _)| *observed_own == own_count) {
            Some((_, observed_other)) if observed_other == other_count => {}
            Some(_) => {
                self.observed[index] = None;
                self.sims[index].set_other_serving(false);
            }
            None if (own, other) == (Some(false), Some(true)) => {
                self.observed[index] = Some((own_count, other_count));
                self.sims[index].set_other_serving(true);
            }
            None => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn one_instance_always_listens(ops in prop::collection::vec((0..2_usize, any_pair_op()), 0..120)) {
        let mut pair = InstancePair { sims: [serving(true), serving(true)], observed: [None; 2] };
        for (index, op) in ops {
            pair.apply(index, &op);
            prop_assert!(!pair.sims.iter().all(|sim| sim.handed_over), "nobody listens");
        }
        [0, 1].into_iter().for_each(|index| pair.poll(index));
        for index in [0, 1] {
            prop_assert!(!pair.sims[index].handed_over || pair.sims[1 - index].advertised.0 == Some(true));
        }
    }
}
