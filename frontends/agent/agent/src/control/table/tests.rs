//! Tests of update ordering and acknowledgement handling in the endpoint table.

use super::*;

fn endpoint(pod: &str, generation: u64) -> Endpoint {
    let pod_uid = pod.into();
    let workload_id = pod.into();
    Endpoint { pod_uid, generation, workload_id, isolation: "shared".into(), ..Endpoint::default() }
}

fn hello(slot: u32, dedicated: &str) -> Hello {
    Hello { slot, dedicated_workload: dedicated.into(), ..Hello::default() }
}

fn status(pod: &str, generation: u64, phase: Phase) -> EndpointStatus {
    EndpointStatus { pod_uid: pod.into(), generation, phase: phase as i32, ..EndpointStatus::default() }
}

fn drain(receiver: &mut mpsc::Receiver<EndpointUpdate>) -> Vec<EndpointUpdate> {
    std::iter::from_fn(|| receiver.try_recv().ok()).collect()
}

#[test]
fn ignores_ack_for_other_generation() {
    let table = EndpointTable::new(1);
    table.upsert(endpoint("p", 2));
    let (id, _updates) = table.join(hello(0, ""));
    table.acknowledge(id, status("p", 1, Phase::Healthy));
    table.acknowledge(id, status("q", 2, Phase::Healthy));
    assert!(!table.any_reached("p", 2, &[Phase::Healthy]));

    table.acknowledge(id, status("p", 2, Phase::Healthy));
    assert!(table.any_reached("p", 2, &[Phase::Healthy]));
}

#[test]
fn ignores_remove_of_old_generation() {
    let table = EndpointTable::new(1);
    table.upsert(endpoint("p", 2));
    let (_, mut updates) = table.join(hello(0, ""));
    assert!(!table.remove("p", 1));
    assert_eq!(drain(&mut updates).len(), 1, "only the snapshot");
}

#[test]
fn sends_snapshot_then_ordered_deltas() {
    let table = EndpointTable::new(7);
    table.upsert(endpoint("p", 1));
    let (_, mut updates) = table.join(hello(0, ""));
    table.upsert(endpoint("q", 1));
    assert!(table.remove("p", 1));

    let received = drain(&mut updates);
    assert!(matches!(&received[0].op, Some(Op::Snapshot(snapshot)) if snapshot.endpoints.len() == 1));
    assert!(matches!(&received[1].op, Some(Op::Upsert(endpoint)) if endpoint.pod_uid == "q"));
    assert!(matches!(&received[2].op, Some(Op::Remove(key)) if key.pod_uid == "p" && key.generation == 1));
    assert!(received.windows(2).all(|pair| pair[0].revision < pair[1].revision));
    assert!(received.iter().all(|update| update.epoch == 7));
}

#[test]
fn drain_waits_for_disconnected_slot() {
    let table = EndpointTable::new(1);
    table.upsert(endpoint("p", 1));
    assert!(table.is_drained("p", 1), "no slot has ever joined");

    let (a, _updates_a) = table.join(hello(0, ""));
    let (b, _updates_b) = table.join(hello(1, ""));
    table.acknowledge(a, status("p", 1, Phase::Drained));
    table.acknowledge(b, status("p", 1, Phase::DrainingNow));
    table.leave(b);
    assert!(!table.is_drained("p", 1));

    let (b, _updates_b) = table.join(hello(1, ""));
    assert!(!table.is_drained("p", 1), "acks of the previous session are discarded");

    table.acknowledge(b, status("p", 1, Phase::Drained));
    assert!(table.is_drained("p", 1));
}

#[test]
fn drain_ignores_earlier_rejection() {
    let table = EndpointTable::new(1);
    table.upsert(endpoint("p", 1));
    let (a, _updates) = table.join(hello(0, ""));
    table.acknowledge(a, status("p", 1, Phase::Serving));
    table.acknowledge(a, status("p", 1, Phase::Rejected));
    table.upsert(Endpoint { state: State::Draining as i32, ..endpoint("p", 1) });
    assert!(!table.is_drained("p", 1), "the rejection was for an earlier update");

    table.acknowledge(a, status("p", 1, Phase::Rejected));
    assert!(table.is_drained("p", 1), "the slot never accepted the endpoint");
}

