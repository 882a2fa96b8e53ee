//! The decision cache returns a verdict only if the engine would reach the same one.

use nova_testkit::{HTTPS_PORT, Node, POD_A, RULES, has_fields, read_request, yaml_patch};
use serde_json::json;

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n")
}

#[test]
fn caches_decisions_per_bundle_and_input() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let x = node.svid("x");
    let mut client = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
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
    let is_get_of = |path: &'static str| {
        move |record: &serde_json::Value| has_fields(record, &[("kind", "request"), ("method", "GET"), ("path", path)])
    };
    let records = node.wait_for_records(4, is_get_of("/v1/orders/42"));
    let verdicts: Vec<_> = records.iter().map(|record| record["verdict"].as_str().unwrap()).collect();
    assert_eq!(verdicts, ["allow", "allow", "deny", "allow"]);
    assert!(records.iter().all(
        |record| nova_testkit::decision_input(record)["path"] == "/v1/orders/42" && record["revision"].is_string()
    ));
}
