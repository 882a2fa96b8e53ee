mod epochs;
mod random;

use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend as ProtoBackend;

use super::*;
use crate::control::convert;

fn make_spec(pod: &str, generation: u64, ip: &str, cid: u32, state: proto::State) -> EndpointSpec {
    let message = proto::Endpoint {
        workload_id: "x".into(),
        spiffe_id: "spiffe://dev.invalid/t/t/w/x".into(),
        pod_uid: pod.into(),
        generation,
        workload_ip: ip.into(),
        backend: Some(ProtoBackend::VsockCid(cid)),
        isolation: "shared".into(),
        state: state as i32,
        boot_token: vec![7; 16],
        ..proto::Endpoint::default()
    };
    convert::endpoint(message, None).unwrap()
}

fn a(generation: u64) -> EndpointSpec {
    make_spec("a", generation, "10.0.0.1", 3, proto::State::Ready)
}

fn b(generation: u64) -> EndpointSpec {
    make_spec("b", generation, "10.0.0.2", 4, proto::State::Ready)
}

fn upsert(spec: EndpointSpec) -> Update {
    Update::Upsert(Box::new(Ok(spec)))
}

fn snapshot(epoch: u64, specs: Vec<EndpointSpec>) -> Update {
    Update::Snapshot { epoch, rows: specs.into_iter().map(Ok).collect() }
}

fn table(specs: Vec<EndpointSpec>) -> AssignmentTable {
    let mut table = AssignmentTable::default();
    let started = table.apply(snapshot(1, specs.clone()));
    assert_eq!(started, specs.into_iter().map(Action::Start).collect::<Vec<_>>());
    table
}

/// Returns the reason and message of `actions`, which must be exactly one rejection.
fn expect_rejection(actions: &[Action]) -> (PhaseReason, &str) {
    match actions {
        [Action::Report(PodStatus { phase: Phase::Rejected, reason, message, .. })] => (*reason, message),
        other => panic!("expected exactly one rejection, got {other:?}"),
    }
}

fn is_drained(action: &Action, pod: &str, generation: u64) -> bool {
    matches!(action, Action::Report(status) if status.phase == Phase::Drained && status.pod == pod
        && status.generation == generation)
}

#[test]
fn rejects_older_generation() {
    let mut table = table(vec![a(7)]);
    let actions = table.apply(upsert(a(6)));
    let (reason, message) = expect_rejection(&actions);
    assert_eq!(reason, PhaseReason::OlderGeneration);
    assert!(message.contains('6') && message.contains('7') && message.contains("newer epoch"), "{message}");
    assert_eq!(
        table.apply(Update::Remove(EndpointKey::from_spec(&a(6)))),
        [],
        "a remove for an old generation is ignored"
    );
    assert_eq!(table.apply(upsert(a(7))), [], "a repeat changes nothing");
}

#[test]
fn rejects_older_generation_after_removal() {
    let mut table = table(vec![a(7)]);
    table.apply(Update::Remove(EndpointKey::from_spec(&a(7))));
    table.on_task_exit(&EndpointKey::from_spec(&a(7)));
    assert_eq!(expect_rejection(&table.apply(upsert(a(6)))).0, PhaseReason::OlderGeneration);
    assert_eq!(table.apply(upsert(a(7))), [Action::Start(a(7))], "the same generation may come back");
}

#[test]
fn starts_successor_after_old_task_exits() {
    let mut table = table(vec![a(7)]);
    assert_eq!(table.apply(upsert(a(8))), [Action::Close(EndpointKey::from_spec(&a(7)), PhaseReason::Superseded)]);
    assert_eq!(table.apply(upsert(a(9))), [], "the successor waits for the old task to exit");
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(7))), [Action::Start(a(9))]);
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(7))), [], "a repeated exit is ignored");
}

#[test]
fn newer_generation_may_change_address() {
    let mut table = table(vec![a(7)]);
    let moved = make_spec("a", 8, "10.0.0.9", 30, proto::State::Pending);
    table.apply(upsert(moved.clone()));
    let contender = make_spec("c", 1, "10.0.0.1", 5, proto::State::Ready);
    assert_eq!(
        expect_rejection(&table.apply(upsert(contender.clone()))).0,
        PhaseReason::IpInUse,
        "the old generation still holds the address"
    );
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(7))), [Action::Start(moved), Action::Start(contender)]);
}

#[test]
fn rejects_duplicate_ip_and_cid() {
    let mut table = table(vec![a(1)]);
    assert_eq!(
        expect_rejection(&table.apply(upsert(make_spec("b", 1, "10.0.0.1", 4, proto::State::Ready)))).0,
        PhaseReason::IpInUse
    );
    assert_eq!(
        expect_rejection(&table.apply(upsert(make_spec("c", 1, "10.0.0.3", 3, proto::State::Ready)))).0,
        PhaseReason::CidInUse
    );
    assert_eq!(table.apply(upsert(a(1))), []);
}

