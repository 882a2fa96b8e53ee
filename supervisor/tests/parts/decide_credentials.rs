//! Validly signed bundles that try to inject a credential where its declaration forbids it.

use std::sync::Arc;

use nova_audit::{Direction, Reason, RecordKind};
use nova_engine::data::NodeData;
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;
use nova_model::host::Host;
use nova_supervisor::audit::Record;
use nova_supervisor::endpoint::EndpointSpec;
use nova_supervisor::policy::bundles::FeedOutcome;
use nova_testkit::bundles::{BundleFixture, NODE, now};
use nova_testkit::node::endpoint::spec;
use serde_json::{Value, json};

use crate::decide::new_decider;

/// Returns bundle data in which x may call pay.example with a credential that is declared for `hosts`.
fn rules(hosts: &Value) -> NodeData {
    let rule = json!({"id": "x-to-pay", "rank": 1, "methods": {"GET": true}, "prefix": ["/"], "credential": "pay-key"});
    let target = json!({"kind": "external", "host": "pay.example", "port": 443, "tls": "originate"});
    let data = json!({
        "schema": 2, "node": NODE, "trust_domain": "prod.example", "ingress": {}, "external_cas": {},
        "egress": {"t/x": {"exact": {"pay.example:443": [rule]}}},
        "targets": {"t/x": {"x-to-pay": [target]}},
        "workloads": {"t/x": {"tenant": "t", "spiffe_id": "spiffe://prod.example/t/t/w/x"}},
        "credentials": {"pay-key": {"tenant": "t", "form": "bearer", "hosts": hosts, "owner": "security"}},
    });
    serde_json::from_value(data).unwrap()
}

fn get_input() -> Input {
    let path = CanonicalPath::parse(b"/v1").unwrap();
    Input::egress_request("t/x", &Host::parse("pay.example").unwrap(), 443, "GET", &path)
}

/// Decides `input` for x, and returns the denial reason, if any, and the audit record.
fn decide_with_rules(rules: &NodeData, input: Input) -> (Option<Reason>, Value) {
    let node = BundleFixture::start();
    let feed = node.feed();
    assert_eq!(feed.offer(&node.sign(1, rules), now()), FeedOutcome::Activated(1));

    let file = node.dir.path().join("audit.jsonl");
    let (decider, sink) = new_decider(&node, &file);
    let x = EndpointSpec { credentials: ["pay-key".to_owned()].into(), ..spec("x", "prod.example") };
    let mut record = Record::open(&sink, RecordKind::Request, Direction::Egress, &Arc::new(x));
    let denial = decider.decide(input, &mut record).err();
    drop(record);
    sink.flush();
    let line = std::fs::read_to_string(&file).unwrap();
    (denial, serde_json::from_str(line.trim()).unwrap())
}

#[test]
fn denies_credential_for_undeclared_host() {
    for hosts in [json!(["other.example"]), json!([]), json!(["*.example"]), json!(["example"])] {
        let (denial, record) = decide_with_rules(&rules(&hosts), get_input());
        assert_eq!(denial, Some(Reason::CredentialUnavailable), "{hosts}");
        assert_eq!([&record["verdict"], &record["detail"]], ["deny", "credential_host"], "{hosts}: {record}");
        assert_eq!((&record["rule"], &record["credential"]), (&json!("x-to-pay"), &json!("pay-key")), "{record}");
    }

    let (_, record) = decide_with_rules(&rules(&json!(["other.example", "pay.example"])), get_input());
    assert_eq!(record["detail"], "credential_missing", "a declared host must pass the host check: {record}");
}

#[test]
fn denies_credential_without_originated_tls() {
    let valid = rules(&json!(["pay.example"]));
    let edited = |edit: &dyn Fn(&mut Value)| {
        let mut data = serde_json::to_value(&valid).unwrap();
        edit(&mut data);
        serde_json::from_value::<NodeData>(data).unwrap()
    };

    let with_tls_mode = |mode: &str| edited(&|data| data["targets"]["t/x"]["x-to-pay"][0]["tls"] = json!(mode));
    let opaque = edited(&|data| data["egress"]["t/x"]["exact"]["pay.example:443"][0]["l4"] = json!(true));
    let without_target = edited(&|data| data["targets"]["t/x"]["x-to-pay"] = json!([]));
    for (rules, input) in [
        (with_tls_mode("none"), get_input()),
        (with_tls_mode("passthrough"), get_input()),
        (opaque, Input::egress_opaque("t/x", &Host::parse("pay.example").unwrap(), 443)),
        (without_target, get_input()),
    ] {
        let (denial, record) = decide_with_rules(&rules, input);
        assert_eq!(denial, Some(Reason::CredentialUnavailable), "{record}");
        assert_eq!([&record["verdict"], &record["detail"]], ["deny", "credential_plaintext"], "{record}");
    }
}

#[test]
fn denies_credential_of_another_tenant() {
    for (tenant, detail) in [("u", "credential_host"), ("t", "credential_missing")] {
        let mut rules = rules(&json!(["pay.example"]));
        rules.credentials.get_mut("pay-key").unwrap().tenant = tenant.to_owned();
        let (_, record) = decide_with_rules(&rules, get_input());
        assert_eq!(record["detail"], detail, "{record}");
    }
}
