mod epochs;
mod random;

use nova_proto::control as proto;
use nova_proto::control::State::{Draining, Pending, Ready};
use nova_proto::control::endpoint::Backend as ProtoBackend;
use nova_proto::phase::Phase;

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
    make_spec("a", generation, "10.0.0.1", 3, Ready)
}

fn b(generation: u64) -> EndpointSpec {
    make_spec("b", generation, "10.0.0.2", 4, Ready)
}

fn upsert(spec: EndpointSpec) -> Update {
    Update::Upsert(Box::new(Ok(spec)))
}

fn key(spec: &EndpointSpec) -> EndpointKey {
    EndpointKey::from_spec(spec)
}

fn remove(spec: &EndpointSpec) -> Update {
    Update::Remove(key(spec))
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
        [Action::Report(Status { phase: Phase::Rejected, reason, message, .. })] => (*reason, message),
        other => panic!("expected exactly one rejection, got {other:?}"),
    }
}

/// Applies `update`, which must be rejected and have no other effect.
fn rejection_reason(table: &mut AssignmentTable, update: Update) -> PhaseReason {
    expect_rejection(&table.apply(update)).0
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
    assert_eq!(table.apply(remove(&a(6))), [], "a remove for an old generation is ignored");
    assert_eq!(table.apply(upsert(a(7))), [], "a repeat changes nothing");
}

#[test]
fn rejects_older_generation_after_removal() {
    let mut table = table(vec![a(7)]);
    table.apply(remove(&a(7)));
    table.on_task_exit(&key(&a(7)));
    assert_eq!(rejection_reason(&mut table, upsert(a(6))), PhaseReason::OlderGeneration);
    assert_eq!(table.apply(upsert(a(7))), [Action::Start(a(7))], "the same generation may come back");
}

#[test]
fn starts_successor_after_old_task_exits() {
    let mut table = table(vec![a(7)]);
    assert_eq!(table.apply(upsert(a(8))), [Action::Close(key(&a(7)), PhaseReason::Superseded)]);
    assert_eq!(table.apply(upsert(a(9))), [], "the successor waits for the old task to exit");
    assert_eq!(table.on_task_exit(&key(&a(7))), [Action::Start(a(9))]);
    assert_eq!(table.on_task_exit(&key(&a(7))), [], "a repeated exit is ignored");
}

#[test]
fn newer_generation_may_change_address() {
    let mut table = table(vec![a(7)]);
    let moved = make_spec("a", 8, "10.0.0.9", 30, Pending);
    table.apply(upsert(moved.clone()));
    let contender = make_spec("c", 1, "10.0.0.1", 5, Ready);
    let reason = rejection_reason(&mut table, upsert(contender.clone()));
    assert_eq!(reason, PhaseReason::IpInUse, "the old generation still holds the address");
    assert_eq!(table.on_task_exit(&key(&a(7))), [Action::Start(moved), Action::Start(contender)]);
}

#[test]
fn rejects_duplicate_ip_and_cid() {
    let mut table = table(vec![a(1)]);
    assert_eq!(rejection_reason(&mut table, upsert(make_spec("b", 1, "10.0.0.1", 4, Ready))), PhaseReason::IpInUse);
    assert_eq!(rejection_reason(&mut table, upsert(make_spec("c", 1, "10.0.0.3", 3, Ready))), PhaseReason::CidInUse);
    assert_eq!(table.apply(upsert(a(1))), []);
}

#[test]
fn starts_same_name_in_other_tenant() {
    let mut table = table(vec![a(1)]);
    let mut other = b(1);
    other.workload.tenant = "u".parse().unwrap();
    assert_eq!(table.apply(upsert(other.clone())), [Action::Start(other)]);
}

#[test]
fn starts_parked_spec_after_removal() {
    let mut table = table(vec![a(5)]);
    let draining = make_spec("a", 5, "10.0.0.1", 3, Draining);
    let actions = table.apply(upsert(draining.clone()));
    assert_eq!(actions, [Action::Update(draining.clone()), Action::Drain(key(&a(5)), PhaseReason::Requested)]);

    let second = make_spec("b", 1, "10.0.0.1", 4, Pending);
    assert_eq!(rejection_reason(&mut table, upsert(second.clone())), PhaseReason::IpInUse);
    assert_eq!(table.on_task_exit(&key(&a(5))), [], "drained, but not removed: the address is still held");
    assert_eq!(rejection_reason(&mut table, upsert(second.clone())), PhaseReason::IpInUse);

    let actions = table.apply(remove(&a(5)));
    assert_eq!(actions, [Action::Resend(key(&a(5))), Action::Forget(a(5).pod_uid), Action::Start(second.clone())]);
    assert_eq!(table.apply(remove(&a(5))).len(), 1, "b is untouched by a late remove of a");
    assert_eq!(table.apply(upsert(second)), []);
}