#[test]
fn parks_workload_id_of_other_tenant() {
    let mut table = table(vec![a(1)]);
    let mut other = b(1);
    other.workload.tenant = "u".parse().unwrap();
    let actions = table.apply(upsert(other.clone()));
    let (reason, message) = expect_rejection(&actions);
    assert_eq!(reason, PhaseReason::WorkloadInUse);
    assert!(message.contains("workload x of tenant t"), "{message}");
    table.apply(Update::Remove(EndpointKey::from_spec(&a(1))));
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(1)))[1..], [Action::Start(other)]);
}

#[test]
fn starts_parked_spec_after_removal() {
    let mut table = table(vec![a(5)]);
    let draining = make_spec("a", 5, "10.0.0.1", 3, proto::State::Draining);
    let actions = table.apply(upsert(draining.clone()));
    assert_eq!(
        actions,
        [Action::Update(draining.clone()), Action::Drain(EndpointKey::from_spec(&a(5)), PhaseReason::Requested)]
    );
    let second = make_spec("b", 1, "10.0.0.1", 4, proto::State::Pending);
    assert_eq!(expect_rejection(&table.apply(upsert(second.clone()))).0, PhaseReason::IpInUse);
    assert_eq!(
        table.on_task_exit(&EndpointKey::from_spec(&a(5))),
        [],
        "drained, but not removed: the address is still held"
    );
    assert_eq!(expect_rejection(&table.apply(upsert(second.clone()))).0, PhaseReason::IpInUse);
    let actions = table.apply(Update::Remove(EndpointKey::from_spec(&a(5))));
    let expected = [
        Action::Resend(EndpointKey::from_spec(&a(5))),
        Action::Forget(EndpointKey::from_spec(&a(5)).pod),
        Action::Start(second.clone()),
    ];
    assert_eq!(actions, expected);
    assert_eq!(
        table.apply(Update::Remove(EndpointKey::from_spec(&a(5)))).len(),
        1,
        "b is untouched by a late remove of a"
    );
    assert_eq!(table.apply(upsert(second)), []);
}

#[test]
fn releases_reassigned_endpoint() {
    let reassigned = || {
        let (pod, message) = ("a".to_owned(), "dedicated".to_owned());
        Err(EndpointError { pod, generation: 1, reason: PhaseReason::DedicatedNotHere, message })
    };
    let close = Action::Close(EndpointKey::from_spec(&a(1)), PhaseReason::Requested);
    for update in
        [Update::Upsert(Box::new(reassigned())), Update::Snapshot { epoch: 1, rows: vec![reassigned(), Ok(b(1))] }]
    {
        let mut table = table(vec![a(1), b(1)]);
        let actions = table.apply(update);
        assert_eq!(actions[0], close);
        assert_eq!(expect_rejection(&actions[1..]).0, PhaseReason::DedicatedNotHere);
        assert_eq!(
            table.on_task_exit(&EndpointKey::from_spec(&a(1))),
            [Action::Forget(EndpointKey::from_spec(&a(1)).pod)]
        );
        let successor = make_spec("c", 1, "10.0.0.1", 3, proto::State::Ready);
        assert_eq!(table.apply(upsert(successor.clone())), [Action::Start(successor)], "the address should be free");
    }
    let mut empty = AssignmentTable::default();
    assert_eq!(expect_rejection(&empty.apply(Update::Upsert(Box::new(reassigned())))).0, PhaseReason::DedicatedNotHere);
}

#[test]
fn rejects_later_conflict_in_snapshot() {
    let mut table = AssignmentTable::default();
    let conflicting = make_spec("c", 1, "10.0.0.1", 9, proto::State::Ready);
    let actions = table.apply(snapshot(1, vec![a(1), conflicting.clone(), b(1)]));
    assert_eq!(actions[0], Action::Start(a(1)));
    assert_eq!(expect_rejection(&actions[1..2]).0, PhaseReason::IpInUse);
    assert_eq!(actions[2], Action::Start(b(1)));
    // The existing owner wins regardless of the order of later snapshots.
    assert_eq!(expect_rejection(&table.apply(snapshot(1, vec![conflicting, b(1), a(1)]))).0, PhaseReason::IpInUse);
}

