//! Changes to SPIRE registration entries and federation affect only the workloads concerned.

use nova_testkit::spire::Spire;
use nova_testkit::{Node, NodeOptions, POD_A, POD_X, assert_fields, wait_until, yaml_patch};
use serde_json::json;

use super::support::{
    LONG_TTL, call, call_from, connect, get_status, options, start_spire, start_with_spire, wait_closed,
};

#[test]
#[ignore = "needs SPIRE"]
fn deleted_entry_stops_only_its_workload() {
    let (spire, node) = start_with_spire(LONG_TTL);
    let x = spire.client_config("/t/t/w/x");
    let mut neighbour = connect(&node, &x, 31).unwrap();
    let mut established = connect(&node, &x, 21).unwrap();
    assert_eq!(get_status(&mut established).unwrap(), 200);
    assert_eq!(call_from(&node, POD_A, "b").unwrap(), 200);

    spire.delete_entry("service-a");
    wait_closed(&mut established);
    wait_until("handshakes with service-a fail", || call(&node, &x, 21).is_err());
    wait_until("calls from service-a fail", || !call_from(&node, POD_A, "b").is_ok_and(|status| status == 200));
    assert_eq!(get_status(&mut neighbour).unwrap(), 200);
    assert_eq!(call(&node, &x, 31).unwrap(), 200);
    assert_eq!(call_from(&node, POD_X, "b").unwrap(), 200);
    assert!(call(&node, &x, 21).is_err(), "service-a must stay down without an entry");

    spire.register_workload("service-a", POD_A, LONG_TTL);
    wait_until("service-a serves again", || call(&node, &x, 21).is_ok_and(|status| status == 200));
    wait_until("calls from service-a succeed again", || call_from(&node, POD_A, "b").is_ok_and(|status| status == 200));
    assert_eq!(get_status(&mut neighbour).unwrap(), 200);
}

#[test]
#[ignore = "needs SPIRE"]
fn tracks_federation_changes() {
    let partner = Spire::start_server_only("partner.test");
    let spire = start_spire(LONG_TTL);
    let federation_patch = json!({
        "external_cas": {"partner-ca": {"name": "partner-test", "pem_file": null, "federated": true}},
        "rules": {"partner-to-a": {"from": {"external_ca": "partner-test", "uri": "spiffe://partner.test/*"}}},
    });
    let options = options(&spire);
    let node = Node::start_with(NodeOptions { rules: yaml_patch::edit(&options.rules, federation_patch), ..options });
    let x = spire.client_config("/t/t/w/x");
    let billing = partner.client_config("/billing");
    let mut same_domain = connect(&node, &x, 21).unwrap();
    assert!(call(&node, &billing, 21).is_err(), "the domain is not federated yet");

    spire.federate(&partner, "service-a", POD_A, LONG_TTL);
    wait_until("federated clients are accepted", || call(&node, &billing, 21).is_ok_and(|status| status == 200));
    let mut established = connect(&node, &billing, 21).unwrap();
    assert_eq!(get_status(&mut established).unwrap(), 200);

    spire.unfederate(&partner);
    wait_closed(&mut established);
    assert!(call(&node, &billing, 21).is_err(), "the domain is no longer federated");
    assert_eq!(get_status(&mut same_domain).unwrap(), 200);
    let record = node.expect_record(&[("kind", "connection"), ("verdict", "allow"), ("close", "peer_untrusted")]);
    assert_fields(&record, &[("peer", "spiffe://partner.test/billing"), ("peer_ca", "partner-test")]);
}

#[test]
#[ignore = "needs SPIRE"]
fn verifies_jwt_svid_with_agent_keys() {
    let spire = start_spire(LONG_TTL);
    let jwt_rule = "
  - {id: tokens, tenant: t, from: {jwt: {issuer: 'spiffe://nova.test', subject: 'spiffe://nova.test/t/t/w/x'}}, to: {workload: service-a, port: edge}, http: {methods: [GET], paths: ['/v1/**']}}
";

    let options = options(&spire).with_port("{name: edge, port: 9443, target_port: 18080, mode: tls, protocol: http}");
    let node = Node::start_with(options.with_rules(jwt_rule));
    let status_with_token = |token: &str| {
        let request = format!("GET /v1/x HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n");
        node.connect_mtls(None, 9443).map(|mut tls| tls.round_trip(request).status)
    };

    let mint_token = |path| spire.mint_jwt(path, "spiffe://nova.test/t/t/w/service-a");
    let valid_token = mint_token("/t/t/w/x");
    wait_until("the JWT keys are loaded", || status_with_token(&valid_token).is_ok_and(|status| status == 200));
    assert_eq!(status_with_token(&mint_token("/t/t/w/b")).unwrap(), 403, "wrong subject");
    assert_eq!(status_with_token(&spire.mint_jwt("/t/t/w/x", "other-audience")).unwrap(), 401, "wrong audience");
}
