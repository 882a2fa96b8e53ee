//! Two instances with the same endpoint, each with its own way to the app. What one hears of the other may be late.

use super::*;

/// Fails as many checks as it takes.
fn fall_ill(world: &mut World) {
    for _ in 0..3 {
        world.wait(Duration::from_secs(2));
        world.answer(false);
    }
}

#[test]
fn callers_are_left_to_the_other_instance_while_it_alone_serves_them() {
    let mut world = serving(true);
    world.other(true);
    assert!(!world.is_left, "both serve them");
    fall_ill(&mut world);
    assert!(!world.is_left && world.shares.0 == Some(false), "it has not found the other one yet");
    world.other(true);
    assert_eq!(world.ports, BTreeMap::from([(1, false)]));
    assert_eq!(world.reports.last().map(|(phase, _)| *phase), Some(Phase::Unhealthy));
    world.other(false);
    assert_eq!(world.ports, BTreeMap::from([(1, true)]), "an answer that says why is better than none");
    world.other(true);
    assert!(world.is_left);
    world.wait(Duration::from_secs(2));
    world.answer(true);
    assert_eq!((world.ports, world.shares.0), (BTreeMap::from([(1, true)]), Some(true)));
}

#[test]
fn callers_of_a_guest_that_one_instance_has_lost_come_to_the_other_one() {
    for is_hybrid in [false, true] {
        let mut world = serving(is_hybrid);
        world.want(|goal| goal.suspended = true);
        world.other(true);
        assert!(world.is_left);
        assert_eq!(world.reports.last(), Some(&(Phase::Waiting, Why::PresenceLost)));
        world.other(false);
        assert!(!world.is_left);
    }
}

/// From now on calls are decided here, or all refused.
fn decide(world: &mut World, decides: bool, is_known: bool) {
    (world.decides, world.is_known) = (decides, is_known);
    world.hear(Event::Policy);
    world.answer(true);
}

#[test]
fn callers_are_left_to_the_other_instance_while_every_call_would_be_refused_here() {
    // Without a bundle nobody knows the workload. A log that cannot be written changes nothing about that.
    for is_known in [false, true] {
        let mut world = serving(true);
        decide(&mut world, false, is_known);
        assert_eq!(world.reports.last().map(|(phase, _)| *phase), Some(Phase::Unhealthy));
        world.other(true);
        assert!(world.is_left);
        world.wait(Duration::from_secs(2));
        world.answer(true);
        assert!(world.is_left, "that the app is well is not enough");
        decide(&mut world, true, true);
        assert_eq!((world.ports, world.shares.0), (BTreeMap::from([(1, true)]), Some(true)));
    }
}

#[derive(Debug, Clone)]
enum Turn {
    Answer(bool),
    Wait(u64),
    /// Looks for the other instance, or hears that it does not serve callers any more.
    Look,
}

fn turn() -> impl Strategy<Value = Turn> {
    prop_oneof![
        3 => prop::bool::weighted(0.3).prop_map(Turn::Answer),
        3 => (0..4_000_u64).prop_map(Turn::Wait),
        2 => Just(Turn::Look),
    ]
}

struct Both {
    worlds: [World; 2],
    /// The word of the other one that each counts on: how many either had given by then.
    counts_on: [Option<(usize, usize)>; 2],
}

impl Both {
    fn happen(&mut self, who: usize, turn: &Turn) {
        match turn {
            Turn::Answer(is_good) => self.worlds[who].answer(*is_good),
            Turn::Wait(millis) => self.worlds[who].wait(Duration::from_millis(*millis)),
            Turn::Look => self.look(who),
        }
    }

    fn look(&mut self, who: usize) {
        let ((own, since), (its, word)) = (self.worlds[who].shares, self.worlds[1 - who].shares);
        // What it says itself ends what it has heard.
        match self.counts_on[who].filter(|(then, _)| *then == since) {
            Some((_, given)) if given == word => {}
            Some(_) => {
                self.counts_on[who] = None;
                self.worlds[who].other(false);
            }
            None if (own, its) == (Some(false), Some(true)) => {
                self.counts_on[who] = Some((since, word));
                self.worlds[who].other(true);
            }
            None => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn two_instances_never_leave_callers_to_each_other(turns in prop::collection::vec((0..2_usize, turn()), 0..120)) {
        let mut both = Both { worlds: [serving(true), serving(true)], counts_on: [None; 2] };
        for (who, turn) in turns {
            both.happen(who, &turn);
            prop_assert!(!both.worlds.iter().all(|world| world.is_left), "nobody listens");
        }
        [0, 1].into_iter().for_each(|who| both.look(who));
        for who in [0, 1] {
            prop_assert!(!both.worlds[who].is_left || both.worlds[1 - who].shares.0 == Some(true));
        }
    }
}
