//! Failover between two instances that serve one endpoint. Each checks the app independently and may have a stale view
//! of the other.

use super::*;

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
    assert!(!sim.handed_over, "both instances should serve");

    make_unhealthy(&mut sim);
    assert!(!sim.handed_over && sim.advertised.0 == Some(false), "the other instance has not been detected yet");

    sim.set_other_serving(true);
    assert_eq!(sim.ports, BTreeMap::from([(1, false)]));
    assert_eq!(sim.last_report().0, Phase::Unhealthy);

    sim.set_other_serving(false);
    assert_eq!(sim.ports, BTreeMap::from([(1, true)]), "should listen again to return errors");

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
        assert_eq!(sim.last_report(), (Phase::Waiting, PhaseReason::PresenceLost));
        sim.set_other_serving(false);
        assert!(!sim.handed_over);
    }
}

/// Sets whether requests can be authorized and whether the bundle contains the workload.
fn set_policy(sim: &mut Simulator, decides: bool, is_known: bool) {
    sim.decides = decides;
    sim.is_known = is_known;
    sim.send(Event::Policy);
    sim.respond(true);
}

#[test]
fn hands_over_while_denying_all() {
    // `is_known` is false without a bundle, and true if only the audit log is unwritable.
    for is_known in [false, true] {
        let mut sim = serving(true);
        set_policy(&mut sim, false, is_known);
        assert_eq!(sim.last_report().0, Phase::Unhealthy);

        sim.set_other_serving(true);
        assert!(sim.handed_over);

        sim.wait(Duration::from_secs(2));
        sim.respond(true);
        assert!(sim.handed_over, "a healthy app is not sufficient");

        set_policy(&mut sim, true, true);
        assert_eq!((sim.ports, sim.advertised.0), (BTreeMap::from([(1, true)]), Some(true)));
    }
}

#[derive(Debug, Clone)]
enum PairOp {
    Respond(bool),
    Wait(u64),
    /// Polls the other instance, noticing if it has started or stopped serving.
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
    /// For each instance that relies on the other, the advertisement counts (own, other) when it began to.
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
        let (own, own_count) = self.sims[index].advertised;
        let (other, other_count) = self.sims[1 - index].advertised;

        // An instance's own advertisement invalidates its view of the other.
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
            prop_assert!(!pair.sims.iter().all(|sim| sim.handed_over), "neither instance is listening");
        }
        [0, 1].into_iter().for_each(|index| pair.poll(index));
        for index in [0, 1] {
            prop_assert!(!pair.sims[index].handed_over || pair.sims[1 - index].advertised.0 == Some(true));
        }
    }
}
