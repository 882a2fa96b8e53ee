//! Whatever happens in whatever order, the books of the world balance at the end.

mod pair;
mod world;

use std::collections::BTreeMap;

use nova_model::State;
use nova_proto::uds::SocketFile;
use proptest::prelude::*;

use self::world::{World, order, timing};
use super::*;
use crate::endpoint::EndpointSpec;

#[derive(Debug, Clone)]
enum Act {
    Order(Vec<u16>, bool),
    Suspend(bool),
    End(End),
    Svid(Svid),
    Expire(bool),
    Policy(bool),
    Decide(bool),
    Block(bool),
    Answer(bool),
    Route(bool),
    Connections(usize),
    Other(bool),
    Wait(u64),
}

fn act() -> impl Strategy<Value = Act> {
    let svid = prop_oneof![
        4 => Just(Svid::Ready { refused: None }),
        1 => Just(Svid::Ready { refused: Some("why".to_owned()) }),
        1 => Just(Svid::Missing("why".to_owned())),
        1 => Just(Svid::Revoked("why".to_owned())),
    ];
    prop_oneof![
        3 => (prop::sample::subsequence(vec![1, 2, 3], 0..=3), any::<bool>()).prop_map(|(ports, ready)| Act::Order(ports, ready)),
        1 => any::<bool>().prop_map(Act::Suspend),
        1 => prop::sample::select(vec![End::Drain(Why::Ordered), End::Drain(Why::Shutdown), End::Cut(Why::Superseded)])
            .prop_map(Act::End),
        3 => svid.prop_map(Act::Svid),
        1 => prop::bool::weighted(0.2).prop_map(Act::Expire),
        1 => prop::bool::weighted(0.8).prop_map(Act::Policy),
        1 => prop::bool::weighted(0.8).prop_map(Act::Decide),
        1 => prop::bool::weighted(0.2).prop_map(Act::Block),
        8 => prop::bool::weighted(0.8).prop_map(Act::Answer),
        8 => prop::bool::weighted(0.8).prop_map(Act::Route),
        2 => (0..3_usize).prop_map(Act::Connections),
        3 => any::<bool>().prop_map(Act::Other),
        8 => (0..3_000_u64).prop_map(Act::Wait),
    ]
}

