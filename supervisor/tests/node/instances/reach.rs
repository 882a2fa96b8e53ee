//! An app that only one of two instances reaches, or can serve.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nova_testkit::pair::Second;
use nova_testkit::unshared::inside_with_loopback;
use nova_testkit::vault::Vault;
use nova_testkit::{
    A, HTTPS, Node, PATIENCE, Plan, RAW, RULES, X, dial, hello, socket_of, svids, token, until, until_within,
};
use serde_json::json;

use super::MANY;
use super::support::{callers, is_answered, status};

/// Waits until each of many new callers gets this answer: that all of them come to the same one of two has odds of one to 2^39.
fn until_all_get(node: &Node, wanted: u16) {
    // Nobody has called with it, so no connection to the app is kept for it.
    let x = node.svid("x");
    let gets = |_| node.call(Some(&x), HTTPS).ok().and_then(|mut tls| status(&mut tls)) == Some(wanted);
    until(&format!("every new caller gets {wanted}"), || (0..MANY).all(gets));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn who_does_not_reach_the_app_leaves_new_callers_to_the_other_instance_while_that_does() {
    if !inside_with_loopback(&who_does_not_reach_the_app_leaves_new_callers_to_the_other_instance_while_that_does) {
        return;
    }
    fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("Linux 5.14 or later");
    let often = json!({"ports": {"https": {"health": {"interval_ms": 100}}}});
    let node = Node::with(Plan::default().edit_endpoint("service-a", often));
    let (second, guest) = (Second::beside(&node), node.guest(A));
    let raw = format!("{}:{RAW}", node.ip(21));
    let mut streams: Vec<_> = (0..MANY).map(|_| dial(&node.ip(99), &raw).expect("connected")).collect();
    assert!(streams.iter_mut().all(is_answered));

    guest.cut_off(&[node.pid]);
    let says = |text: &str| node.endpoint("service-a").is_some_and(|row| row.to_string().contains(text));
    until("the first leaves its callers", || says("new callers come to the other instance"));
    until_all_get(&node, 200);
    drop(callers(&node, MANY));
    assert!(streams.iter_mut().all(is_answered), "what was open goes on");

    guest.cut_off(&[node.pid, second.pid()]);
    until("the first has callers again", || !says("new callers come to the other instance"));
    until_all_get(&node, 503);

    guest.cut_off(&[node.pid]);
    until_all_get(&node, 200);
    second.kill();
    until_all_get(&node, 503);

    guest.cut_off(&[]);
    until_all_get(&node, 200);
}

/// A presence connection of x to the instance whose port this is.
fn presence(node: &Node, port: u32) -> Option<UnixStream> {
    let mut presence = UnixStream::connect(format!("{}_{port}", socket_of(&node.dir, X).display())).ok()?;
    presence.set_read_timeout(Some(Duration::from_secs(1))).expect("set");
    presence.write_all(&hello(5, false, token(X), "")).expect("sent");
    Some(presence)
}

fn has_ended(presence: &mut UnixStream) -> bool {
    matches!(presence.read(&mut [0]), Ok(0))
}

/// Whether an instance ends a presence connection at once. A relay prefers those that hold one for a fifth of a second.
fn refuses_guest(node: &Node, port: u32) -> bool {
    presence(node, port).is_some_and(|mut presence| has_ended(&mut presence))
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn who_can_write_down_no_decision_leaves_callers_and_guests_to_the_other_instance() {
    if !inside_with_loopback(&who_can_write_down_no_decision_leaves_callers_and_guests_to_the_other_instance) {
        return;
    }
    fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("Linux 5.14 or later");
    let in_a_folder = |dir: &Path, _: &_| {
        fs::create_dir(dir.join("logs")).expect("a folder");
        symlink("logs/audit.jsonl", dir.join("audit.jsonl")).expect("a link");
    };
    let node = Node::with(Plan { prepare: in_a_folder, ..Plan::default() });
    let _second = Second::beside(&node);
    let mut presence = node.guest(X).dial(5, token(X), "");
    let logs = node.dir.path().join("logs");
    fs::remove_dir_all(&logs).expect("removed");
    presence.wait_closed();
    assert!(node.stage("x").is_some_and(|stage| stage != "waiting"), "its guest is not lost");
    until("only it refuses the guest", || refuses_guest(&node, 15001) && !refuses_guest(&node, 15002));
    let says = |text: &str| node.endpoint("service-a").is_some_and(|row| row.to_string().contains(text));
    until("it leaves its callers", || says("new callers come to the other instance"));
    until_all_get(&node, 200);
    drop(callers(&node, MANY));

    fs::create_dir(&logs).expect("made");
    until("it serves again", || says("SERVING") && !refuses_guest(&node, 15001));
}

#[test]
fn a_relay_sends_no_calls_to_an_instance_that_cannot_serve_them_while_the_other_one_can() {
    let node = Node::with(Plan {
        prepare: |dir, ca| {
            svids::put_all(dir, ca);
            if dir.ends_with("b") {
                fs::remove_file(dir.join("svids/x.t.crt")).expect("it was there");
            }
        },
        ..svids::plan()
    });
    // The first one goes on with the bundle that it has.
    node.put_bundle(b"no bundle");
    let second = Second::start(&node);
    let is_refused = || refuses_guest(&node, 15002);
    until("the second has no SVID for x", || {
        second.endpoint("x").is_some_and(|row| row["reason"] == "waiting_for_svid")
    });
    until("it refuses the guest at once", is_refused);
    svids::put(&second.dir, "x", &svids::of(&node.ca, "x"));
    until("it has one, and no policy", || second.endpoint("x").is_some_and(|row| row["stage"] != "waiting"));
    until("it refuses the guest still", is_refused);
    node.publish(RULES);
    until("it takes the guest", || !is_refused());
}

#[test]
fn a_guest_is_left_to_the_other_instance_when_its_svid_has_ended_at_one() {
    let node = Node::with(svids::plan());
    let second = Second::beside(&node);
    let mut held = presence(&node, 15002).expect("it listens");
    let x = "spiffe://prod.test/t/t/w/x".parse().expect("a SPIFFE ID");
    svids::put(&second.dir, "x", &node.ca.issue(&x, "x.t.nova", Duration::from_secs(15)).expect("issued"));
    until_within(2 * PATIENCE, "it is told to go", || has_ended(&mut held));
    until("only it refuses the guest", || refuses_guest(&node, 15002) && !refuses_guest(&node, 15001));
}

#[test]
#[ignore = "interop: needs Vault"]
fn who_starts_while_the_store_is_away_leaves_the_guest_to_the_instance_that_has_its_credentials() {
    let mut vault = Vault::start();
    vault.put("t/x/bearer", json!({"value": "store-value-of-x"}));
    let plan = Plan { sections: vault.section(""), ..Plan::default() };
    let node = Node::with(plan.edit_endpoint("x", json!({"credentials": ["bearer"]})));
    let lacks_it =
        |row: Option<serde_json::Value>| row.expect("there")["lacks"].to_string().contains("credential:bearer");
    until("the first has the value", || !lacks_it(node.endpoint("x")));
    vault.stop();
    let second = Second::beside(&node);
    assert!(lacks_it(second.endpoint("x")));
    let mut held = presence(&node, 15002).expect("it listens");
    until("the second tells the guest to go", || has_ended(&mut held));
    node.kill();
    until("alone, it serves what needs no credential", || !refuses_guest(&node, 15002));
}
