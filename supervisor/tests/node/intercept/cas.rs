//! Pod CA lifecycle: renewal, added hosts, supervisor restarts, intermediate reloads and misbehaving guests.

use std::io::Read;
use std::time::Duration;

use nova_testkit::{GuestStream, Node, NodeOptions, POD_B, POD_X, assert_fields, wait_until, yaml_patch};
use serde_json::json;

use super::support::{
    ADDED_RULE, INTERCEPTED_HOST, PORT, RULES, client_config, client_hello, connect_tls, fetch_trust_bundle, handshake,
    install_trust_update, open_tunnel, options, read_trust_update, send_request, start, start_upstream,
    subscribe_trust, with_offline_root, write_intermediate_ca,
};

/// Returns options with a self-signed pod CA of the given lifetime.
fn with_lifetime(lifetime: &str) -> NodeOptions {
    NodeOptions { sections: format!("[interception]\nlifetime = \"{lifetime}\"\n"), ..options() }
}

/// Returns whether a client that trusts `pem` gets a 200 from `name`.
fn is_served(node: &Node, pem: &str, name: &str) -> bool {
    connect_tls(node, &client_config(pem), name)
        .is_ok_and(|mut tls| send_request(&mut tls, "GET", "/v1/a", &format!("{name}:{PORT}")).status == 200)
}

#[test]
fn delivers_ca_before_first_svid() {
    let (agent, _dir, identity) = crate::identity::status::start_agent();
    let node = Node::start_with(NodeOptions { identity, ..options() });
    let selector = format!("nova:pod_uid:{POD_X}");
    let id = crate::identity::status::spiffe_id("x");
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    agent.set_svids(&selector, &[]);
    node.edit_endpoint("x", json!({"generation": 2}));
    let awaits_svid = |row: serde_json::Value| row["generation"] == 2 && row["message"].to_string().contains(&selector);
    wait_until("the new generation is waiting for its SVID", || node.endpoint("x").is_some_and(awaits_svid));
    let pem = install_trust_update(&mut subscribe_trust(&node, POD_X));
    let mut early_link = node.connect_proxy(POD_X);
    early_link.send(format!("CONNECT {INTERCEPTED_HOST}:{PORT} HTTP/1.1\r\nHost: {INTERCEPTED_HOST}:{PORT}\r\n\r\n"));

    // Simulate the SPIRE agent's delay in syncing new entries.
    std::thread::sleep(Duration::from_millis(2500));
    agent.set_svids(&selector, &[(&id, &agent.issue(&id))]);
    let mut status = [0; 12];
    early_link.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    assert!(is_served(&node, &pem, INTERCEPTED_HOST));
}

#[test]
fn handshake_limit_is_per_guest() {
    let rule_for_b = json!({"id": "of-b", "from": {"workload": "b"}});
    let rules = yaml_patch::edit_rule(&format!("{RULES}{ADDED_RULE}"), "later", rule_for_b);
    let node = Node::start_with(NodeOptions { rules, ..options().with_limits("x", json!({"max_handshakes": 4})) });
    let _upstream = start_upstream(&node, INTERCEPTED_HOST);
    let x_ca = fetch_trust_bundle(&node, POD_X).unwrap();
    let b_config = client_config(&fetch_trust_bundle(&node, POD_B).unwrap());

    let open = |bytes: &[u8]| {
        let mut link = open_tunnel(&node, INTERCEPTED_HOST, PORT);
        link.send(bytes);
        link
    };

    // A client that stalls after the first byte holds no handshake permit. One that stalls after a full ClientHello
    // holds a permit only briefly.
    let silent: Vec<GuestStream> = (0..20).map(|_| open(&[0x16])).collect();
    let stalled: Vec<GuestStream> =
        (0..20).map(|_| open(&client_hello(&client_config(&x_ca), INTERCEPTED_HOST))).collect();

    for _ in 0..20 {
        let link = node.open_tunnel(POD_B, &format!("later.test:{PORT}"));
        assert!(handshake(link, &b_config, "later.test").is_ok());
    }

    assert!(is_served(&node, &x_ca, INTERCEPTED_HOST), "x should be served after its stalled handshakes");
    drop((silent, stalled));
    assert!(node.audit_records().iter().all(|record| record["reason"] != "limit_connections"));
}