#[test]
fn never_starts_removed_parked_spec() {
    let mut table = table(vec![a(1)]);
    let second = make_spec("b", 1, "10.0.0.1", 4, proto::State::Ready);
    table.apply(upsert(second.clone()));
    assert!(is_drained(&table.apply(Update::Remove(EndpointKey::from_spec(&second)))[0], "b", 1));
    table.apply(Update::Remove(EndpointKey::from_spec(&a(1))));
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(1))), [Action::Forget(EndpointKey::from_spec(&a(1)).pod)]);
}

#[test]
fn rejects_immutable_field_changes() {
    let mut table = table(vec![a(1)]);
    let mut moved = a(1);
    moved.ip = "10.0.0.77".parse().unwrap();
    assert_eq!(expect_rejection(&table.apply(upsert(moved))).0, PhaseReason::ImmutableField);
    let mut renamed = a(1);
    renamed.workload.id = "y".parse().unwrap();
    assert_eq!(expect_rejection(&table.apply(upsert(renamed))).0, PhaseReason::ImmutableField);
    let mut other_identity = a(1);
    other_identity.workload.spiffe_id = "spiffe://dev.invalid/t/t/w/y".parse().unwrap();
    assert_eq!(expect_rejection(&table.apply(upsert(other_identity))).0, PhaseReason::ImmutableField);
    let other_guest = make_spec("a", 1, "10.0.0.1", 33, proto::State::Ready);
    assert_eq!(expect_rejection(&table.apply(upsert(other_guest))).0, PhaseReason::ImmutableField);
    let reverted = make_spec("a", 1, "10.0.0.1", 3, proto::State::Pending);
    assert_eq!(expect_rejection(&table.apply(upsert(reverted))).0, PhaseReason::InvalidTransition);
}

#[test]
fn allows_free_cid_while_pending() {
    let pending = |cid| make_spec("a", 1, "10.0.0.1", cid, proto::State::Pending);
    let mut table = table(vec![pending(3), b(1)]);
    assert_eq!(expect_rejection(&table.apply(upsert(pending(4)))).0, PhaseReason::CidInUse);
    assert_eq!(table.apply(upsert(pending(33))), [Action::Update(pending(33))]);
    let ready = make_spec("a", 1, "10.0.0.1", 33, proto::State::Ready);
    assert_eq!(table.apply(upsert(ready.clone())), [Action::Update(ready)]);
}

#[test]
fn rejects_ready_after_draining() {
    let mut table = table(vec![a(1)]);
    table.apply(upsert(make_spec("a", 1, "10.0.0.1", 3, proto::State::Draining)));
    assert_eq!(expect_rejection(&table.apply(upsert(a(1)))).0, PhaseReason::DrainingAlready);
    let repeated = table.apply(upsert(make_spec("a", 1, "10.0.0.1", 3, proto::State::Draining)));
    assert_eq!(repeated, [Action::Resend(EndpointKey::from_spec(&a(1)))]);
}

#[test]
fn closes_endpoint_missing_from_snapshot() {
    let mut table = table(vec![a(1), b(1)]);
    assert_eq!(
        table.apply(snapshot(1, vec![a(1)])),
        [Action::Close(EndpointKey::from_spec(&b(1)), PhaseReason::Requested)]
    );
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&b(1))), [Action::Forget(EndpointKey::from_spec(&b(1)).pod)]);
}

#[test]
fn rejected_row_keeps_endpoint() {
    let mut table = table(vec![a(1)]);
    let broken = EndpointError {
        pod: "a".into(),
        generation: 1,
        reason: PhaseReason::BadIp,
        message: String::from("not an address"),
    };
    let actions = table.apply(Update::Snapshot { epoch: 1, rows: vec![Err(broken)] });
    assert_eq!(expect_rejection(&actions).0, PhaseReason::BadIp);
}

#[test]
fn newer_epoch_resets_generations() {
    let mut table = table(vec![a(7)]);
    assert_eq!(expect_rejection(&table.apply(snapshot(1, vec![a(3)]))).0, PhaseReason::OlderGeneration);
    assert_eq!(
        table.apply(snapshot(2, vec![a(3)])),
        [Action::Close(EndpointKey::from_spec(&a(7)), PhaseReason::Superseded)]
    );
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(7))), [Action::Start(a(3))]);
    assert_eq!(expect_rejection(&table.apply(snapshot(2, vec![a(2)]))).0, PhaseReason::OlderGeneration);
}

#[test]
fn remove_is_idempotent() {
    let mut table = table(vec![a(1)]);
    assert_eq!(
        table.apply(Update::Remove(EndpointKey::from_spec(&a(1)))),
        [Action::Close(EndpointKey::from_spec(&a(1)), PhaseReason::Requested)]
    );
    assert_eq!(table.apply(Update::Remove(EndpointKey::from_spec(&a(1)))), []);
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(1))), [Action::Forget(EndpointKey::from_spec(&a(1)).pod)]);
    assert!(is_drained(&table.apply(Update::Remove(EndpointKey::from_spec(&a(1))))[0], "a", 1));
}

