//! Verifies a client's report against the expected responses, the app's request log and the audit log.

use std::collections::BTreeSet;

use nova_testkit::header;
use serde_json::{Value, json};

use super::app::{BODY_LEN, CONCURRENT_REQUESTS, ReceivedRequest, RecordingApp};
use super::fixture::{ClientTarget, MTLS_PORT};

const GET_TARGET: &str = "/v1/orders/42?color=blue&color=%20red";

/// The features that a client supports and reports.
pub(crate) struct ClientFeatures {
    pub(crate) protocol: &'static str,
    /// Whether the client supports `Expect: 100-continue`.
    pub(crate) supports_expect: bool,
    /// Whether the client reports receiving `100 Continue`.
    pub(crate) reports_continue: bool,
    pub(crate) reports_trailers: bool,
    /// Whether the client also makes one allowed and one denied request with Python's urllib.
    pub(crate) urllib: bool,
    /// Total number of connections, if deterministic.
    pub(crate) connections: Option<usize>,
}

impl Default for ClientFeatures {
    fn default() -> Self {
        Self {
            protocol: "HTTP/1.1",
            supports_expect: true,
            reports_continue: true,
            reports_trailers: true,
            urllib: false,
            connections: None,
        }
    }
}

pub(crate) fn verify_report(
    target: ClientTarget<'_>,
    app: &RecordingApp,
    features: &ClientFeatures,
    results: &[Value],
) {
    let calls: Vec<&str> = results.iter().map(|result| result["call"].as_str().unwrap()).collect();
    let mut expected = vec!["get", "echo", "expect", "head", "none", "denied", "reuse", "together"];
    expected.retain(|call| features.supports_expect || *call != "expect");
    expected.extend(features.urllib.then_some("urllib"));
    expected.push("denied_upload");
    assert_eq!(calls, expected, "{results:#?}");

    for result in results {
        verify_result(features, result);
    }

    verify_app_requests(target, app, features);
    verify_audit_log(target, app, features, results);
}

fn verify_result(features: &ClientFeatures, result: &Value) {
    let assert_fields = |fields: Value| {
        for (name, value) in fields.as_object().unwrap() {
            assert_eq!(&result[name], value, "{name} of {result}");
        }
    };
    assert!(result["error"].is_null(), "{result}");

    if !result["status"].is_null() {
        assert_fields(json!({"protocol": features.protocol}));
    }

    match result["call"].as_str().unwrap() {
        "get" => {
            assert_fields(json!({"status": 200, "body": format!("GET {GET_TARGET} HTTP/1.1"), "type": "text/plain"}))
        }
        call @ ("echo" | "expect") => {
            assert_fields(json!({"status": 200, "length": BODY_LEN, "same": true}));
            if features.reports_trailers {
                assert_fields(json!({"trailer": BODY_LEN.to_string()}));
            }
            if features.reports_continue {
                assert_fields(json!({"continued": call == "expect"}));
            }
        }
        "head" => assert_fields(json!({"status": 200, "content_length": "1234", "length": 0})),
        "none" => assert_fields(json!({"status": 204, "length": 0})),
        "denied" | "denied_upload" => {
            assert_fields(json!({"status": 403, "type": "application/problem+json", "problem_status": 403}));
        }
        "reuse" => assert_fields(json!({"statuses": vec![200; 20]})),
        "together" => assert_fields(json!({"statuses": vec![200; CONCURRENT_REQUESTS]})),
        "urllib" => assert_fields(json!({"statuses": [200, 403], "problem_status": 403})),
        other => panic!("unknown call {other}"),
    }
}

fn verify_app_requests(target: ClientTarget<'_>, app: &RecordingApp, features: &ClientFeatures) {
    let get = |path: &str| format!("GET {path} HTTP/1.1");
    let mut expected = vec![get(GET_TARGET), get("/v1/orders/none"), "HEAD /v1/orders/42 HTTP/1.1".to_owned()];
    expected.extend(vec!["POST /v1/orders/echo HTTP/1.1".to_owned(); 1 + usize::from(features.supports_expect)]);
    expected.extend((0..20).map(|index| get(&format!("/v1/orders/{index}"))));
    expected.extend(vec![get("/v1/orders/together"); CONCURRENT_REQUESTS]);
    expected.extend(features.urllib.then(|| get("/v1/orders/7")));
    expected.sort();
    let requests = app.requests();
    let mut request_lines: Vec<&str> = requests.iter().map(ReceivedRequest::request_line).collect();
    request_lines.sort_unstable();
    assert_eq!(request_lines, expected);

    for request in &requests {
        let head = &request.head;
        assert_eq!(header(head, "x-forwarded-for").as_deref(), Some("127.0.0.1"), "{head}");

        let identity = header(head, "x-forwarded-client-cert");
        let has_x_identity = identity.is_some_and(|xfcc| xfcc.contains("URI=spiffe://dev.invalid/t/t/w/x"));
        assert_eq!(has_x_identity, target.port == MTLS_PORT, "{head}");

        for name in ["upgrade", "http2-settings", "connection", "keep-alive", "expect"] {
            assert_eq!(header(head, name), None, "{name} of {head}");
        }

        let body_len = if request.request_line().starts_with("POST") { BODY_LEN } else { 0 };
        assert_eq!((request.body_len, request.intact), (body_len, true), "{head}");
    }
}

fn verify_audit_log(target: ClientTarget<'_>, app: &RecordingApp, features: &ClientFeatures, results: &[Value]) {
    let node = target.node;
    let peer = (target.port == MTLS_PORT).then_some("spiffe://dev.invalid/t/t/w/x");
    let allowed = node.expect_records(app.requests().len(), &[("kind", "request"), ("verdict", "allow")]);
    let denials = 2 + usize::from(features.urllib);
    let denied = node.expect_records(denials, &[("kind", "request"), ("verdict", "deny")]);
    node.wait_for_records(allowed.len() + denied.len(), |record| record["kind"] == "request");
    assert!(allowed.iter().all(|record| record["peer"].as_str() == peer && record["src"].is_string()), "{allowed:#?}");
    assert!(denied.iter().all(|record| record["reason"] == "l7_mismatch" && record["status"] == 403), "{denied:#?}");

    for result in results.iter().filter(|result| result["call"].as_str().is_some_and(|call| call.starts_with("denied")))
    {
        assert!(denied.iter().any(|record| record["decision_id"] == result["decision_id"]), "{result}");
    }

    let sources = |records: &[&Value]| {
        records.iter().map(|record| record["src"].as_str().unwrap().to_owned()).collect::<BTreeSet<_>>()
    };
    let all: Vec<&Value> = allowed.iter().chain(&denied).collect();

    // Sequential requests share one connection, even across a denial.
    let is_sequential = |record: &&Value| record["path"] == "/v1/orders/42" || record["path"] == "/v1/orders/19";
    let sequential: Vec<&Value> = all.iter().copied().filter(is_sequential).collect();
    assert!(sequential.iter().any(|record| record["verdict"] == "deny"), "{sequential:#?}");
    assert_eq!(sources(&sequential).len(), 1, "{sequential:#?}");

    if let Some(connections) = features.connections {
        assert_eq!(sources(&all).len(), connections, "{:#?}", sources(&all));
    }
}
