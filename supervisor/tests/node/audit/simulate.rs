//! `nova-policy simulate` on the audit log of a real supervisor.

use nova_policy::rules::{SourceText, parse_sources};
use nova_policy::simulate::{Changes, Outcome, Simulation, Unjudged};
use nova_testkit::{Node, NodeOptions, POD_B, POD_X, Upstream, has_fields};

const BEFORE: &str = "
rules:
  - {id: read, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: db, tenant: t, from: {workload: x}, to: {external: tcp.test, port: 5432, addresses: [NET.80/32]}}
  - {id: down, tenant: t, from: {workload: x}, to: {external: plain.test, port: 8080, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/**']}, tls: none}
  - {id: guarded, tenant: t, from: {workload: x}, to: {external: dep.test, port: 5432}}
";
const AFTER: &str = "
rules:
  - {id: delete, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [DELETE], paths: ['/v1/**']}}
  - {id: b-to-a, tenant: t, from: {workload: b}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/**']}}
";

pub(super) fn simulate(node: &Node, rules: &str) -> Outcome {
    let read = |name: &str| std::fs::read_to_string(node.dir.path().join(name)).unwrap();
    let rules = SourceText { file: "rules.yaml", text: &node.template(rules) };
    let proposal = parse_sources(&[rules], true, &|name| Err(std::io::Error::other(name.to_owned())));
    assert!(proposal.report.is_empty(), "{}", proposal.report);

    let table = nova_model::parse("endpoints.yaml", &read("endpoints.yaml")).unwrap();
    let (mut simulation, _) = Simulation::new(&proposal.rules, table, Default::default());
    read("audit.jsonl").lines().for_each(|line| simulation.replay(line.as_bytes()));
    simulation.finish()
}

fn summarize(changes: &Changes) -> Vec<String> {
    let groups = changes.groups.iter();
    groups.map(|(call, tally)| format!("{} {} -> {} {}", tally.count, call.from, call.to, call.operation)).collect()
}

#[test]
fn simulates_rules_on_real_audit_log() {
    let options = NodeOptions { rules: BEFORE.to_owned(), ..NodeOptions::default() };
    let node = Node::start_with(options.with_host("dep.test", "169.254.169.254"));
    let _db = Upstream::http(&node.addr(80, 5432));
    let calls = [
        (POD_X, "GET http://service-a:8443/v1/orders/1", 200),
        (POD_X, "DELETE http://service-a:8443/v1/orders/1", 403),
        (POD_X, "GET http://plain.test:8080/", 502),
        (POD_B, "CONNECT service-a:8443", 403),
    ];
    for (pod, line, status) in calls {
        let response = node.connect_proxy(pod).round_trip(format!("{line} HTTP/1.1\r\nHost: x\r\n\r\n"));
        assert_eq!(response.status, status, "{line}");
    }
    // The policy allows this call, and the SSRF guard denies it.
    node.connect_proxy(POD_X).round_trip("CONNECT dep.test:5432 HTTP/1.1\r\nHost: x\r\n\r\n");
    node.expect_record(&[("reason", "address_forbidden")]);
    drop(node.open_tunnel(POD_X, "tcp.test:5432"));
    node.expect_record(&[("kind", "close")]);
    node.wait_for_records(6, |record| has_fields(record, &[("kind", "request")]));
    node.terminate();
    node.wait_exit();

    let same = simulate(&node, BEFORE);
    assert_eq!((same.newly_denied.count, same.newly_allowed.count, same.unchanged), (0, 0, 8), "{same:#?}");
    assert!(same.unjudged.is_empty(), "{same:#?}");

    let changed = simulate(&node, AFTER);
    let denied = [
        "1 spiffe://dev.invalid/t/t/w/x -> t/service-a:https GET",
        "1 t/x -> dep.test:5432 stream",
        "1 t/x -> plain.test:8080 GET",
        "1 t/x -> service-a:8443 GET",
        "1 t/x -> tcp.test:5432 stream",
    ];
    assert_eq!(summarize(&changed.newly_denied), denied);
    let allowed = ["1 t/b -> service-a:8443 connection", "1 t/x -> service-a:8443 DELETE"];
    assert_eq!(summarize(&changed.newly_allowed), allowed);
    assert_eq!(Vec::from_iter(changed.unjudged.into_keys()), [Unjudged::UnseenRequests]);
}
