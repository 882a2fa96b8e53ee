//! The CAs of pods over time: renewed, for more names, after a restart, with other files; and a guest that asks for too much.

use std::io::Read;
use std::time::Duration;

use nova_testkit::{POD_B, GuestStream, Node, NodeOptions, POD_X, has_fields, rows, wait_until};
use serde_json::json;

use crate::intercept_support::{
    ADDED_RULE, INTERCEPTED_HOST, PORT, RULES, send_request, handshake, client_hello, start_upstream, install_trust_update, subscribe_trust, plan, client_config, read_trust_update, fetch_trust_bundle, open_tunnel,
    open_tunnel_from, write_intermediate_ca,
};

/// The pod's CA, made by itself.
fn with_lifetime(lifetime: &str) -> NodeOptions {
    NodeOptions { sections: format!("[interception]\nlifetime = \"{lifetime}\"\n"), ..plan() }
}

fn with_offline_root() -> NodeOptions {
    let sections = "[interception]\nchain = \"above.pem\"\nkey = \"above.key\"\n".to_owned();
    NodeOptions { sections, prepare: write_intermediate_ca, ..plan() }
}

/// Whether a program that trusts `pem` is answered.
fn is_served(node: &Node, pem: &str, name: &str) -> bool {
    handshake(open_tunnel(node, name, PORT), &client_config(pem), name)
        .is_ok_and(|mut tls| send_request(&mut tls, "GET", "/v1/a", &format!("{name}:{PORT}")).status == 200)
}

#[test]
fn delivers_ca_before_first_svid() {
    let (agent, _dir, identity) = crate::svids::start_agent();
    let node = Node::start_with(NodeOptions { identity, ..plan() });
    let (selector, id) = (format!("nova:pod_uid:{POD_X}"), crate::svids::spiffe_id("x"));
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    agent.set_svids(&selector, &[]);
    node.edit_endpoint("x", json!({"generation": 2}));
    let awaits_svid = |row: serde_json::Value| row["generation"] == 2 && row["message"].to_string().contains(&selector);
    wait_until("x begins anew and has no SVID", || node.endpoint("x").is_some_and(awaits_svid));
    let pem = install_trust_update(&mut subscribe_trust(&node, POD_X));
    let mut early_link = node.connect_proxy(POD_X);
    early_link.send(format!("CONNECT {INTERCEPTED_HOST}:{PORT} HTTP/1.1\r\nHost: {INTERCEPTED_HOST}:{PORT}\r\n\r\n"));
    // SPIRE's agent has not looked for new entries yet.
    std::thread::sleep(Duration::from_millis(2500));
    agent.set_svids(&selector, &[(&id, &agent.issue(&id))]);
    let mut status = [0; 12];
    early_link.read_exact(&mut status).expect("an answer");
    assert_eq!(&status, b"HTTP/1.1 200");
    assert!(is_served(&node, &pem, INTERCEPTED_HOST));
}

#[test]
fn handshake_limit_is_per_guest() {
    let rule_for_b = json!({"id": "of-b", "from": {"workload": "b"}});
    let rules = rows::edit_rule(&format!("{RULES}{ADDED_RULE}"), "later", rule_for_b);
    let node = Node::start_with(NodeOptions { rules, ..plan().edit_endpoint("x", json!({"limits": {"max_handshakes": 4}})) });
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let x_ca = fetch_trust_bundle(&node, POD_X).expect("an answer");
    let b_config = client_config(&fetch_trust_bundle(&node, POD_B).expect("an answer"));
    let open = |bytes: &[u8]| {
        let mut link = open_tunnel(&node, INTERCEPTED_HOST, PORT);
        link.send(bytes);
        link
    };
    // Silent after the first byte of a hello: no place. Silent after all of it: a place for as long as an answer takes.
    let silent: Vec<GuestStream> = (0..20).map(|_| open(&[0x16])).collect();
    let stalled: Vec<GuestStream> = (0..20).map(|_| open(&client_hello(&client_config(&x_ca), INTERCEPTED_HOST))).collect();
    for _ in 0..20 {
        let link = open_tunnel_from(&node, POD_B, "later.test", PORT);
        assert!(handshake(link, &b_config, "later.test").is_ok());
    }
    assert!(is_served(&node, &x_ca, INTERCEPTED_HOST), "behind its own");
    drop((silent, stalled));
    assert!(node.audit_records().iter().all(|record| record["reason"] != "limit_connections"));
}

