//! Failover when only one of two instances can reach or serve an app.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nova_testkit::namespaces::enter_netns_with_loopback;
use nova_testkit::node::pair::SecondSupervisor;
use nova_testkit::node::svids;
use nova_testkit::vault::Vault;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RAW_PORT, RULES, TIMEOUT, boot_token, dial, encode_hello,
    guest_socket, wait_until, wait_until_within,
};
use serde_json::json;

use super::CLIENT_COUNT;
use super::support::{connect_clients, proxy_request_succeeds, request_status};

/// Waits until a whole batch of new clients gets the `expected` status. The probability that all of them reach the same
/// instance is 2^-39.
fn wait_for_status(node: &Node, expected: u16) {
    // A fresh certificate has no pooled connection to the app.
    let svid = node.svid("x");
    let has_status = |_| {
        node.connect_mtls(Some(&svid), HTTPS_PORT).ok().and_then(|mut tls| request_status(&mut tls)) == Some(expected)
    };
    wait_until(&format!("every new client gets {expected}"), || (0..CLIENT_COUNT).all(has_status));
}

#[test]
#[ignore = "needs user namespaces"]
fn fails_over_when_app_is_unreachable() {
    if !enter_netns_with_loopback(&fails_over_when_app_is_unreachable) {
        return;
    }
    fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("requires Linux 5.14 or later");
    let fast_health = json!({"ports": {"https": {"health": {"interval_ms": 100}}}});
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", fast_health));
    let second = SecondSupervisor::start_serving(&node);
    let guest = node.guest(POD_A);
    let raw_address = node.addr(21, RAW_PORT);
    let mut streams: Vec<_> = (0..CLIENT_COUNT).map(|_| dial(&node.ip(99), &raw_address).unwrap()).collect();
    assert!(streams.iter_mut().all(proxy_request_succeeds));

    guest.block_pids(&[node.pid]);
    let status_contains = |text: &str| node.endpoint("service-a").is_some_and(|row| row.to_string().contains(text));
    wait_until("the first instance stops listening", || status_contains("new clients go to the other instance"));
    wait_for_status(&node, 200);
    drop(connect_clients(&node, CLIENT_COUNT));
    assert!(streams.iter_mut().all(proxy_request_succeeds), "open connections should survive");

    guest.block_pids(&[node.pid, second.pid()]);
    wait_until("the first instance listens again", || !status_contains("new clients go to the other instance"));
    wait_for_status(&node, 503);

    guest.block_pids(&[node.pid]);
    wait_for_status(&node, 200);
    second.kill();
    wait_for_status(&node, 503);

    guest.block_pids(&[]);
    wait_for_status(&node, 200);
}

/// Opens a presence connection for x to the instance on `port`.
fn open_presence(node: &Node, port: u32) -> Option<UnixStream> {
    let mut presence = UnixStream::connect(format!("{}_{port}", guest_socket(&node.dir, POD_X).display())).ok()?;
    presence.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    presence.write_all(&encode_hello(5, false, boot_token(POD_X), "")).unwrap();
    Some(presence)
}

fn is_closed(presence: &mut UnixStream) -> bool {
    matches!(presence.read(&mut [0]), Ok(0))
}

/// Returns whether the instance closes a presence connection immediately. The relay prefers instances that keep one
/// open for 200 ms.
pub(crate) fn rejects_guest(node: &Node, port: u32) -> bool {
    open_presence(node, port).is_some_and(|mut presence| is_closed(&mut presence))
}

