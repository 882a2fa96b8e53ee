//! The validation of Policies.

use serde_json::{Value, json};

use crate::support::{Webhook, review};

/// Returns a Policy whose rule has `change` merged into it.
fn policy(change: &Value) -> Value {
    let mut rule = json!({"from": {"workload": "web"}, "to": {"service": "api", "port": 80}});
    json_patch::merge(&mut rule, change);
    json!({"metadata": {"name": "p", "namespace": "shop"}, "spec": {"rules": [rule]}})
}

#[test]
fn rejects_malformed_policy() {
    let webhook = Webhook::start();
    for (change, expected) in [
        (json!({"htpp": {}}), "htpp"),
        (json!({"to": {"service": null, "external": "a.test", "adresses": []}}), "adresses"),
        (json!({"to": {"namspace": "bank"}}), "namspace"),
        (json!({"to": {"port": null}}), "to.port"),
        (json!({"to": {"port": 70_000}}), "to.port"),
        (json!({"to": {"protocol": "tpc"}}), "protocol"),
        (json!({"to": {"workload": "api"}}), "cannot be combined"),
        (json!({"to": {"service": "api.bank"}}), "without dots"),
        (json!({"to": {"service": null, "cidr": "169.254.0.0/16"}}), "link-local"),
        (json!({"tenant": "bank"}), "remove `tenant`"),
    ] {
        let message = webhook.rejection("nova.io", "Policy", &policy(&change)).unwrap_or_default();
        assert!(message.contains(expected), "{change}: {message}");
    }
}

#[test]
fn admits_policy_before_its_references() {
    let webhook = Webhook::start();
    for change in [
        json!({"to": {"port": "http", "namespace": "bank", "protocol": "tcp"}}),
        json!({"to": {"protocol": "udp"}}),
        json!({"from": {"namespace": "bank"}}),
        json!({"from": {"workload": null, "cidr": "10.0.0.0/8"}}),
        json!({"http": {"paths": ["/"], "literal_paths": true}}),
        json!({"http": {"paths": ["/"]}, "credential": "key", "to": {"ca": "private"}}),
        json!({"credential": "key"}),
        json!({"to": {"spiffe_id": "spiffe://example.org/db"}}),
    ] {
        assert_eq!(webhook.rejection("nova.io", "Policy", &policy(&change)), None, "{change}");
    }
}

#[test]
fn other_paths_refuse_resources() {
    let webhook = Webhook::start();
    let body = review("nova.io", "Policy", &policy(&json!({}))).to_string();
    for path in ["/mutate", "/validate", "/validate-environment"] {
        let (status, response) = webhook.request("POST", path, &body);
        assert!(status == 400 && response.contains("use /validate-resource"), "{path}: {status} {response}");
    }
}

#[test]
fn admits_edit_of_large_policy() {
    let mut large = policy(&json!({}));
    large["status"] = json!({"held": vec![0; 60_000]});
    let mut update = review("nova.io", "Policy", &large);
    update["request"]["oldObject"] = large;

    let (_, response) = Webhook::start().request("POST", "/validate-resource", &update.to_string());
    assert!(response.contains(r#""allowed":true"#), "{response}");
}
