//! State machine tests. For any sequence of events, every acquired resource must be released.

mod pair;
mod simulator;

use std::collections::BTreeMap;

use nova_model::State;
use nova_proto::uds::SocketFile;
use proptest::prelude::*;

use self::simulator::{Simulator, make_spec, timing};
use super::*;
use crate::endpoint::EndpointSpec;

#[derive(Debug, Clone)]
enum Op {
    Spec(Vec<u16>, bool),
    Suspend(bool),
    Stop(StopMode),
    Svid(SvidStatus),
    Expire(bool),
    Policy(bool),
    Decide(bool),
    Block(bool),
    Respond(bool),
    Route(bool),
    MissRoute,
    Connections(usize),
    OtherInstance(bool),
    Wait(u64),
}

fn any_op() -> impl Strategy<Value = Op> {
    let svid = prop_oneof![
        4 => Just(SvidStatus::Ready { rejected: None }),
        1 => Just(SvidStatus::Ready { rejected: Some("why".to_owned()) }),
        1 => Just(SvidStatus::Missing("why".to_owned())),
        1 => Just(SvidStatus::Revoked("why".to_owned())),
    ];
    prop_oneof![
        3 => (prop::sample::subsequence(vec![1, 2, 3], 0..=3), any::<bool>()).prop_map(|(ports, ready)| Op::Spec(ports, ready)),
        1 => any::<bool>().prop_map(Op::Suspend),
        1 => prop::sample::select(vec![StopMode::Drain(PhaseReason::Requested), StopMode::Drain(PhaseReason::Shutdown), StopMode::Abort(PhaseReason::Superseded)])
            .prop_map(Op::Stop),
        3 => svid.prop_map(Op::Svid),
        1 => prop::bool::weighted(0.2).prop_map(Op::Expire),
        1 => prop::bool::weighted(0.8).prop_map(Op::Policy),
        1 => prop::bool::weighted(0.8).prop_map(Op::Decide),
        1 => prop::bool::weighted(0.2).prop_map(Op::Block),
        8 => prop::bool::weighted(0.8).prop_map(Op::Respond),
        8 => prop::bool::weighted(0.8).prop_map(Op::Route),
        4 => Just(Op::MissRoute),
        2 => (0..3_usize).prop_map(Op::Connections),
        3 => any::<bool>().prop_map(Op::OtherInstance),
        8 => (0..3_000_u64).prop_map(Op::Wait),
    ]
}

