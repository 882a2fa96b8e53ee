//! A node agent that was restored from a backup counts generations anew, in a new epoch.

use nova_proto::ids::BootToken;

use super::{
    Action, EndpointSpec, Key, Table, Update, Why, b, is_drained, order, proto, refusal, snapshot, table, upsert,
};

fn a(generation: u64, ip: &str) -> EndpointSpec {
    order("a", generation, ip, 3, proto::State::Ready)
}

/// Pod a was in generation 5. Since the new epoch it is in generation 1, on an address that another pod still has.
fn restored() -> Table {
    let mut table = table(vec![a(5, "10.0.0.1"), b(5)]);
    let actions = table.apply(snapshot(2, vec![a(1, "10.0.0.2")]));
    assert_eq!(actions[0], Action::Close(Key::of(&b(5)), Why::Ordered));
    assert_eq!(refusal(&actions[1..]).0, Why::IpInUse);
    table
}

#[test]
fn an_order_that_waits_for_an_address_takes_the_place_of_what_an_earlier_epoch_has_left() {
    // The agent says it again, as when another instance joins, or goes on from there.
    for (again, generation) in [(snapshot(2, vec![a(1, "10.0.0.2")]), 1), (upsert(a(2, "10.0.0.2")), 2)] {
        let mut table = restored();
        assert_eq!(refusal(&table.apply(again)).0, Why::IpInUse);
        let actions = table.ended(&Key::of(&b(5)));
        assert_eq!(actions, [Action::Forget(b(5).pod_uid), Action::Close(Key::of(&a(5, "10.0.0.1")), Why::Superseded)]);
        assert_eq!(table.ended(&Key::of(&a(5, "10.0.0.1"))), [Action::Start(a(generation, "10.0.0.2"))]);
        assert_eq!(refusal(&table.apply(upsert(a(0, "10.0.0.2")))).0, Why::OlderGeneration);
    }
}

#[test]
fn a_pod_that_is_removed_while_its_order_waits_leaves_nothing_of_an_earlier_epoch() {
    let mut table = restored();
    let (old, new) = (Key::of(&a(5, "10.0.0.1")), Key::of(&a(1, "10.0.0.2")));
    assert_eq!(table.apply(Update::Remove(new)), [Action::Close(old.clone(), Why::Ordered)]);
    let actions = table.ended(&old);
    assert!(is_drained(&actions[0], "a", 1) && actions[1..] == [Action::Forget(old.pod)], "{actions:?}");
}

#[test]
fn a_pod_that_begins_anew_with_the_number_it_had_in_an_earlier_epoch_takes_its_own_place() {
    let (old, mut new) = (a(5, "10.0.0.1"), a(5, "10.0.0.1"));
    new.guest.boot_token = BootToken([8; 16]);
    // The old life still serves, or ends already. Then even the same order means a new one.
    for (next, ends) in [(&new, false), (&new, true), (&old, true)] {
        let mut table = table(vec![old.clone()]);
        let closes = |why| [Action::Close(Key::of(&old), why)];
        if ends {
            assert_eq!(table.apply(Update::Remove(Key::of(&old))), closes(Why::Ordered));
        }
        let actions = table.apply(snapshot(2, vec![next.clone()]));
        assert_eq!(actions, if ends { Vec::new() } else { closes(Why::Superseded).to_vec() });
        assert_eq!(table.apply(snapshot(2, vec![next.clone()])), [], "it is said again");
        assert_eq!(table.ended(&Key::of(&old)), [Action::Start(next.clone())]);
        assert_eq!(refusal(&table.apply(upsert(a(5, "10.0.0.9")))).0, Why::ChangedInPlace, "it is one epoch");
    }
}

#[test]
fn an_agent_that_has_forgotten_that_a_guest_was_ready_ends_nothing() {
    let mut table = table(vec![a(5, "10.0.0.1")]);
    let pending = order("a", 5, "10.0.0.1", 3, proto::State::Pending);
    assert_eq!(refusal(&table.apply(snapshot(2, vec![pending]))).0, Why::StateGoesBack);
    assert_eq!(table.apply(upsert(a(5, "10.0.0.1"))), []);
}