#[test]
fn rotates_ca_before_expiry() {
    let (node, _upstream) = start(with_lifetime("16s"));
    let mut guest = subscribe_trust(&node, POD_X);
    let first = install_trust_update(&mut guest);
    assert!(is_served(&node, &first, INTERCEPTED_HOST));

    // The next CA arrives at half the lifetime.
    let both = install_trust_update(&mut guest);
    assert!(both.starts_with(&first) && both.len() > first.len(), "the bundle should contain both CAs");

    let next = both.strip_prefix(first.as_str()).unwrap().to_owned();
    assert!(is_served(&node, &first, INTERCEPTED_HOST), "a client with the old trust store should still work");

    // New clients work throughout. Clients with the old trust store work until the old CA nears expiry.
    wait_until("the next CA signs", || {
        assert!(is_served(&node, &both, INTERCEPTED_HOST));
        is_served(&node, &next, INTERCEPTED_HOST)
    });
    assert!(!is_served(&node, &first, INTERCEPTED_HOST));

    let records = node.audit_matching(|record| record["reason"] == "client_rejected_ca");
    let detail = records.last().and_then(|record| record["detail"].as_str()).unwrap();
    assert!(detail.contains("restart it if it loaded its trust store before the CA was installed"), "{detail}");

    let later = install_trust_update(&mut guest);
    assert!(later.starts_with(&next) && !later.contains(&first), "the expired CA should be removed");
    assert!(is_served(&node, &later, INTERCEPTED_HOST));
}

#[test]
fn warns_when_guest_fails_to_install_ca() {
    let (node, _upstream) = start(with_lifetime("6s"));
    let mut guest = subscribe_trust(&node, POD_X);
    let first = install_trust_update(&mut guest);
    let both = read_trust_update(&mut guest).unwrap();
    guest.send([0]);
    wait_until("the failure is reported", || {
        node.warnings().contains("its guest has not installed another: restart the pod")
    });

    let next = both.strip_prefix(first.as_str()).unwrap();
    wait_until("the old CA expires", || {
        assert!(!is_served(&node, next, INTERCEPTED_HOST), "an unconfirmed CA must not sign");
        node.audit_records().iter().any(|record| record["reason"] == "intercept_needs_restart")
    });

    let record = node.audit_records().into_iter().find(|record| record["reason"] == "intercept_needs_restart").unwrap();
    assert_fields(&record, &[("detail", "ca_not_installed"), ("verdict", "deny"), ("dest_host", INTERCEPTED_HOST)]);
}

#[test]
fn intercepts_new_host_after_ca_install() {
    let (node, _upstream) = start(options());
    let mut guest = subscribe_trust(&node, POD_X);
    let first = install_trust_update(&mut guest);
    node.publish(&format!("{RULES}{ADDED_RULE}"));
    let both = read_trust_update(&mut guest).unwrap();
    assert!(!is_served(&node, &both, "later.test"), "an unconfirmed CA must not sign");

    let record = node.wait_for_record(|record| record["reason"] == "intercept_needs_restart");
    assert_fields(&record, &[("detail", "ca_not_installed"), ("dest_host", "later.test")]);

    guest.send([1]);

    // The upstream's certificate is for another host, so check only the handshake.
    wait_until("the new host is intercepted", || connect_tls(&node, &client_config(&both), "later.test").is_ok());
    assert!(is_served(&node, &first, INTERCEPTED_HOST), "existing hosts should keep their CA");
}