#[test]
fn drain_waits_for_inherited_slot() {
    let table = EndpointTable::new(1);
    table.register_disconnected(SlotKey { dedicated: String::new(), slot: 0 });
    table.upsert(endpoint("p", 1));
    assert!(!table.is_drained("p", 1), "the slot is serving but has not reconnected");

    let (a, _updates) = table.join(hello(0, ""));
    assert!(!table.is_drained("p", 1));

    table.acknowledge(a, status("p", 1, Phase::Drained));
    assert!(table.is_drained("p", 1));
}

#[test]
fn forgets_slot_of_removed_workload() {
    let table = EndpointTable::new(1);
    let dedicated = Endpoint { isolation: "dedicated".into(), ..endpoint("p", 1) };
    table.upsert(dedicated);
    let (id, _updates) = table.join(hello(0, "p"));
    table.leave(id);
    assert_eq!(table.slots().len(), 1, "the slot is expected to reconnect");

    let (id, _updates) = table.join(hello(0, "p"));
    assert!(table.remove("p", 1));

    table.leave(id);
    assert!(table.slots().is_empty());
}

#[test]
fn hides_dedicated_workload_from_shared() {
    let table = EndpointTable::new(1);
    let (_, mut shared) = table.join(hello(0, ""));
    let (_, mut dedicated) = table.join(hello(0, "p"));
    table.upsert(Endpoint { isolation: "dedicated".into(), ..endpoint("p", 1) });
    assert_eq!(drain(&mut shared).len(), 1, "only the empty snapshot");
    assert_eq!(drain(&mut dedicated).len(), 2);

    table.upsert(endpoint("p", 1));
    assert!(matches!(drain(&mut dedicated)[0].op, Some(Op::Remove(_))), "no longer dedicated");
}

#[test]
fn publishes_live_slot_count() {
    let table = EndpointTable::new(1);
    table.upsert(endpoint("p", 1));
    let last = |updates: &mut mpsc::Receiver<EndpointUpdate>| drain(updates).last().map(|update| update.live_slots);
    let (_a, mut to_a) = table.join(hello(0, ""));
    assert_eq!(last(&mut to_a), Some(1));

    let (b, mut to_b) = table.join(hello(1, ""));
    assert_eq!((last(&mut to_a), last(&mut to_b)), (Some(2), Some(2)));

    // A dedicated instance is counted separately.
    let (_dedicated, mut to_dedicated) = table.join(hello(0, "p"));
    assert_eq!((last(&mut to_dedicated), last(&mut to_a)), (Some(1), None));

    table.upsert(endpoint("q", 1));
    assert_eq!((last(&mut to_a), last(&mut to_b)), (Some(2), Some(2)));

    // A reconnecting slot does not change the count.
    let (b_again, mut to_b) = table.join(hello(1, ""));
    assert_eq!((last(&mut to_a), last(&mut to_b)), (None, Some(2)));

    table.leave(b);
    assert_eq!(last(&mut to_a), None, "that session was already replaced");

    table.leave(b_again);
    assert_eq!(last(&mut to_a), Some(1));
}

#[test]
fn closes_replaced_and_stalled_sessions() {
    let table = EndpointTable::new(1);
    let (_, first) = table.join(hello(0, ""));
    let (id, second) = table.join(hello(0, ""));
    assert!(first.is_closed());

    for generation in 0..SESSION_QUEUE_LEN as u64 + 1 {
        table.upsert(endpoint("p", generation));
    }

    assert!(second.is_closed());
    table.acknowledge(id, status("p", SESSION_QUEUE_LEN as u64, Phase::Healthy));
    assert!(table.slots().values().all(|slot| !slot.live));
}

#[test]
fn acknowledgement_wakes_only_its_pod() {
    let table = EndpointTable::new(1);
    let (id, _updates) = table.join(Hello::default());
    for pod in ["a", "b"] {
        table.upsert(Endpoint { pod_uid: pod.into(), ..Endpoint::default() });
    }
    let watchers = ["a", "b", "exited"].map(|pod| table.pod_changes(pod));
    let woken = || watchers.each_ref().map(|watcher| watcher.has_changed().unwrap());

    table.acknowledge(id, EndpointStatus { pod_uid: "a".into(), ..EndpointStatus::default() });
    assert_eq!(woken(), [true, false, false]);

    table.leave(id);
    assert_eq!(woken(), [true, true, false]);
}
