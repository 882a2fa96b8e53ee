//! What an operator of SPIRE does takes effect for whom it is about, and for nobody else.

use nova_testkit::spire::Spire;
use nova_testkit::{A, Node, Plan, X, is, rows, until};
use serde_json::json;

use super::support::{DOMAIN, LONG, ask, call, call_from, connect, plan, stand, wait_cut};

#[test]
#[ignore = "interop: needs SPIRE"]
fn a_deleted_entry_ends_one_workload_and_no_other() {
    let (spire, node) = stand(LONG);
    let x = spire.caller("/t/t/w/x");
    let mut neighbour = connect(&node, &x, 31).expect("connected");
    let mut open = connect(&node, &x, 21).expect("connected");
    assert_eq!(ask(&mut open).expect("answered"), 200);
    assert_eq!(call_from(&node, A, "b").expect("answered"), 200);

    spire.delete("service-a");
    wait_cut(&mut open);
    until("handshakes with it fail", || call(&node, &x, 21).is_err());
    until("its calls to workloads stop", || !call_from(&node, A, "b").is_ok_and(|status| status == 200));
    assert_eq!(ask(&mut neighbour).expect("the neighbour's connection stays"), 200);
    assert_eq!(call(&node, &x, 31).expect("the neighbour serves on"), 200);
    assert_eq!(call_from(&node, X, "b").expect("and is called"), 200);
    assert!(call(&node, &x, 21).is_err(), "it does not come back by itself");

    spire.workload("service-a", A, LONG);
    until("it serves again", || call(&node, &x, 21).is_ok_and(|status| status == 200));
    until("it calls again", || call_from(&node, A, "b").is_ok_and(|status| status == 200));
    assert_eq!(ask(&mut neighbour).expect("still the same connection"), 200);
}

#[test]
#[ignore = "interop: needs SPIRE"]
fn a_federated_domain_comes_and_goes() {
    let partner = Spire::server("partner.test");
    let spire = Spire::start(DOMAIN);
    for (workload, pod) in [("x", X), ("service-a", A), ("b", nova_testkit::B)] {
        spire.workload(workload, pod, LONG);
    }
    let by_domain = json!({
        "external_cas": {"partner-ca": {"name": "partner-test", "pem_file": null, "federated": true}},
        "rules": {"partner-to-a": {"from": {"external_ca": "partner-test", "uri": "spiffe://partner.test/*"}}},
    });
    let plan = plan(&spire);
    let node = Node::with(Plan { rules: rows::edit(&plan.rules, by_domain), ..plan });
    let (x, billing) = (spire.caller("/t/t/w/x"), partner.caller("/billing"));
    let mut own = connect(&node, &x, 21).expect("connected");
    assert!(call(&node, &billing, 21).is_err(), "nobody knows its domain yet");

    spire.federate(&partner, "service-a", A, LONG);
    until("its callers are let in", || call(&node, &billing, 21).is_ok_and(|status| status == 200));
    let mut open = connect(&node, &billing, 21).expect("connected");
    assert_eq!(ask(&mut open).expect("answered"), 200);

    spire.withdraw(&partner);
    wait_cut(&mut open);
    assert!(call(&node, &billing, 21).is_err(), "refused again");
    assert_eq!(ask(&mut own).expect("callers of the own domain stay"), 200);
    let line = node
        .audited_once(|line| is(line, &[("kind", "connection"), ("verdict", "allow"), ("close", "peer_untrusted")]));
    assert!(is(&line, &[("peer", "spiffe://partner.test/billing"), ("peer_ca", "partner-test")]), "{line}");
}

#[test]
#[ignore = "interop: needs SPIRE"]
fn a_caller_with_a_jwt_svid_is_known_by_the_keys_that_the_agent_sends() {
    let spire = Spire::start(DOMAIN);
    for (workload, pod) in [("x", X), ("service-a", A), ("b", nova_testkit::B)] {
        spire.workload(workload, pod, LONG);
    }
    let by_token = "
  - {id: tokens, tenant: t, from: {jwt: {issuer: 'spiffe://nova.test', subject: 'spiffe://nova.test/t/t/w/x'}}, to: {workload: service-a, port: edge}, http: {methods: [GET], paths: ['/v1/**']}}
";
    let plan = plan(&spire).with_port("{name: edge, port: 9443, target_port: 18080, mode: tls, protocol: http}");
    let node = Node::with(Plan { rules: format!("{}{}", plan.rules, by_token.trim_start_matches('\n')), ..plan });
    let ask = |token: &str| {
        let request = format!("GET /v1/x HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n");
        node.call(None, 9443).map(|mut tls| tls.ask(request).status)
    };
    let token = |path| spire.token_of(path, "spiffe://nova.test/t/t/w/service-a");
    let good = token("/t/t/w/x");
    until("the keys are there", || ask(&good).is_ok_and(|status| status == 200));
    assert_eq!(ask(&token("/t/t/w/b")).expect("answered"), 403, "another workload");
    assert_eq!(ask(&spire.token_of("/t/t/w/x", "somebody-else")).expect("answered"), 401, "not for us");
}