#[test]
fn restart_replaces_self_signed_ca() {
    let (mut node, _upstream) = start(options());
    let mut guest = subscribe_trust(&node, POD_X);
    let old_ca = install_trust_update(&mut guest);
    assert!(is_served(&node, &old_ca, INTERCEPTED_HOST));

    node.restart();
    assert!(guest.is_closed(), "the link should close so that the guest resubscribes");
    assert!(!is_served(&node, &old_ca, INTERCEPTED_HOST));

    let record = node.wait_for_record(|record| record["reason"] == "intercept_needs_restart");
    assert_fields(&record, &[("detail", "ca_not_requested"), ("verdict", "deny"), ("dest_host", INTERCEPTED_HOST)]);

    let new_ca = install_trust_update(&mut subscribe_trust(&node, POD_X));
    assert_ne!(new_ca, old_ca);
    assert!(is_served(&node, &new_ca, INTERCEPTED_HOST), "a client with the new CA should succeed");
    assert!(!is_served(&node, &old_ca, INTERCEPTED_HOST), "a client with the old CA should fail");

    let record = node.wait_for_record(|record| record["reason"] == "client_rejected_ca");
    let detail = record["detail"].as_str().unwrap();
    assert!(
        detail.starts_with("unknown_ca: ") && detail.contains("restart it if it loaded its trust store before"),
        "{detail}"
    );
}

#[test]
fn offline_root_survives_restart() {
    let (mut node, _upstream) = start(with_offline_root());
    let root = install_trust_update(&mut subscribe_trust(&node, POD_X));
    assert!(is_served(&node, &root, INTERCEPTED_HOST));
    node.restart();
    assert!(is_served(&node, &root, INTERCEPTED_HOST), "should work before the guest resubscribes");
    assert_eq!(fetch_trust_bundle(&node, POD_X).as_deref(), Some(root.as_str()));
}

#[test]
fn reloads_intermediate_only_if_valid() {
    let (node, _upstream) = start(with_offline_root());
    let mut guest = subscribe_trust(&node, POD_X);
    let root = install_trust_update(&mut guest);
    let chain = node.dir.path().join("above.pem");
    std::fs::write(&chain, "no certificate").unwrap();

    wait_until("the warning includes a remedy", || {
        let warnings = node.warnings();
        warnings.contains("[interception]: keeping the previous intermediate")
            && warnings.contains("provide a valid chain and its matching key")
    });
    assert!(is_served(&node, &root, INTERCEPTED_HOST));

    // Install an intermediate under a different root. The guest receives both roots.
    std::fs::remove_file(node.dir.path().join("above.key")).unwrap();
    write_intermediate_ca(node.dir.path(), &node.ca);
    let both = install_trust_update(&mut guest);
    let next = both.strip_prefix(root.as_str()).expect("both roots");
    wait_until("the warning is cleared", || !node.warnings().contains("[interception]"));
    assert!(is_served(&node, &root, INTERCEPTED_HOST), "a client with only the old root should still work");

    node.publish(&format!("{RULES}{ADDED_RULE}"));
    let chains_to = |pem: &str| connect_tls(&node, &client_config(pem), "later.test").is_ok();
    wait_until("the new host chains to the new root", || chains_to(next));
    assert!(!chains_to(&root));
}

#[test]
fn closes_trust_link_on_bad_ack_or_drain() {
    let node = Node::start_with(options());
    let mut guest = subscribe_trust(&node, POD_X);
    read_trust_update(&mut guest).unwrap();
    guest.send([7]);
    assert!(guest.is_closed());

    let mut guest = subscribe_trust(&node, POD_X);
    install_trust_update(&mut guest);
    guest.send([1]);
    assert!(guest.is_closed(), "an unsolicited ack should close the link");

    node.expect_records(2, &[("kind", "connection"), ("workload", "x"), ("close", "malformed")]);
    let mut guest = subscribe_trust(&node, POD_X);
    install_trust_update(&mut guest);
    node.remove_endpoint("x");
    assert!(matches!(guest.read(&mut [0; 8]), Ok(0)), "expected a clean close");
    node.expect_record(&[("kind", "connection"), ("workload", "x"), ("close", "draining")]);
}