#[test]
fn rotates_ca_before_expiry() {
    let node = Node::start_with(with_lifetime("16s"));
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let mut guest = subscribe_trust(&node, POD_X);
    let first = install_trust_update(&mut guest);
    assert!(is_served(&node, &first, INTERCEPTED_HOST));
    // At half of its life.
    let both = install_trust_update(&mut guest);
    assert!(both.starts_with(&first) && both.len() > first.len(), "the guest trusts both");
    let next = both.strip_prefix(first.as_str()).expect("two").to_owned();
    assert!(is_served(&node, &first, INTERCEPTED_HOST), "a program that read its store before goes on");
    // Whoever starts from now on is served all the time; the other one until the old CA is about to end.
    wait_until("the next one signs", || {
        assert!(is_served(&node, &both, INTERCEPTED_HOST));
        is_served(&node, &next, INTERCEPTED_HOST)
    });
    assert!(!is_served(&node, &first, INTERCEPTED_HOST));
    let records = node.audit_records().into_iter().filter(|record| record["reason"] == "client_rejected_ca").collect::<Vec<_>>();
    let detail = records.last().and_then(|record| record["detail"].as_str()).expect("a detail");
    assert!(detail.contains("restart it if it read its store before the CA came"), "{detail}");
    let later = install_trust_update(&mut guest);
    assert!(later.starts_with(&next) && !later.contains(&first), "what is over is trusted by nobody");
    assert!(is_served(&node, &later, INTERCEPTED_HOST));
}

#[test]
fn warns_when_guest_fails_to_install_ca() {
    let node = Node::start_with(with_lifetime("6s"));
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let mut guest = subscribe_trust(&node, POD_X);
    let first = install_trust_update(&mut guest);
    let both = read_trust_update(&mut guest).expect("the next one");
    guest.send([0]);
    wait_until("the operator is told", || node.warnings().contains("its guest has not installed another: restart the pod"));
    let next = both.strip_prefix(first.as_str()).expect("two");
    wait_until("the old one is over", || {
        assert!(!is_served(&node, next, INTERCEPTED_HOST), "nobody was told that it is installed");
        node.audit_records().iter().any(|record| record["reason"] == "intercept_needs_restart")
    });
    let record = node.audit_records().into_iter().find(|record| record["reason"] == "intercept_needs_restart").expect("a line");
    assert!(has_fields(&record, &[("detail", "ca_not_installed"), ("verdict", "deny"), ("dest_host", INTERCEPTED_HOST)]), "{record}");
}

#[test]
fn intercepts_new_host_after_ca_install() {
    let node = Node::start_with(plan());
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let mut guest = subscribe_trust(&node, POD_X);
    let first = install_trust_update(&mut guest);
    node.publish(&format!("{RULES}{ADDED_RULE}"));
    let both = read_trust_update(&mut guest).expect("the next one");
    assert!(!is_served(&node, &both, "later.test"), "not before the guest has it");
    let record = node.wait_for_record(|record| record["reason"] == "intercept_needs_restart");
    assert!(has_fields(&record, &[("detail", "ca_not_installed"), ("dest_host", "later.test")]), "{record}");
    guest.send([1]);
    // The upstream is another host's, so what counts is the handshake.
    wait_until("it is intercepted", || handshake(open_tunnel(&node, "later.test", PORT), &client_config(&both), "later.test").is_ok());
    assert!(is_served(&node, &first, INTERCEPTED_HOST), "names of before keep their CA");
}

