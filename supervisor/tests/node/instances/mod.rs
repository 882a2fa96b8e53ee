//! Two supervisors of one node. Callers and apps never try twice: each reset is one that somebody sees.

mod operators;
mod reach;
mod support;

use std::sync::Arc;
use std::{fs, thread};

use nix::sys::signal::Signal;
use nova_testkit::pair::Second;
use nova_testkit::relay::Relay;
use nova_testkit::unshared::inside_with_loopback;
use nova_testkit::{A, HTTPS, Node, Plan, Tls, Upstream, X, config, dial, until};
use serde_json::json;

use self::support::{answers, callers, ids, is_answered, through};

/// Callers that come together. That all of them come to the same one of two instances has odds of one to 2^39.
const MANY: usize = 40;

#[test]
fn a_killed_instance_takes_its_own_callers_with_it_and_the_other_has_all_new_ones_at_once() {
    let node = Node::start();
    let second = Second::beside(&node);
    let mut open = callers(&node, MANY);
    until("each is counted by one of them", || node.open("service-a") + second.open("service-a") == MANY as u64);
    let stays = usize::try_from(second.open("service-a")).expect("few");
    assert!(0 < stays && stays < MANY, "{stays} of {MANY} came to the second");
    until("each request is in one of the logs", || ids(&node.audit()).len() + ids(&second.audit()).len() == MANY);
    assert!(ids(&node.audit()).is_disjoint(&ids(&second.audit())));

    node.kill();
    let new = callers(&node, MANY);
    assert_eq!(open.iter_mut().filter_map(|tls| answers(tls).then_some(())).count(), stays);
    drop(new);
}

#[test]
fn an_app_calls_through_both_instances_and_notices_nothing_new_when_one_is_killed() {
    let node = Node::with(Plan { half_close: false, ..Plan::default() });
    let second = Second::beside(&node);
    let _plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let relay = Relay::start(node.dir.path(), X, &json!({"host_ports": [15001, 15002]}));
    let mut calls = Vec::new();
    // The relay first has to learn that both are there. What went to one of them until then, the other one gets afterwards.
    until("both have the same", || {
        calls.push(through(&relay));
        calls.len() >= 20 && node.open("x").abs_diff(second.open("x")) <= 1
    });

    second.kill();
    let new: Vec<_> = (0..MANY).map(|_| through(&relay)).collect();
    let stay = calls.iter_mut().filter_map(|app| is_answered(app).then_some(())).count();
    assert!(stay.abs_diff(calls.len() / 2) <= 2, "{stay} of {} calls went through the one that lives", calls.len());
    drop(new);
}

/// How many callers are served of those whom an instance never accepted, when it gets these signals.
fn served_after(signals: &[Signal]) -> usize {
    // Who stops waits for them for as long as a busy machine needs.
    let node = Node::with(Plan::default().edit_endpoint("service-a", json!({"drain_timeout_ms": 30_000})));
    let _second = Second::beside(&node);
    let (from, to) = (node.ip(99), format!("{}:{HTTPS}", node.ip(21)));
    let who = config(Some(&node.svid("x")));
    node.freeze();
    let waiting: Vec<_> = (0..MANY).map(|_| dial(&from, &to).expect("the kernel connects")).collect();
    signals.iter().for_each(|signal| node.signal(*signal));
    let call = |tcp| {
        let who = Arc::clone(&who);
        thread::spawn(move || Tls::over(tcp, who, "service-a.t.nova").is_ok_and(|mut tls| answers(&mut tls)))
    };
    let calls: Vec<_> = waiting.into_iter().map(call).collect();
    calls.into_iter().map(|call| call.join().expect("no panic")).filter(|is_served| *is_served).count()
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn callers_whom_a_killed_instance_never_accepted_come_to_the_other_one() {
    if !inside_with_loopback(&callers_whom_a_killed_instance_never_accepted_come_to_the_other_one) {
        return;
    }
    let migrate = |value| fs::write("/proc/sys/net/ipv4/tcp_migrate_req", value).expect("Linux 5.14 or later");
    migrate("1");
    assert_eq!(served_after(&[Signal::SIGKILL]), MANY);
    // It is this setting that does it.
    migrate("0");
    let served = served_after(&[Signal::SIGKILL]);
    assert!(served < MANY, "all of {served} were served without it");
}

#[test]
fn an_instance_that_is_told_to_stop_serves_those_who_wait_for_it() {
    assert_eq!(served_after(&[Signal::SIGTERM, Signal::SIGCONT]), MANY);
}

/// Callers whom the app leaves without an answer: nobody else gets their places.
fn call_in_vain(node: &Node) {
    let (from, to) = (node.ip(99), format!("{}:{HTTPS}", node.ip(21)));
    let who = config(Some(&node.svid("x")));
    for _ in 0..MANY {
        let (tcp, who) = (dial(&from, &to).expect("connected"), Arc::clone(&who));
        thread::spawn(move || Tls::over(tcp, who, "service-a.t.nova").is_ok_and(|mut tls| answers(&mut tls)));
    }
}

#[test]
fn a_cap_holds_for_both_instances_together_and_the_one_that_is_left_has_all_of_it() {
    let plan = || Plan::default().edit_endpoint("service-a", json!({"limits": {"max_connections": 8}}));
    // An agent says how many there are. Those that read a file see each other.
    for plan in [plan().with_agent(), plan()] {
        let node = Node::with(plan);
        let second = Second::beside(&node);
        node.guest(A).serve(|mut link, _| drop(link.rest()));
        call_in_vain(&node);
        until("each has its half", || (node.open("service-a"), second.open("service-a")) == (4, 4));
        second.kill();
        call_in_vain(&node);
        until("the first has all", || node.open("service-a") == 8);
    }
}