#[test]
#[ignore = "needs user namespaces"]
fn fails_over_when_audit_log_fails() {
    if !enter_netns_with_loopback(&fails_over_when_audit_log_fails) {
        return;
    }
    fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("requires Linux 5.14 or later");
    let log_to_subdir = |dir: &Path, _: &_| {
        fs::create_dir(dir.join("logs")).unwrap();
        symlink("logs/audit.jsonl", dir.join("audit.jsonl")).unwrap();
    };
    let node = Node::start_with(NodeOptions { prepare: log_to_subdir, ..NodeOptions::default() });
    let _second = SecondSupervisor::start_serving(&node);
    let mut presence = node.guest(POD_X).dial(5, boot_token(POD_X), "");
    let logs = node.dir.path().join("logs");
    fs::remove_dir_all(&logs).unwrap();
    presence.wait_closed();
    assert!(node.stage("x").is_some_and(|stage| stage != "waiting"), "the guest should not count as lost");
    wait_until("only the first instance rejects the guest", || {
        rejects_guest(&node, 15001) && !rejects_guest(&node, 15002)
    });
    let status_contains = |text: &str| node.endpoint("service-a").is_some_and(|row| row.to_string().contains(text));
    wait_until("the first instance stops listening", || status_contains("new clients go to the other instance"));
    wait_for_status(&node, 200);
    drop(connect_clients(&node, CLIENT_COUNT));

    fs::create_dir(&logs).unwrap();
    wait_until("the first instance recovers", || status_contains("SERVING") && !rejects_guest(&node, 15001));
}

#[test]
fn rejects_guest_without_svid_or_policy() {
    let node = Node::start_with(NodeOptions {
        prepare: |dir, ca| {
            svids::write_all(dir, ca);
            if dir.ends_with("b") {
                fs::remove_file(dir.join("svids/x.t.crt")).unwrap();
            }
        },
        ..svids::node_config()
    });

    // The first instance keeps its current bundle.
    node.write_bundle(b"no bundle");
    let second = SecondSupervisor::start(&node);
    let is_rejected = || rejects_guest(&node, 15002);
    wait_until("the second instance is waiting for x's SVID", || {
        second.endpoint("x").is_some_and(|row| row["reason"] == "waiting_for_svid")
    });
    wait_until("the guest is rejected without an SVID", is_rejected);
    svids::write_pair(&second.dir, "x", &svids::issue_for(&node.ca, "x"));
    wait_until("the SVID is loaded", || second.endpoint("x").is_some_and(|row| row["stage"] != "waiting"));
    wait_until("the guest is rejected without a policy", is_rejected);
    node.publish(RULES);
    wait_until("the guest is accepted", || !is_rejected());
}

#[test]
fn fails_over_when_svid_expires() {
    let node = Node::start_with(svids::node_config());
    let second = SecondSupervisor::start_serving(&node);
    let mut presence = open_presence(&node, 15002).unwrap();
    let spiffe_id = "spiffe://prod.test/t/t/w/x".parse().unwrap();
    svids::write_pair(&second.dir, "x", &node.ca.issue(&spiffe_id, "x.t.nova", Duration::from_secs(15)).unwrap());
    wait_until_within(2 * TIMEOUT, "the presence connection is closed", || is_closed(&mut presence));
    wait_until("only the second instance rejects the guest", || {
        rejects_guest(&node, 15002) && !rejects_guest(&node, 15001)
    });
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn defers_to_instance_with_credentials() {
    let mut vault = Vault::start();
    vault.put_secret("t/x/bearer", json!({"value": "store-value-of-x"}));
    let options = NodeOptions { sections: vault.config_section(""), ..NodeOptions::default() };
    let node = Node::start_with(options.edit_endpoint("x", json!({"credentials": ["bearer"]})));
    let lacks_credential =
        |row: Option<serde_json::Value>| row.unwrap()["lacks"].to_string().contains("credential:bearer");
    wait_until("the first instance has the credential", || !lacks_credential(node.endpoint("x")));
    vault.stop();
    let second = SecondSupervisor::start_serving(&node);
    assert!(lacks_credential(second.endpoint("x")));

    let mut presence = open_presence(&node, 15002).unwrap();
    wait_until("the second instance closes the presence connection", || is_closed(&mut presence));
    node.kill();
    wait_until("the only remaining instance accepts the guest", || !rejects_guest(&node, 15002));
}