#[test]
fn restart_replaces_self_signed_ca() {
    let mut node = Node::start_with(plan());
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let mut guest = subscribe_trust(&node, POD_X);
    let old_ca = install_trust_update(&mut guest);
    assert!(is_served(&node, &old_ca, INTERCEPTED_HOST));
    node.restart();
    assert!(guest.is_closed(), "so the guest asks again");
    assert!(!is_served(&node, &old_ca, INTERCEPTED_HOST));
    let record = node.wait_for_record(|record| record["reason"] == "intercept_needs_restart");
    assert!(has_fields(&record, &[("detail", "ca_not_asked"), ("verdict", "deny"), ("dest_host", INTERCEPTED_HOST)]), "{record}");
    let new_ca = install_trust_update(&mut subscribe_trust(&node, POD_X));
    assert_ne!(new_ca, old_ca);
    assert!(is_served(&node, &new_ca, INTERCEPTED_HOST), "programs that start from now on");
    assert!(!is_served(&node, &old_ca, INTERCEPTED_HOST), "those that read their store before");
    let record = node.wait_for_record(|record| record["reason"] == "client_rejected_ca");
    let detail = record["detail"].as_str().expect("a detail");
    assert!(detail.starts_with("unknown_ca: ") && detail.contains("restart it if it read its store before"), "{detail}");
}

#[test]
fn offline_root_survives_restart() {
    let mut node = Node::start_with(with_offline_root());
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let root = install_trust_update(&mut subscribe_trust(&node, POD_X));
    assert!(is_served(&node, &root, INTERCEPTED_HOST));
    node.restart();
    assert!(is_served(&node, &root, INTERCEPTED_HOST), "although no guest has asked this supervisor");
    assert_eq!(fetch_trust_bundle(&node, POD_X).as_deref(), Some(root.as_str()));
}

#[test]
fn reloads_intermediate_only_if_valid() {
    let node = Node::start_with(with_offline_root());
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let mut guest = subscribe_trust(&node, POD_X);
    let root = install_trust_update(&mut guest);
    let chain = node.dir.path().join("above.pem");
    std::fs::write(&chain, "no certificate").expect("written");
    wait_until("it is reported with what to do", || {
        let warnings = node.warnings();
        warnings.contains("[interception]: the old pair stays in force") && warnings.contains("put a chain and its key there")
    });
    assert!(is_served(&node, &root, INTERCEPTED_HOST));
    // A pair below another root: the guest gets that beside the old one.
    std::fs::remove_file(node.dir.path().join("above.key")).expect("removed");
    write_intermediate_ca(node.dir.path(), &node.ca);
    let both = install_trust_update(&mut guest);
    let next = both.strip_prefix(root.as_str()).expect("both roots");
    wait_until("the report is gone", || !node.warnings().contains("[interception]"));
    assert!(is_served(&node, &root, INTERCEPTED_HOST), "programs that know the old root only go on");
    node.publish(&format!("{RULES}{ADDED_RULE}"));
    let chains_to = |pem: &str| handshake(open_tunnel(&node, "later.test", PORT), &client_config(pem), "later.test").is_ok();
    wait_until("what the old CA does not cover is below the new root", || chains_to(next));
    assert!(!chains_to(&root));
}

#[test]
fn closes_trust_link_on_bad_ack_or_drain() {
    let node = Node::start_with(plan());
    let mut guest = subscribe_trust(&node, POD_X);
    read_trust_update(&mut guest).expect("an answer");
    guest.send([7]);
    assert!(guest.is_closed());
    let mut guest = subscribe_trust(&node, POD_X);
    install_trust_update(&mut guest);
    guest.send([1]);
    assert!(guest.is_closed(), "it was not asked");
    node.wait_for_records(2, |record| has_fields(record, &[("kind", "connection"), ("workload", "x"), ("close", "malformed")]));
    let mut guest = subscribe_trust(&node, POD_X);
    install_trust_update(&mut guest);
    node.remove_endpoint("x");
    assert!(matches!(guest.read(&mut [0; 8]), Ok(0)), "a good end");
    node.wait_for_record(|record| has_fields(record, &[("kind", "connection"), ("workload", "x"), ("close", "draining")]));
}