#[test]
fn releases_reassigned_endpoint() {
    let reassigned = || Err(EndpointError::new(&a(1), PhaseReason::DedicatedNotHere, "dedicated".into()));
    let close = Action::Close(key(&a(1)), PhaseReason::Requested);
    for update in
        [Update::Upsert(Box::new(reassigned())), Update::Snapshot { epoch: 1, rows: vec![reassigned(), Ok(b(1))] }]
    {
        let mut table = table(vec![a(1), b(1)]);
        let actions = table.apply(update);
        assert_eq!(actions[0], close);
        assert_eq!(expect_rejection(&actions[1..]).0, PhaseReason::DedicatedNotHere);
        assert_eq!(table.on_task_exit(&key(&a(1))), [Action::Forget(a(1).pod_uid)]);
        let successor = make_spec("c", 1, "10.0.0.1", 3, Ready);
        assert_eq!(table.apply(upsert(successor.clone())), [Action::Start(successor)], "the address should be free");
    }

    let mut empty = AssignmentTable::default();
    assert_eq!(rejection_reason(&mut empty, Update::Upsert(Box::new(reassigned()))), PhaseReason::DedicatedNotHere);
}

#[test]
fn rejects_later_conflict_in_snapshot() {
    let mut table = AssignmentTable::default();
    let conflicting = make_spec("c", 1, "10.0.0.1", 9, Ready);
    let actions = table.apply(snapshot(1, vec![a(1), conflicting.clone(), b(1)]));
    assert_eq!(actions[0], Action::Start(a(1)));
    assert_eq!(expect_rejection(&actions[1..2]).0, PhaseReason::IpInUse);
    assert_eq!(actions[2], Action::Start(b(1)));

    // The existing owner wins regardless of the order of later snapshots.
    assert_eq!(rejection_reason(&mut table, snapshot(1, vec![conflicting, b(1), a(1)])), PhaseReason::IpInUse);
}

#[test]
fn never_starts_removed_parked_spec() {
    let mut table = table(vec![a(1)]);
    let second = make_spec("b", 1, "10.0.0.1", 4, Ready);
    table.apply(upsert(second.clone()));
    assert!(is_drained(&table.apply(remove(&second))[0], "b", 1));
    table.apply(remove(&a(1)));
    assert_eq!(table.on_task_exit(&key(&a(1))), [Action::Forget(a(1).pod_uid)]);
}

#[test]
fn rejects_immutable_field_changes() {
    let mut table = table(vec![a(1)]);
    let mut moved = a(1);
    moved.ip = "10.0.0.77".parse().unwrap();
    assert_eq!(rejection_reason(&mut table, upsert(moved)), PhaseReason::ImmutableField);

    let mut renamed = a(1);
    renamed.workload.id = "y".parse().unwrap();
    assert_eq!(rejection_reason(&mut table, upsert(renamed)), PhaseReason::ImmutableField);

    let mut other_identity = a(1);
    other_identity.workload.spiffe_id = "spiffe://dev.invalid/t/t/w/y".parse().unwrap();
    assert_eq!(rejection_reason(&mut table, upsert(other_identity)), PhaseReason::ImmutableField);

    let other_guest = make_spec("a", 1, "10.0.0.1", 33, Ready);
    assert_eq!(rejection_reason(&mut table, upsert(other_guest)), PhaseReason::ImmutableField);

    let reverted = make_spec("a", 1, "10.0.0.1", 3, Pending);
    assert_eq!(rejection_reason(&mut table, upsert(reverted)), PhaseReason::InvalidTransition);
}

#[test]
fn allows_free_cid_while_pending() {
    let pending = |cid| make_spec("a", 1, "10.0.0.1", cid, Pending);
    let mut table = table(vec![pending(3), b(1)]);
    assert_eq!(rejection_reason(&mut table, upsert(pending(4))), PhaseReason::CidInUse);
    assert_eq!(table.apply(upsert(pending(33))), [Action::Update(pending(33))]);
    let ready = make_spec("a", 1, "10.0.0.1", 33, Ready);
    assert_eq!(table.apply(upsert(ready.clone())), [Action::Update(ready)]);
}

#[test]
fn rejects_ready_after_draining() {
    let mut table = table(vec![a(1)]);
    table.apply(upsert(make_spec("a", 1, "10.0.0.1", 3, Draining)));
    assert_eq!(rejection_reason(&mut table, upsert(a(1))), PhaseReason::DrainingAlready);
    let repeated = table.apply(upsert(make_spec("a", 1, "10.0.0.1", 3, Draining)));
    assert_eq!(repeated, [Action::Resend(key(&a(1)))]);
}

#[test]
fn closes_endpoint_missing_from_snapshot() {
    let mut table = table(vec![a(1), b(1)]);
    assert_eq!(table.apply(snapshot(1, vec![a(1)])), [Action::Close(key(&b(1)), PhaseReason::Requested)]);
    assert_eq!(table.on_task_exit(&key(&b(1))), [Action::Forget(b(1).pod_uid)]);
}