#[test]
fn remove_aborts_drain() {
    let mut table = table(vec![a(1)]);
    let draining = make_spec("a", 1, "10.0.0.1", 3, proto::State::Draining);
    assert_eq!(
        table.apply(upsert(draining))[1..],
        [Action::Drain(EndpointKey::from_spec(&a(1)), PhaseReason::Requested)]
    );
    assert_eq!(
        table.apply(Update::Remove(EndpointKey::from_spec(&a(1)))),
        [Action::Close(EndpointKey::from_spec(&a(1)), PhaseReason::Requested)]
    );
    assert_eq!(table.on_task_exit(&EndpointKey::from_spec(&a(1))), [Action::Forget(EndpointKey::from_spec(&a(1)).pod)]);
}

#[test]
fn defers_drained_for_removed_successor() {
    let mut table = table(vec![a(1)]);
    table.apply(upsert(a(2)));
    assert_eq!(table.apply(Update::Remove(EndpointKey::from_spec(&a(2)))), [], "the old one still holds the address");
    let actions = table.on_task_exit(&EndpointKey::from_spec(&a(1)));
    assert!(is_drained(&actions[0], "a", 2));
    assert_eq!(actions[1..], [Action::Forget(EndpointKey::from_spec(&a(1)).pod)]);
}

#[test]
fn never_starts_draining_endpoint() {
    let mut table = AssignmentTable::default();
    let actions = table.apply(snapshot(1, vec![make_spec("a", 1, "10.0.0.1", 3, proto::State::Draining)]));
    assert!(actions.iter().any(|action| is_drained(action, "a", 1)), "{actions:?}");
    assert!(!actions.iter().any(|action| matches!(action, Action::Start(_))));
}

#[test]
fn lost_guest_requires_newer_generation() {
    let mut table = table(vec![a(1)]);
    assert_eq!(table.presence_lost(&EndpointKey::from_spec(&a(0))), [], "loss of an older generation is ignored");
    assert_eq!(table.presence_lost(&EndpointKey::from_spec(&a(1))), [Action::Suspend(EndpointKey::from_spec(&a(1)))]);
    assert_eq!(table.presence_lost(&EndpointKey::from_spec(&a(1))), []);
    table.apply(Update::Remove(EndpointKey::from_spec(&a(1))));
    table.on_task_exit(&EndpointKey::from_spec(&a(1)));
    assert_eq!(expect_rejection(&table.apply(upsert(a(1)))).0, PhaseReason::PresenceLost);
    assert_eq!(table.apply(upsert(a(2))), [Action::Start(a(2))]);
}

#[test]
fn drains_all_on_shutdown() {
    let mut table = table(vec![a(1), b(1)]);
    assert_eq!(table.drain_all().len(), 2);
    assert_eq!(table.drain_all().len(), 0);
}

#[test]
fn removed_successor_blocks_older() {
    let mut table = table(vec![a(1)]);
    table.apply(upsert(a(3)));
    table.apply(Update::Remove(EndpointKey::from_spec(&a(3))));
    assert_eq!(
        expect_rejection(&table.apply(upsert(a(2)))).0,
        PhaseReason::OlderGeneration,
        "while generation 1 is terminating"
    );
    table.on_task_exit(&EndpointKey::from_spec(&a(1)));
    assert_eq!(expect_rejection(&table.apply(upsert(a(1)))).0, PhaseReason::OlderGeneration);
    assert_eq!(table.apply(upsert(a(3))), [Action::Start(a(3))]);
}

#[test]
fn unseen_draining_generation_blocks_older() {
    let mut table = AssignmentTable::default();
    table.apply(upsert(make_spec("a", 3, "10.0.0.1", 3, proto::State::Draining)));
    assert_eq!(expect_rejection(&table.apply(upsert(a(2)))).0, PhaseReason::OlderGeneration);
}

#[test]
fn starts_parked_spec_when_cid_is_freed() {
    let pending = |cid| make_spec("a", 1, "10.0.0.1", cid, proto::State::Pending);
    let mut table = table(vec![pending(3)]);
    let contender = make_spec("c", 1, "10.0.0.3", 3, proto::State::Ready);
    assert_eq!(expect_rejection(&table.apply(upsert(contender.clone()))).0, PhaseReason::CidInUse);
    assert_eq!(table.apply(upsert(pending(33))), [Action::Update(pending(33)), Action::Start(contender)]);
}
