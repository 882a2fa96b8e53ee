//! The decision cache returns a verdict only if the engine would reach the same one.

use nova_testkit::{HTTPS_PORT, Node, POD_X, RULES, decision_input, yaml_patch};
use serde_json::json;

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n")
}

#[test]
fn caches_decisions_per_bundle_and_input() {
    let node = Node::start();
    let mut client = node.connect_https();
    for _ in 0..2 {
        assert_eq!(client.round_trip(get("/v1/orders/42")).status, 200);
        for other in ["/v1/order/42", "/V1/orders/42", "/v1/orders42"] {
            assert_ne!(client.round_trip(get(other)).status, 200, "{other}");
        }
        assert_eq!(client.round_trip("DELETE /v1/orders/42 HTTP/1.1\r\nHost: a\r\n\r\n").status, 403);
    }

    // The connection is still allowed and stays open, but its requests are evaluated again.
    let narrowed = json!({"http": {"paths": ["/v1/orders/7"]}});
    node.publish(&yaml_patch::edit(RULES, json!({"rules": {"x-to-a": narrowed, "partner-to-a": narrowed}})));
    assert_eq!(client.round_trip(get("/v1/orders/42")).status, 403);
    assert_eq!(client.round_trip(get("/v1/orders/7")).status, 200);
    node.publish(RULES);
    assert_eq!(client.round_trip(get("/v1/orders/42")).status, 200);

    // Cache hits also get their own audit record, including the input needed for replay.
    let records = node.expect_records(4, &[("kind", "request"), ("method", "GET"), ("path", "/v1/orders/42")]);
    let verdicts: Vec<_> = records.iter().map(|record| record["verdict"].as_str().unwrap()).collect();
    assert_eq!(verdicts, ["allow", "allow", "deny", "allow"]);
    for record in &records {
        assert!(decision_input(record)["path"] == "/v1/orders/42" && record["revision"].is_string(), "{record}");
    }
}

#[test]
fn records_each_id_under_shared_decision() {
    let node = Node::start();
    let mut link = node.connect_proxy(POD_X);

    for path in ["/v1/orders/1", "/v1/orders/2", "/v1/orders/3"] {
        assert_eq!(link.round_trip(get(&format!("http://service-a.t.nova:{HTTPS_PORT}{path}"))).status, 200);

        for direction in ["egress", "ingress"] {
            let record = node.expect_record(&[("kind", "request"), ("direction", direction), ("path", path)]);
            assert_eq!(decision_input(&record)["path"], path);
        }
    }
}

#[test]
fn site_module_sees_each_id() {
    let node = Node::start();
    let module = "package nova.site\ndeny contains \"no\" if endswith(input.path, \"/2\")";
    node.publish_modified(RULES, |data| data.set_site_modules([("s.rego".to_owned(), module.to_owned())].into()));

    let mut client = node.connect_https();
    assert_eq!(client.round_trip(get("/v1/orders/1")).status, 200);
    assert_eq!(client.round_trip(get("/v1/orders/2")).status, 403);
}
