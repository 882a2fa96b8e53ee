//! An app that only one of two instances reaches, or can serve.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nova_testkit::pair::SecondSupervisor;
use nova_testkit::unshared::enter_netns_with_loopback;
use nova_testkit::vault::Vault;
use nova_testkit::{
    POD_A, HTTPS_PORT, Node, TIMEOUT, NodeOptions, RAW_PORT, RULES, POD_X, dial, encode_hello, guest_socket, svids, boot_token, wait_until, wait_until_within,
};
use serde_json::json;

use super::CLIENT_COUNT;
use super::support::{connect_clients, proxy_request_succeeds, request_status};

/// Waits until each of many new callers gets this answer: that all of them come to the same one of two has odds of one to 2^39.
fn wait_for_status(node: &Node, expected: u16) {
    // Nobody has called with it, so no connection to the app is kept for it.
    let svid = node.svid("x");
    let has_status = |_| node.connect_mtls(Some(&svid), HTTPS_PORT).ok().and_then(|mut tls| request_status(&mut tls)) == Some(expected);
    wait_until(&format!("every new caller gets {expected}"), || (0..CLIENT_COUNT).all(has_status));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn fails_over_when_app_is_unreachable() {
    if !enter_netns_with_loopback(&fails_over_when_app_is_unreachable) {
        return;
    }
    fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("Linux 5.14 or later");
    let fast_health = json!({"ports": {"https": {"health": {"interval_ms": 100}}}});
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", fast_health));
    let (second, guest) = (SecondSupervisor::start_serving(&node), node.guest(POD_A));
    let raw_address = format!("{}:{RAW_PORT}", node.ip(21));
    let mut streams: Vec<_> = (0..CLIENT_COUNT).map(|_| dial(&node.ip(99), &raw_address).expect("connected")).collect();
    assert!(streams.iter_mut().all(proxy_request_succeeds));

    guest.block_pids(&[node.pid]);
    let status_contains = |text: &str| node.endpoint("service-a").is_some_and(|row| row.to_string().contains(text));
    wait_until("the first leaves its callers", || status_contains("new callers come to the other instance"));
    wait_for_status(&node, 200);
    drop(connect_clients(&node, CLIENT_COUNT));
    assert!(streams.iter_mut().all(proxy_request_succeeds), "what was open goes on");

    guest.block_pids(&[node.pid, second.pid()]);
    wait_until("the first has callers again", || !status_contains("new callers come to the other instance"));
    wait_for_status(&node, 503);

    guest.block_pids(&[node.pid]);
    wait_for_status(&node, 200);
    second.kill();
    wait_for_status(&node, 503);

    guest.block_pids(&[]);
    wait_for_status(&node, 200);
}

/// A presence connection of x to the instance whose port this is.
fn open_presence(node: &Node, port: u32) -> Option<UnixStream> {
    let mut presence = UnixStream::connect(format!("{}_{port}", guest_socket(&node.dir, POD_X).display())).ok()?;
    presence.set_read_timeout(Some(Duration::from_secs(1))).expect("set");
    presence.write_all(&encode_hello(5, false, boot_token(POD_X), "")).expect("sent");
    Some(presence)
}

fn is_closed(presence: &mut UnixStream) -> bool {
    matches!(presence.read(&mut [0]), Ok(0))
}

/// Whether an instance ends a presence connection at once. A relay prefers those that hold one for a fifth of a second.
fn rejects_guest(node: &Node, port: u32) -> bool {
    open_presence(node, port).is_some_and(|mut presence| is_closed(&mut presence))
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn fails_over_when_audit_log_fails() {
    if !enter_netns_with_loopback(&fails_over_when_audit_log_fails) {
        return;
    }
    fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("Linux 5.14 or later");
    let log_to_subdir = |dir: &Path, _: &_| {
        fs::create_dir(dir.join("logs")).expect("a folder");
        symlink("logs/audit.jsonl", dir.join("audit.jsonl")).expect("a link");
    };
    let node = Node::start_with(NodeOptions { prepare: log_to_subdir, ..NodeOptions::default() });
    let _second = SecondSupervisor::start_serving(&node);
    let mut presence = node.guest(POD_X).dial(5, boot_token(POD_X), "");
    let logs = node.dir.path().join("logs");
    fs::remove_dir_all(&logs).expect("removed");
    presence.wait_closed();
    assert!(node.stage("x").is_some_and(|stage| stage != "waiting"), "its guest is not lost");
    wait_until("only it refuses the guest", || rejects_guest(&node, 15001) && !rejects_guest(&node, 15002));
    let status_contains = |text: &str| node.endpoint("service-a").is_some_and(|row| row.to_string().contains(text));
    wait_until("it leaves its callers", || status_contains("new callers come to the other instance"));
    wait_for_status(&node, 200);
    drop(connect_clients(&node, CLIENT_COUNT));

    fs::create_dir(&logs).expect("made");
    wait_until("it serves again", || status_contains("SERVING") && !rejects_guest(&node, 15001));
}

#[test]
fn rejects_guest_without_svid_or_policy() {
    let node = Node::start_with(NodeOptions {
        prepare: |dir, ca| {
            svids::write_all(dir, ca);
            if dir.ends_with("b") {
                fs::remove_file(dir.join("svids/x.t.crt")).expect("it was there");
            }
        },
        ..svids::node_config()
    });
    // The first one goes on with the bundle that it has.
    node.write_bundle(b"no bundle");
    let second = SecondSupervisor::start(&node);
    let is_rejected = || rejects_guest(&node, 15002);
    wait_until("the second has no SVID for x", || {
        second.endpoint("x").is_some_and(|row| row["reason"] == "waiting_for_svid")
    });
    wait_until("it refuses the guest at once", is_rejected);
    svids::write_pair(&second.dir, "x", &svids::issue_for(&node.ca, "x"));
    wait_until("it has one, and no policy", || second.endpoint("x").is_some_and(|row| row["stage"] != "waiting"));
    wait_until("it refuses the guest still", is_rejected);
    node.publish(RULES);
    wait_until("it takes the guest", || !is_rejected());
}

#[test]
fn fails_over_when_svid_expires() {
    let node = Node::start_with(svids::node_config());
    let second = SecondSupervisor::start_serving(&node);
    let mut presence = open_presence(&node, 15002).expect("it listens");
    let spiffe_id = "spiffe://prod.test/t/t/w/x".parse().expect("a SPIFFE ID");
    svids::write_pair(&second.dir, "x", &node.ca.issue(&spiffe_id, "x.t.nova", Duration::from_secs(15)).expect("issued"));
    wait_until_within(2 * TIMEOUT, "it is told to go", || is_closed(&mut presence));
    wait_until("only it refuses the guest", || rejects_guest(&node, 15002) && !rejects_guest(&node, 15001));
}

#[test]
#[ignore = "interop: needs Vault"]
fn defers_to_instance_with_credentials() {
    let mut vault = Vault::start();
    vault.put_secret("t/x/bearer", json!({"value": "store-value-of-x"}));
    let plan = NodeOptions { sections: vault.config_section(""), ..NodeOptions::default() };
    let node = Node::start_with(plan.edit_endpoint("x", json!({"credentials": ["bearer"]})));
    let lacks_credential =
        |row: Option<serde_json::Value>| row.expect("there")["lacks"].to_string().contains("credential:bearer");
    wait_until("the first has the value", || !lacks_credential(node.endpoint("x")));
    vault.stop();
    let second = SecondSupervisor::start_serving(&node);
    assert!(lacks_credential(second.endpoint("x")));
    let mut presence = open_presence(&node, 15002).expect("it listens");
    wait_until("the second tells the guest to go", || is_closed(&mut presence));
    node.kill();
    wait_until("alone, it serves what needs no credential", || !rejects_guest(&node, 15002));
}
