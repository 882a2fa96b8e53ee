//! The five rules and the two OPA inputs of the design, which `data/design` has as they are printed.

use std::fs;
use std::path::Path;
use std::process::Command;

use nova_testkit::programs::{installed, try_run};
use serde_json::{Value, json};

use crate::cli_support::{assert_success, build, exit_code, fixture, json, run};

const RULES: &str = include_str!("data/design/rules.yaml");
const INPUTS: &str = include_str!("data/design/inputs.jsonl");

// The additions to the rules.
const CREDENTIAL: &str = "credentials: [{name: stripe-live, form: bearer, hosts: [api.stripe.com], owner: security}]\n";
const CA: &str = "external_cas: [{name: partner-ca, pem_file: partner-ca.pem}]\n";
const TENANT_OF_LAST_RULE: &str = "  tenant: t\n";

/// A call that `rule` allows, and a change to its input after which it is denied.
struct Case {
    rule: &'static str,
    input: Value,
    control: Value,
}

fn cases() -> [Case; 6] {
    // The design abbreviates the trust domain.
    let text = INPUTS.replace('…', "n");
    let printed: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();

    // The additions to the inputs.
    let ingress = with(&printed[0], &json!({"phase": "request", "target": "t/service-a", "peer_ca": "spiffe"}));
    let egress = with(&printed[1], &json!({"phase": "request", "source": "t/x"}));

    let charge =
        json!({"source": "t/service-a", "dest_host": "api.stripe.com", "method": "POST", "path": "/v1/charges"});
    let partner = json!({"peer": "spiffe://partner/billing", "peer_ca": "partner-ca"});
    let health = json!({"port": "health", "peer": null, "peer_ca": null});
    let ping =
        json!({"direction": "egress", "phase": "opaque", "source": "t/x", "dest_host": "10.64.0.1", "icmp": "echo"});

    [
        Case { rule: "x-to-a", input: ingress.clone(), control: json!({"peer": "spiffe://n/t/t/w/db"}) },
        Case { rule: "x-to-a", input: egress.clone(), control: json!({"method": "DELETE"}) },
        Case { rule: "a-to-stripe", input: with(&egress, &charge), control: json!({"path": "/v1/refunds"}) },
        Case { rule: "partner-to-a", input: with(&ingress, &partner), control: json!({"peer_ca": "spiffe"}) },
        Case { rule: "vpc-lb-to-a", input: with(&ingress, &health), control: json!({"src_ip": "10.65.0.1"}) },
        Case { rule: "x-ping-gateways", input: ping, control: json!({"dest_host": "10.65.0.1"}) },
    ]
}

/// Returns `input` with the fields of `patch`, in which `null` removes a field.
fn with(input: &Value, patch: &Value) -> Value {
    let mut fields = input.as_object().unwrap().clone();
    fields.extend(patch.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    fields.into()
}

fn check_verdicts(decide: fn(&Path, &str) -> Value) {
    let dir = fixture();
    let dir = dir.path();
    fs::write(dir.join("rules.yaml"), [CREDENTIAL, CA, "rules:\n", RULES, TENANT_OF_LAST_RULE].concat()).unwrap();
    assert_success(&build(dir, "b.tar.gz"));

    for Case { rule, input, control } in cases() {
        let credential = if rule == "a-to-stripe" { "stripe-live" } else { "" };
        let grant = json!({"allow": true, "audit": false, "rule_id": rule, "credential": credential, "reason": "rule"});
        assert_eq!(decide(dir, &input.to_string()), grant, "{input}");
        assert_eq!(decide(dir, &with(&input, &control).to_string())["allow"], false, "{rule} with {control}");
    }
}

#[test]
fn design_verdicts_hold() {
    check_verdicts(|dir, input| json(&run(dir, &["decide", "--bundle", "b.tar.gz", "--input", input])));
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn design_verdicts_hold_in_opa() {
    check_verdicts(|dir, input| {
        fs::write(dir.join("input.json"), input).unwrap();
        let args = "eval --format raw --bundle b.tar.gz --input input.json data.nova.authz.decision";
        let output = try_run(Command::new(installed("opa")).args(args.split(' ')).current_dir(dir));
        serde_json::from_str(&output.unwrap()).unwrap()
    });
}

#[test]
fn design_rules_need_each_addition() {
    let dir = fixture();
    for [credential, ca, tenant] in
        [["", CA, TENANT_OF_LAST_RULE], [CREDENTIAL, "", TENANT_OF_LAST_RULE], [CREDENTIAL, CA, ""]]
    {
        fs::write(dir.path().join("rules.yaml"), [credential, ca, "rules:\n", RULES, tenant].concat()).unwrap();
        assert_eq!(exit_code(&build(dir.path(), "b.tar.gz")), Some(3));
    }
}