fn happen(world: &mut World, act: Act, is_hybrid: bool) {
    match act {
        Act::Order(ports, is_ready) => {
            // READY does not become PENDING again: the table sees to it.
            let is_ready = is_ready || world.goal.order.state == State::Ready;
            world.want(|goal| goal.order = order(&ports, is_hybrid, is_ready));
        }
        Act::Suspend(suspended) => world.want(|goal| goal.suspended = suspended),
        // A cut is not taken back.
        Act::End(end) => world.want(|goal| {
            if !matches!(goal.end, Some(End::Cut(_))) {
                goal.end = Some(end);
            }
        }),
        Act::Svid(svid) => {
            world.svid = svid;
            if world.follows_svid {
                world.hear(Event::Svid(world.svid.clone()));
            }
        }
        Act::Expire(is_expired) => world.is_expired = is_expired,
        Act::Policy(is_known) => {
            world.is_known = is_known;
            world.hear(Event::Policy);
        }
        Act::Decide(decides) => {
            world.decides = decides;
            world.hear(Event::Policy);
        }
        Act::Block(is_blocked) => world.is_blocked = is_blocked,
        Act::Answer(is_good) => world.answer(is_good),
        Act::Route(is_good) => world.route(is_good),
        Act::Connections(open) => world.open = open,
        Act::Other(serves) => world.other(serves),
        Act::Wait(millis) => world.wait(Duration::from_millis(millis)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn whatever_happens_a_life_ends_when_it_shall_and_holds_nothing_then(
        acts in prop::collection::vec(act(), 0..60), is_hybrid in any::<bool>(), drains in any::<bool>(),
    ) {
        let mut world = World::new(order(&[1], is_hybrid, false));
        acts.into_iter().for_each(|act| happen(&mut world, act, is_hybrid));
        let end = if drains { End::Drain(Why::Ordered) } else { End::Cut(Why::Ordered) };
        happen(&mut world, Act::End(end), is_hybrid);
        // Open connections stay open: they are cut when the time is over.
        for _ in 0..3 {
            world.route(true);
            world.wait(world.goal.order.drain_timeout + timing().cut_deadline);
        }
        prop_assert!(world.life.is_over(), "{:?}", world.life);
    }

    #[test]
    fn whatever_happened_before_an_endpoint_serves_once_everything_is_well(
        acts in prop::collection::vec(act().prop_filter("it lives", |act| !matches!(act, Act::End(_))), 0..40),
    ) {
        let mut world = World::new(order(&[1], true, false));
        acts.into_iter().for_each(|act| happen(&mut world, act, true));
        let well = [
            Act::Block(false), Act::Expire(false), Act::Suspend(false), Act::Order(vec![1, 2], true), Act::Policy(true),
            Act::Decide(true), Act::Svid(Svid::Ready { refused: None }),
        ];
        well.into_iter().for_each(|act| happen(&mut world, act, true));
        for _ in 0..20 {
            world.wait(Duration::from_secs(6));
            world.route(true);
            world.answer(true);
        }
        prop_assert_eq!(world.stage, Stage::Serving, "{:?}", world.life);
        prop_assert_eq!(world.ports, BTreeMap::from([(1, true), (2, true)]));
    }
}

/// An endpoint that serves.
fn serving(is_hybrid: bool) -> World {
    serving_as(order(&[1], is_hybrid, true))
}

fn serving_as(order: Arc<EndpointSpec>) -> World {
    let mut world = World::new(order);
    world.route(true);
    world.answer(true);
    world.answer(true);
    assert_eq!(world.stage, Stage::Serving);
    world
}

#[test]
fn an_endpoint_goes_from_phase_to_phase_in_the_order_that_is_drawn() {
    let world = serving(false);
    let phases: Vec<_> = world.reports.iter().map(|(phase, _)| *phase).collect();
    assert_eq!(phases, [Phase::Waiting, Phase::SvidReady, Phase::Healthy, Phase::Listening, Phase::Serving]);
}

#[test]
fn whoever_adds_the_route_hears_of_the_svid_before_and_nobody_calls_out_until_it_is_there() {
    let mut world = World::new(order(&[1], false, true));
    for _ in 0..3 {
        world.route(false);
        assert_eq!(world.reports.last(), Some(&(Phase::SvidReady, Why::RouteMissing)));
        world.answer(true);
        assert_eq!(world.stage, Stage::Waiting);
        world.wait(timing().last_retry);
    }
    world.route(true);
    world.answer(true);
    assert_eq!(world.reports.last(), Some(&(Phase::SvidReady, Why::Fine)));
    assert_eq!(world.stage, Stage::EgressOnly);
}

#[test]
fn an_order_that_comes_while_the_app_is_asked_is_looked_at_as_soon_as_it_has_answered() {
    let mut world = World::new(order(&[1], false, false));
    world.route(true);
    world.answer(true);
    world.want(|goal| goal.order = order(&[1], false, true));
    assert!(!world.has_come_to(Phase::Serving));
    world.answer(true);
    assert_eq!(world.reports.last(), Some(&(Phase::Healthy, Why::WaitingForOrder)), "that was about the old one");
    world.answer(true);
    assert!(world.has_come_to(Phase::Serving), "no time has passed");
}

#[test]
fn a_drain_that_lasts_is_looked_at_a_few_times_a_second_and_ends_on_time() {
    let mut world = serving(false);
    world.open = 1;
    world.want(|goal| goal.end = Some(End::Drain(Why::Ordered)));
    let timeout = world.goal.order.drain_timeout;
    world.wait(timeout - Duration::from_millis(1));
    assert!(world.stage == Stage::Draining && world.wakes < 10, "{}", world.wakes);
    world.wait(Duration::from_millis(1));
    assert_eq!(world.stage, Stage::Closed);
}

#[test]
fn an_app_on_the_node_is_left_to_the_next_process_before_a_stop_would_cut_its_calls() {
    let mut order = EndpointSpec::clone(&order(&[1], false, true));
    order.guest.backend = Backend::Uds { file: SocketFile::new("app.sock").expect("a name") };
    let (half, order) = (order.drain_timeout / 2, Arc::new(order));
    for (why, is_left) in [(Why::Shutdown, true), (Why::Ordered, false)] {
        let mut world = serving_as(Arc::clone(&order));
        world.open = 1;
        world.want(|goal| goal.end = Some(End::Drain(why)));
        world.wait(half / 2);
        assert!(world.has_acceptor, "what is open may need more calls to finish");
        world.wait(half);
        assert_eq!((world.has_acceptor, world.stage), (!is_left, Stage::Draining));
    }
}

#[test]
fn a_guest_that_may_not_call_out_yet_gets_no_way_out_by_a_drain() {
    let mut world = World::new(order(&[1], false, true));
    world.open = 1;
    world.want(|goal| goal.end = Some(End::Drain(Why::Ordered)));
    assert_eq!(world.stage, Stage::Closed);
}

#[test]
fn a_route_that_is_there_only_after_the_end_is_given_back() {
    let mut world = World::new(order(&[1], false, true));
    assert!(world.adds_route);
    world.want(|goal| goal.end = Some(End::Cut(Why::Ordered)));
    world.wait(Duration::from_secs(10));
    assert!(!world.life.is_over(), "it may be there any moment");
    world.route(true);
    assert!(world.releases_route && !world.life.is_over());
    world.route(true);
    assert_eq!(world.drained, [(Why::Ordered, 0)]);
}

#[test]
fn a_lost_guest_with_a_cid_never_comes_back_and_one_with_a_socket_does_after_a_moment() {
    for is_hybrid in [false, true] {
        let mut world = serving(is_hybrid);
        world.want(|goal| goal.suspended = true);
        assert_eq!(world.reports.last(), Some(&(Phase::Waiting, Why::PresenceLost)));
        assert_eq!(world.has_acceptor, is_hybrid);
        world.want(|goal| goal.suspended = false);
        assert_eq!(world.reports.last(), Some(&(Phase::Waiting, Why::PresenceLost)), "not at once");
        world.wait(LOST_TIME);
        world.route(true);
        world.answer(true);
        world.answer(true);
        assert_eq!(world.stage == Stage::Serving, is_hybrid);
    }
}