#[test]
fn rejected_row_keeps_endpoint() {
    let mut table = table(vec![a(1)]);
    let broken = EndpointError::new(&a(1), PhaseReason::BadIp, "not an address".into());
    let actions = table.apply(Update::Snapshot { epoch: 1, rows: vec![Err(broken)] });
    assert_eq!(expect_rejection(&actions).0, PhaseReason::BadIp);
}

#[test]
fn newer_epoch_resets_generations() {
    let mut table = table(vec![a(7)]);
    assert_eq!(rejection_reason(&mut table, snapshot(1, vec![a(3)])), PhaseReason::OlderGeneration);
    assert_eq!(table.apply(snapshot(2, vec![a(3)])), [Action::Close(key(&a(7)), PhaseReason::Superseded)]);
    assert_eq!(table.on_task_exit(&key(&a(7))), [Action::Start(a(3))]);
    assert_eq!(rejection_reason(&mut table, snapshot(2, vec![a(2)])), PhaseReason::OlderGeneration);
}

#[test]
fn remove_is_idempotent() {
    let mut table = table(vec![a(1)]);
    assert_eq!(table.apply(remove(&a(1))), [Action::Close(key(&a(1)), PhaseReason::Requested)]);
    assert_eq!(table.apply(remove(&a(1))), []);
    assert_eq!(table.on_task_exit(&key(&a(1))), [Action::Forget(a(1).pod_uid)]);
    assert!(is_drained(&table.apply(remove(&a(1)))[0], "a", 1));
}

#[test]
fn remove_aborts_drain() {
    let mut table = table(vec![a(1)]);
    let draining = make_spec("a", 1, "10.0.0.1", 3, Draining);
    assert_eq!(table.apply(upsert(draining))[1..], [Action::Drain(key(&a(1)), PhaseReason::Requested)]);
    assert_eq!(table.apply(remove(&a(1))), [Action::Close(key(&a(1)), PhaseReason::Requested)]);
    assert_eq!(table.on_task_exit(&key(&a(1))), [Action::Forget(a(1).pod_uid)]);
}

#[test]
fn defers_drained_for_removed_successor() {
    let mut table = table(vec![a(1)]);
    table.apply(upsert(a(2)));
    assert_eq!(table.apply(remove(&a(2))), [], "the old one still holds the address");
    let actions = table.on_task_exit(&key(&a(1)));
    assert!(is_drained(&actions[0], "a", 2));
    assert_eq!(actions[1..], [Action::Forget(a(1).pod_uid)]);
}

#[test]
fn never_starts_draining_endpoint() {
    let mut table = AssignmentTable::default();
    let actions = table.apply(snapshot(1, vec![make_spec("a", 1, "10.0.0.1", 3, Draining)]));
    assert!(actions.iter().any(|action| is_drained(action, "a", 1)), "{actions:?}");
    assert!(!actions.iter().any(|action| matches!(action, Action::Start(_))));
}

#[test]
fn lost_guest_requires_newer_generation() {
    let mut table = table(vec![a(1)]);
    assert_eq!(table.set_presence(&key(&a(0)), false), [], "loss of an older generation is ignored");
    assert_eq!(table.set_presence(&key(&a(1)), false), [Action::Suspend(key(&a(1)))]);
    assert_eq!(table.set_presence(&key(&a(1)), false), []);

    table.apply(remove(&a(1)));
    table.on_task_exit(&key(&a(1)));
    assert_eq!(rejection_reason(&mut table, upsert(a(1))), PhaseReason::PresenceLost);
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
    table.apply(remove(&a(3)));
    let reason = rejection_reason(&mut table, upsert(a(2)));
    assert_eq!(reason, PhaseReason::OlderGeneration, "while generation 1 is terminating");

    table.on_task_exit(&key(&a(1)));
    assert_eq!(rejection_reason(&mut table, upsert(a(1))), PhaseReason::OlderGeneration);
    assert_eq!(table.apply(upsert(a(3))), [Action::Start(a(3))]);
}

#[test]
fn unseen_draining_generation_blocks_older() {
    let mut table = AssignmentTable::default();
    table.apply(upsert(make_spec("a", 3, "10.0.0.1", 3, Draining)));
    assert_eq!(rejection_reason(&mut table, upsert(a(2))), PhaseReason::OlderGeneration);
}

#[test]
fn starts_parked_spec_when_cid_is_freed() {
    let pending = |cid| make_spec("a", 1, "10.0.0.1", cid, Pending);
    let mut table = table(vec![pending(3)]);
    let contender = make_spec("c", 1, "10.0.0.3", 3, Ready);
    assert_eq!(rejection_reason(&mut table, upsert(contender.clone())), PhaseReason::CidInUse);
    assert_eq!(table.apply(upsert(pending(33))), [Action::Update(pending(33)), Action::Start(contender)]);
}
