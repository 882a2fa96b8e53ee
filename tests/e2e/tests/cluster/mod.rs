//! Failover between two nodes, as seen by clients that never retry. `cargo xtask bench failover` runs these scenarios
//! one at a time and enforces their recovery times.

mod fixture;
mod incidents;
mod load;

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use nova_testkit::namespaces::enter_unprivileged_host;
use nova_testkit::{has_fields, latency, wait_until};
use serde_json::{Value, json};

use self::fixture::{Cluster, Discovery, NODES, Pod, ROUTER, add_request_block, client_rule, disconnect, on_node};
use self::load::{Call, now_ms};

const NEAR: Pod = Pod { workload: "api", name: "near", node: 1, host: 21 };
const FAR: Pod = Pod { workload: "api", name: "far", node: 2, host: 21 };
const FAR_2: Pod = Pod { workload: "api", name: "far-2", node: 2, host: 22 };
const API: &str = "api.t.nova";
const GRPC_URL: &str = "grpc://api.t.nova:9090";
const URLS: [&str; 3] = ["http://api.t.nova:8080/", GRPC_URL, "tcp://api.t.nova:7000"];

/// The lost node's addresses stay listed, so the supervisor must detect the loss by itself.
#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn recovers_from_vanished_node() {
    if !enter_unprivileged_host(&recovers_from_vanished_node) {
        return;
    }
    let mut cluster = Cluster::start(Discovery::ControlStream, &[NEAR, FAR]);
    // Connections to an external server on the lost node are pooled too.
    let _lost = cluster.start_replica(on_node(2), "lost", "10.0.2.2");
    let _spare = cluster.start_replica(Command::new("env"), "spare", ROUTER);
    cluster.serve_dns(&[("api.example.com", "10.0.2.2")]);
    cluster.publish(&[("http", 8080), ("grpc", 9090)].map(|(protocol, port)| {
        let to = json!({"external": "api.example.com", "port": port, "addresses": ["10.0.0.0/16"]});
        let mut rule = client_rule(&format!("external-{protocol}"), to);
        rule["tls"] = "none".into();
        add_request_block(&mut rule, protocol);
        rule
    }));
    let start = |url| cluster.load(url, &["--timeout", "3s"]);
    let internal = URLS.map(start);
    let external = ["http://api.example.com:8080/", "grpc://api.example.com:9090"].map(start);
    internal.iter().for_each(|load| load.wait_for_replicas(0, &["near", "far"]));
    external.iter().for_each(|load| load.wait_for_replicas(0, &["lost"]));

    cluster.serve_dns(&[("api.example.com", "10.0.2.2"), ("api.example.com", ROUTER)]);
    let lost_at = now_ms();
    disconnect(2);
    internal.iter().for_each(|load| load.wait_for_replicas(lost_at, &["near"]));
    external.iter().for_each(|load| load.wait_for_replicas(lost_at, &["spare"]));
    for load in internal.iter().chain(&external) {
        latency::report(&load.url, load.recovery_time(lost_at), Duration::from_secs(10));
    }
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn avoids_dead_replica() {
    if !enter_unprivileged_host(&avoids_dead_replica) {
        return;
    }
    let mut cluster = Cluster::start(Discovery::ControlStream, &[NEAR, FAR, FAR_2]);
    let loads = URLS.map(|url| cluster.load(url, &[]));
    loads.iter().for_each(|load| load.wait_for_replicas(0, &["near", "far", "far-2"]));
    loads.iter().for_each(|load| load.assert_no_failures(0));

    // Only calls that the app had already received may fail, even while the replica is still listed.
    let killed_at = now_ms();
    cluster.kill_app(&FAR_2);
    cluster.wait_for_phase(&FAR_2, "UNHEALTHY");
    let unhealthy_at = now_ms();
    loads.iter().for_each(|load| load.wait_for_replicas(unhealthy_at, &["near", "far"]));
    let names_replica = |record: &Value| record["dest_skipped"].to_string().contains(&FAR_2.ip());
    wait_until("a record explains why the replica is avoided", || cluster.audit_records(1).iter().any(names_replica));

    cluster.place(&[NEAR, FAR]);
    let removed_at = now_ms();
    for load in &loads {
        load.wait_for_replicas(removed_at, &["near", "far"]);
        load.assert_no_failures(unhealthy_at);
        latency::report(&load.url, load.recovery_time(killed_at), Duration::from_secs(5));
    }
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn skips_bad_addresses() {
    if !enter_unprivileged_host(&skips_bad_addresses) {
        return;
    }
    let local = Pod { workload: "other", name: "local", node: 1, host: 30 };
    let remote = Pod { workload: "other", name: "remote", node: 2, host: 30 };
    let mut cluster = Cluster::start(Discovery::Dns, &[FAR, local, remote]);
    // A server on a forbidden address, which must never see a connection.
    let metadata = "169.254.169.254";
    nova_testkit::namespaces::ip(&format!("address add {metadata}/32 dev lo"));
    let forbidden = [8080, 9090, 7000].map(|port| std::net::TcpListener::bind((metadata, port)).unwrap());
    // Two addresses now belong to another workload, which presents its own SVID, and one to no pod at all.
    let addresses = [local.ip(), remote.ip(), "10.64.2.99".to_owned(), metadata.to_owned(), FAR.ip()];
    cluster.serve_dns(&addresses.each_ref().map(|address| (API, address.as_str())));

    let loads = URLS.map(|url| cluster.load(url, &[]));
    wait_until("every bad address is reported", || {
        let skipped: String =
            cluster.audit_records(1).iter().map(|record| record["dest_skipped"].to_string()).collect();
        addresses[..4].iter().all(|address| skipped.contains(address))
    });
    let reported_at = now_ms();
    for load in &loads {
        load.wait_for_replicas(reported_at, &["far"]);
        load.assert_no_failures(0);
    }
    for listener in forbidden {
        listener.set_nonblocking(true).unwrap();
        assert!(listener.accept().is_err(), "the forbidden address was dialed");
    }
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn tolerates_expired_deadlines() {
    if !enter_unprivileged_host(&tolerates_expired_deadlines) {
        return;
    }

    let cluster = Cluster::start(Discovery::ControlStream, &[FAR]);
    let unrelated = cluster.load(GRPC_URL, &["--workers", "16", "--delay", "1s"]);
    wait_until("calls are in flight", || !unrelated.calls(0).is_empty());

    // About 300 cancellations per second, on the connections that the unrelated calls use.
    let started_at = now_ms();
    let expiring = cluster.load(GRPC_URL, &["--workers", "100", "--delay", "10s", "--timeout", "300ms"]);
    wait_until("many deadlines have expired", || expiring.failures(0).len() > 2000);
    println!("{} deadlines per second", 2_000_000 / (now_ms() - started_at));
    unrelated.wait_for_replicas(started_at, &["far"]);
    unrelated.assert_no_failures(0);
    assert!(cluster.audit_records(2).iter().all(|record| record["detail"] != "reset_flood"));
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn pools_survive_publication() {
    if !enter_unprivileged_host(&pools_survive_publication) {
        return;
    }
    let cluster = Cluster::start(Discovery::ControlStream, &[FAR]);
    // One worker each, so that the pools do not grow.
    let loads = [URLS[0], GRPC_URL].map(|url| cluster.load(url, &["--workers", "1"]));
    let is_steady = |since| loads.iter().for_each(|load| load.wait_for_replicas(since, &["far"]));
    let connections = || -> BTreeSet<String> {
        let records = cluster.audit_records(2).into_iter().filter(|record| record["kind"] == "request");
        records.map(|record| record["src"].as_str().unwrap().to_owned()).collect()
    };
    is_steady(0);
    let before = connections();
    assert_eq!(before.len(), 2, "{before:?}");

    for round in 0..5 {
        let previous = cluster.query(2, "policy")["revision"].clone();
        let rule = |workload| {
            let to = json!({"external": format!("host-{round}.example.com"), "port": 443});
            json!({"id": workload, "tenant": "t", "from": {"workload": workload}, "to": to})
        };
        cluster.publish(&["client", "api"].map(rule));
        wait_until("the callee's node has the new bundle", || cluster.query(2, "policy")["revision"] != previous);
    }
    is_steady(now_ms());
    loads.iter().for_each(|load| load.assert_no_failures(0));
    assert_eq!(connections(), before);
    for node in NODES {
        wait_until("open connections hold no old bundle", || {
            cluster.metrics(node).contains("nova_bundles_resident 1\n")
        });
    }
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn reports_denial_by_callee() {
    if !enter_unprivileged_host(&reports_denial_by_callee) {
        return;
    }
    let mut cluster = Cluster::start(Discovery::ControlStream, &[FAR]);
    let has_both_records = |cluster: &Cluster, caller: &[(&str, &str)], callee: &[(&str, &str)]| {
        let records = |node, fields| cluster.audit_records(node).into_iter().filter(move |r| has_fields(r, fields));
        let ids: Vec<Value> = records(1, caller).map(|record| record["decision_id"].clone()).collect();
        records(2, callee).any(|record| ids.contains(&record["call_id"]))
    };
    let loads = URLS.map(|url| cluster.load(url, &[]));
    for kind in ["request", "open"] {
        let allowed = [("kind", kind), ("verdict", "allow")];
        wait_until("both records of a call share an ID", || has_both_records(&cluster, &allowed, &allowed));
    }

    cluster.revoke_all_on(2);
    let revoked_at = now_ms();
    // A call that races with the closing of its pooled connection fails like any other call in flight.
    for (load, denial) in loads.iter().zip(["403", "PermissionDenied", "403"]) {
        let is_denied = |call: &Call| call.error.as_ref().is_some_and(|error| error.contains(denial));
        wait_until(&format!("{} is denied", load.url), || {
            load.calls(revoked_at).last_chunk::<20>().is_some_and(|latest| latest.iter().all(is_denied))
        });
    }
    wait_until("both records of a denial share an ID", || {
        has_both_records(&cluster, &[("reason", "callee_denied")], &[("verdict", "deny")])
    });
}