fn apply(sim: &mut Simulator, op: Op, is_hybrid: bool) {
    match op {
        Op::Spec(ports, is_ready) => {
            // The table never lets READY revert to PENDING.
            let is_ready = is_ready || sim.desired.spec.state == State::Ready;
            sim.update_desired(|desired| desired.spec = make_spec(&ports, is_hybrid, is_ready));
        }
        Op::Suspend(suspended) => sim.update_desired(|desired| desired.suspended = suspended),
        // An abort is never downgraded to a drain.
        Op::Stop(stop) => sim.update_desired(|desired| {
            if !matches!(desired.stop, Some(StopMode::Abort(_))) {
                desired.stop = Some(stop);
            }
        }),
        Op::Svid(svid) => {
            sim.svid = svid;
            if sim.watches_svid {
                sim.send(Event::Svid(sim.svid.clone()));
            }
        }
        Op::Expire(is_expired) => sim.is_expired = is_expired,
        Op::Policy(is_known) => {
            sim.is_known = is_known;
            sim.send(Event::Policy);
        }
        Op::Decide(decides) => {
            sim.decides = decides;
            sim.send(Event::Policy);
        }
        Op::Block(is_blocked) => sim.is_blocked = is_blocked,
        Op::Respond(succeeds) => sim.respond(succeeds),
        Op::Route(succeeds) => sim.complete_route(succeeds),
        Op::MissRoute => sim.miss_route(),
        Op::Connections(open) => sim.open = open,
        Op::OtherInstance(serves) => sim.set_other_serving(serves),
        Op::Wait(millis) => sim.wait(Duration::from_millis(millis)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn always_terminates_and_releases(
        ops in prop::collection::vec(any_op(), 0..60), is_hybrid in any::<bool>(), drains in any::<bool>(),
    ) {
        let mut sim = Simulator::new(make_spec(&[1], is_hybrid, false));
        ops.into_iter().for_each(|op| apply(&mut sim, op, is_hybrid));
        let stop = if drains { StopMode::Drain(PhaseReason::Requested) } else { StopMode::Abort(PhaseReason::Requested) };
        apply(&mut sim, Op::Stop(stop), is_hybrid);
        // Leave connections open, so that they are aborted at the deadline.
        for _ in 0..3 {
            sim.complete_route(true);
            sim.wait(sim.desired.spec.drain_timeout + timing().abort_timeout);
        }
        prop_assert!(sim.machine.is_terminated(), "{:?}", sim.machine);
    }

    #[test]
    fn always_recovers_to_serving(
        ops in prop::collection::vec(any_op().prop_filter("endpoint must not terminate", |op| !matches!(op, Op::Stop(_))), 0..40),
    ) {
        let mut sim = Simulator::new(make_spec(&[1], true, false));
        ops.into_iter().for_each(|op| apply(&mut sim, op, true));
        let recovery = [
            Op::Block(false), Op::Expire(false), Op::Suspend(false), Op::Spec(vec![1, 2], true), Op::Policy(true),
            Op::Decide(true), Op::Svid(SvidStatus::Ready { rejected: None }),
        ];
        recovery.into_iter().for_each(|op| apply(&mut sim, op, true));
        for _ in 0..20 {
            sim.wait(Duration::from_secs(6));
            sim.complete_route(true);
            sim.respond(true);
        }
        prop_assert_eq!(sim.stage, EndpointStage::Serving, "{:?}", sim.machine);
        prop_assert_eq!(sim.ports, BTreeMap::from([(1, true), (2, true)]));
    }
}

fn serving(is_hybrid: bool) -> Simulator {
    serving_with(make_spec(&[1], is_hybrid, true))
}

fn serving_with(spec: Arc<EndpointSpec>) -> Simulator {
    let mut sim = Simulator::new(spec);
    sim.complete_route(true);
    sim.respond(true);
    sim.respond(true);
    assert_eq!(sim.stage, EndpointStage::Serving);
    sim
}

#[test]
fn reports_phases_in_order() {
    let sim = serving(false);
    let phases: Vec<_> = sim.reports.iter().map(|(phase, _)| *phase).collect();
    assert_eq!(phases, [Phase::Waiting, Phase::SvidReady, Phase::Healthy, Phase::Listening, Phase::Serving]);
}

#[test]
fn blocks_egress_until_route_exists() {
    let mut sim = Simulator::new(make_spec(&[1], false, true));
    for _ in 0..3 {
        sim.complete_route(false);
        assert_eq!(sim.last_report(), (Phase::SvidReady, PhaseReason::RouteMissing));
        sim.respond(true);
        assert_eq!(sim.stage, EndpointStage::Waiting);
        sim.wait(timing().max_retry_delay);
    }

    sim.complete_route(true);
    sim.respond(true);
    assert_eq!(sim.last_report(), (Phase::SvidReady, PhaseReason::Normal));
    assert_eq!(sim.stage, EndpointStage::EgressOnly);
}

fn healthy_without_route() -> Simulator {
    let mut sim = Simulator::new(make_spec(&[1], false, false));
    sim.miss_route();
    sim.respond(true);
    sim.respond(true);
    assert_eq!(sim.last_report(), (Phase::Healthy, PhaseReason::RouteMissing));
    sim
}

#[test]
fn ready_finds_new_route_at_once() {
    let mut sim = healthy_without_route();
    sim.reports.clear();
    sim.update_desired(|desired| desired.spec = make_spec(&[1], false, true));
    sim.complete_route(true);
    sim.respond(true);

    let phases: Vec<_> = sim.reports.iter().map(|(phase, _)| *phase).collect();
    assert_eq!(phases, [Phase::Healthy, Phase::Listening, Phase::Serving]);
}

#[test]
fn does_not_serve_without_route() {
    let mut sim = healthy_without_route();
    sim.update_desired(|desired| desired.spec = make_spec(&[1], false, true));
    sim.miss_route();
    sim.respond(true);
    assert_eq!(sim.last_report(), (Phase::SvidReady, PhaseReason::RouteMissing));
    assert_eq!(sim.stage, EndpointStage::Waiting);

    sim.wait(timing().max_retry_delay);
    sim.complete_route(true);
    sim.respond(true);
    assert_eq!(sim.stage, EndpointStage::Serving);
}

#[test]
fn rechecks_after_spec_change() {
    let mut sim = Simulator::new(make_spec(&[1], false, false));
    sim.complete_route(true);
    sim.respond(true);
    sim.update_desired(|desired| desired.spec = make_spec(&[1], false, true));
    assert!(!sim.has_reported(Phase::Serving));

    sim.respond(true);
    assert_eq!(sim.last_report(), (Phase::Healthy, PhaseReason::WaitingForReady), "the check used the old spec");

    sim.respond(true);
    assert!(sim.has_reported(Phase::Serving), "should recheck without a delay");
}

#[test]
fn drain_backs_off_and_meets_deadline() {
    let mut sim = serving(false);
    sim.open = 1;
    sim.update_desired(|desired| desired.stop = Some(StopMode::Drain(PhaseReason::Requested)));
    let timeout = sim.desired.spec.drain_timeout;
    sim.wait(timeout - Duration::from_millis(1));
    assert!(sim.stage == EndpointStage::Draining && sim.timer_events < 10, "{}", sim.timer_events);

    sim.wait(Duration::from_millis(1));
    assert_eq!(sim.stage, EndpointStage::Closed);
}

#[test]
fn hands_over_uds_app_before_shutdown() {
    let mut spec = EndpointSpec::clone(&make_spec(&[1], false, true));
    spec.guest.backend = Backend::Uds { file: SocketFile::new("app.sock").unwrap() };

    let half = spec.drain_timeout / 2;
    let spec = Arc::new(spec);
    for (reason, handed_over) in [(PhaseReason::Shutdown, true), (PhaseReason::Requested, false)] {
        let mut sim = serving_with(Arc::clone(&spec));
        sim.open = 1;
        sim.update_desired(|desired| desired.stop = Some(StopMode::Drain(reason)));
        sim.wait(half / 2);
        assert!(sim.has_acceptor, "in-flight requests may need further calls");
        sim.wait(half);
        assert_eq!((sim.has_acceptor, sim.stage), (!handed_over, EndpointStage::Draining));
    }
}

#[test]
fn drain_does_not_enable_egress() {
    let mut sim = Simulator::new(make_spec(&[1], false, true));
    sim.open = 1;
    sim.update_desired(|desired| desired.stop = Some(StopMode::Drain(PhaseReason::Requested)));
    assert_eq!(sim.stage, EndpointStage::Closed);
}

#[test]
fn releases_route_added_after_abort() {
    let mut sim = Simulator::new(make_spec(&[1], false, true));
    assert!(sim.adds_route);

    sim.update_desired(|desired| desired.stop = Some(StopMode::Abort(PhaseReason::Requested)));
    sim.wait(Duration::from_secs(10));
    assert!(!sim.machine.is_terminated(), "the route request is still in flight");

    sim.complete_route(true);
    assert!(sim.releases_route && !sim.machine.is_terminated());

    sim.complete_route(true);
    assert_eq!(sim.drained, [(PhaseReason::Requested, 0)]);
}

#[test]
fn resumes_only_hybrid_guest() {
    for is_hybrid in [false, true] {
        let mut sim = serving(is_hybrid);
        sim.update_desired(|desired| desired.suspended = true);
        assert_eq!(sim.last_report(), (Phase::Waiting, PhaseReason::PresenceLost));
        assert_eq!(sim.has_acceptor, is_hybrid);

        sim.update_desired(|desired| desired.suspended = false);
        assert_eq!(sim.last_report(), (Phase::Waiting, PhaseReason::PresenceLost), "should not resume immediately");

        sim.wait(MIN_SUSPEND_TIME);
        sim.complete_route(true);
        sim.respond(true);
        sim.respond(true);
        assert_eq!(sim.stage == EndpointStage::Serving, is_hybrid);
    }
}
