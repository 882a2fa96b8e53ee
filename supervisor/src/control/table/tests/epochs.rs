//! Epoch changes. A node agent restored from a backup restarts its generation numbers in a new epoch.

use nova_proto::ids::BootToken;

use super::{
    Action, AssignmentTable, EndpointSpec, Pending, PhaseReason, Ready, Update, b, expect_rejection, is_drained, key,
    make_spec, rejection_reason, remove, snapshot, table, upsert,
};

fn a(generation: u64, ip: &str) -> EndpointSpec {
    make_spec("a", generation, ip, 3, Ready)
}

/// Returns a table in which pod `a` went from generation 5 to generation 1 of a new epoch, on an address that pod `b`
/// still holds.
fn restored() -> AssignmentTable {
    let mut table = table(vec![a(5, "10.0.0.1"), b(5)]);
    let actions = table.apply(snapshot(2, vec![a(1, "10.0.0.2")]));
    assert_eq!(actions[0], Action::Close(key(&b(5)), PhaseReason::Requested));
    assert_eq!(expect_rejection(&actions[1..]).0, PhaseReason::IpInUse);
    table
}

#[test]
fn parked_spec_supersedes_earlier_epoch() {
    // The agent either resends its snapshot, as when another instance joins, or sends the next generation.
    for (update, generation) in [(snapshot(2, vec![a(1, "10.0.0.2")]), 1), (upsert(a(2, "10.0.0.2")), 2)] {
        let mut table = restored();
        assert_eq!(rejection_reason(&mut table, update), PhaseReason::IpInUse);
        let actions = table.on_task_exit(&key(&b(5)));
        let old = key(&a(5, "10.0.0.1"));
        assert_eq!(actions, [Action::Forget(b(5).pod_uid), Action::Close(old.clone(), PhaseReason::Superseded)]);
        assert_eq!(table.on_task_exit(&old), [Action::Start(a(generation, "10.0.0.2"))]);
        assert_eq!(rejection_reason(&mut table, upsert(a(0, "10.0.0.2"))), PhaseReason::OlderGeneration);
    }
}

#[test]
fn remove_while_parked_closes_old_endpoint() {
    let mut table = restored();
    let old = key(&a(5, "10.0.0.1"));
    let new = key(&a(1, "10.0.0.2"));
    assert_eq!(table.apply(Update::Remove(new)), [Action::Close(old.clone(), PhaseReason::Requested)]);
    let actions = table.on_task_exit(&old);
    assert!(is_drained(&actions[0], "a", 1) && actions[1..] == [Action::Forget(old.pod)], "{actions:?}");
}

#[test]
fn new_epoch_may_reuse_generation() {
    let old = a(5, "10.0.0.1");
    let mut new = a(5, "10.0.0.1");
    new.guest.boot_token = BootToken([8; 16]);

    // The old endpoint is either serving or terminating. If it is terminating, even an identical spec starts a new one.
    for (next, is_terminating) in [(&new, false), (&new, true), (&old, true)] {
        let mut table = table(vec![old.clone()]);
        let closes = |reason| [Action::Close(key(&old), reason)];
        if is_terminating {
            assert_eq!(table.apply(remove(&old)), closes(PhaseReason::Requested));
        }

        let actions = table.apply(snapshot(2, vec![next.clone()]));
        assert_eq!(actions, if is_terminating { Vec::new() } else { closes(PhaseReason::Superseded).to_vec() });
        assert_eq!(table.apply(snapshot(2, vec![next.clone()])), [], "a repeated snapshot changes nothing");
        assert_eq!(table.on_task_exit(&key(&old)), [Action::Start(next.clone())]);

        let reason = rejection_reason(&mut table, upsert(a(5, "10.0.0.9")));
        assert_eq!(reason, PhaseReason::ImmutableField, "numbers are not reused within an epoch");
    }
}

#[test]
fn pending_in_new_epoch_keeps_endpoint() {
    let mut table = table(vec![a(5, "10.0.0.1")]);
    let pending = make_spec("a", 5, "10.0.0.1", 3, Pending);
    assert_eq!(rejection_reason(&mut table, snapshot(2, vec![pending])), PhaseReason::InvalidTransition);
    assert_eq!(table.apply(upsert(a(5, "10.0.0.1"))), []);
}
