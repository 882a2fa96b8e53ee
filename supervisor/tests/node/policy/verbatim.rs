//! Rules that restrict no path or method, under which a request stays as the client sent it.

use nova_testkit::{HttpResponse, Node, NodeOptions, POD_A, POD_X, RULES};
use serde_json::{Value, json};

use crate::credentials::support::{get, plan, upstream};

/// Segments that some server interprets in its own way, or that a client leaves unencoded.
const SEGMENTS: [&str; 18] = [
    "a", "", ".", "..", "..;x", "%2e%2E", "%2F", "a%2fb", "%252F", "%5C", "\\", "%00", "%zz", "%7E", "%c0%ae", "|",
    "<\"`>", "é",
];
const INVALID_OVERRIDE: &str = "X-HTTP-Method-Override: PURGE\r\n";

/// Returns a target below `/v1/orders/` for each pair of [`SEGMENTS`], and some with unusual queries.
fn targets() -> Vec<String> {
    let queries = ["", "q=é<\">", &"x".repeat(40_000)];
    let mut targets = queries.map(|query| format!("/v1/orders/1?{query}")).to_vec();
    for first in SEGMENTS {
        targets.extend(SEGMENTS.map(|second| format!("/v1/orders/{first}/{second}")));
    }

    targets
}

/// Returns the options for a node on which `x` may call `service-a` and `plain.test` with `http` as the rules' block.
fn options(http: &Value) -> NodeOptions {
    let mut options = NodeOptions::default();
    if http.is_null() {
        options = options.edit_rule("x-to-plain", json!({"tls": null}));
    }

    for rule in ["x-to-a", "x-to-plain"] {
        options = options.edit_rule(rule, json!({"http": null}));
        if !http.is_null() {
            options = options.edit_rule(rule, json!({"http": http}));
        }
    }

    options
}

/// The path of a request from its client to a server, which responds with the request line.
#[derive(Debug, Clone, Copy)]
enum Route {
    Inbound,
    Outbound,
    BetweenWorkloads,
}

const ROUTES: [Route; 3] = [Route::Inbound, Route::Outbound, Route::BetweenWorkloads];

fn send(node: &Node, route: Route, method: &str, target: &str, fields: &str) -> HttpResponse {
    let request = |origin| format!("{method} {origin}{target} HTTP/1.1\r\nHost: a\r\n{fields}\r\n");
    match route {
        Route::Inbound => node.connect_https().round_trip(request("")),
        Route::Outbound => node.connect_proxy(POD_X).round_trip(request("http://plain.test:8080")),
        Route::BetweenWorkloads => node.connect_proxy(POD_X).round_trip(request("http://service-a.t.nova:8443")),
    }
}

/// Returns the target that the server received, or `None` if the request was rejected.
fn received(response: &HttpResponse) -> Option<String> {
    (response.status == 200).then(|| response.text().split(' ').nth(1).unwrap().to_owned())
}

#[test]
fn forwards_any_target_unchanged() {
    for http in [json!(null), json!({"methods": ["GET"]}), json!({"paths": ["/**"]})] {
        let node = Node::start_with(options(&http));
        let _upstream = node.plain_upstream();

        for target in targets() {
            for route in ROUTES {
                let response = send(&node, route, "GET", &target, "");
                assert_eq!(received(&response).as_ref(), Some(&target), "{http} {route:?}: {response:?}");
            }
        }
    }
}

#[test]
fn forwards_http2_target_unchanged() {
    let node = Node::start_with(options(&json!(null)));
    let mut h2 = node.connect_h2(&node.svid("x"), nova_testkit::HTTPS_PORT);

    for (stream, target) in [(1, "/api/queues/%2f/jobs"), (3, "/a/./b/../%7E|"), (5, "/é?_method=foo")] {
        assert_eq!(h2.round_trip(stream, "GET", target).text(), format!("GET {target} HTTP/1.1"));
    }
}

#[test]
fn rejects_invalid_target() {
    let node = Node::start_with(options(&json!(null)));
    let upstream = node.plain_upstream();

    // The last has the character that stands for `"` between the validators.
    for target in ["/a#b", "/a b", "/a\tb", "/a\x7f", "/a\u{85}b", "/a\u{2028}b", "/a\u{a0}b", "/a\u{fdd0}"] {
        for route in ROUTES {
            assert_eq!(send(&node, route, "GET", target, "").status, 400, "{route:?} {target:?}");
        }
    }

    assert_eq!(send(&node, Route::Inbound, "GET", "*", "").status, 400);
    assert_eq!((upstream.accepted(), node.guest(POD_A).app.requests().len()), (0, 0));
}

#[test]
fn narrower_rule_gains_nothing() {
    let narrow = || options(&json!({"methods": ["DELETE"], "paths": ["/v1/orders/**"]}));
    let wide = "
  - {id: a-reads, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET]}}
  - id: plain-reads
    tenant: t
    from: {workload: x}
    to: {external: plain.test, port: 8080, addresses: [NET.80/32]}
    http: {methods: [GET]}
    tls: none
";
    let nodes = [narrow(), narrow().with_rules(wide)].map(Node::start_with);
    let _upstreams = nodes.each_ref().map(Node::plain_upstream);

    for target in targets() {
        for route in [Route::Inbound, Route::Outbound] {
            // This leaves a decision for the same path in the cache.
            assert_eq!(send(&nodes[1], route, "GET", &target, "").status, 200);

            let [alone, beside] = nodes.each_ref().map(|node| received(&send(node, route, "DELETE", &target, "")));
            assert_eq!(alone, beside, "{route:?} {target}");
        }
    }
}

#[test]
fn ignores_override_without_methods() {
    for (http, status) in [(json!(null), 200), (json!({"paths": ["/v1/**"]}), 200), (json!({"methods": ["GET"]}), 400)]
    {
        let node = Node::start_with(options(&http));
        let _upstream = node.plain_upstream();

        for route in ROUTES {
            assert_eq!(send(&node, route, "GET", "/v1/a", INVALID_OVERRIDE).status, status, "{http} {route:?}");
            assert_eq!(send(&node, route, "GET", "/v1/a?_method=foo", "").status, status, "{http} {route:?}");
        }
    }
}

/// Asserts that `call` rejects what has no canonical form, and forwards the canonical form of the rest.
#[track_caller]
fn assert_strict(context: &str, call: impl Fn(&str, &str) -> HttpResponse) {
    assert_eq!(received(&call("/v1/./%7e", "")).as_deref(), Some("/v1/~"), "{context}");

    for (target, fields) in [("/v1/a/../b", ""), ("/v1/%zz", ""), ("/v1/a%2Fb", ""), ("/v1/a", INVALID_OVERRIDE)] {
        assert_eq!(call(target, fields).status, 400, "{context}: {target} {fields}");
    }
}

#[test]
fn filter_keeps_checks() {
    for filter in
        [json!({"get_body": "deny"}), json!({"app_credentials": "deny"}), json!({"app_credentials": "remove"})]
    {
        let node = Node::start_with(options(&json!({"paths": ["/**"]})).edit_rule("x-to-plain", filter.clone()));
        let _upstream = node.plain_upstream();
        assert_strict(&filter.to_string(), |target, fields| send(&node, Route::Outbound, "GET", target, fields));
    }
}

#[test]
fn credential_keeps_checks() {
    let node = Node::start_with(plan().edit_rule("to-bearer", json!({"http": {"methods": null, "paths": ["/**"]}})));
    let upstream = upstream(&node, "bearer");

    for (target, fields) in [("/v1/a/../b", ""), ("/v1/a%2Fb", ""), ("/v1/a", INVALID_OVERRIDE)] {
        assert_eq!(node.send_egress(get("bearer.test", target, fields)).status, 400, "{target} {fields}");
    }

    assert_eq!(node.send_egress(get("bearer.test", "/v1/./%7e", "")).status, 200);
    assert!(matches!(&upstream.received()[..], [request] if request.starts_with("GET /v1/~ ")));
}

#[test]
fn tool_rule_keeps_checks() {
    let tools = json!({"mcp": {"tools": ["read"]}});
    let options = options(&json!({"paths": ["/**"]})).edit_rule("x-to-plain", tools.clone()).edit_rule("x-to-a", tools);
    let node = Node::start_with(options);
    let _upstream = node.plain_upstream();

    for route in ROUTES {
        assert_strict(&format!("{route:?}"), |target, fields| send(&node, route, "GET", target, fields));
    }
}

#[test]
fn site_module_keeps_checks() {
    let node = Node::start();
    let _upstream = node.plain_upstream();
    let rules = options(&json!({"paths": ["/**"]})).rules;
    node.publish(&rules);
    assert!(ROUTES.iter().all(|route| send(&node, *route, "GET", "/v1/a/../admin", "").status == 200));

    let module = "package nova.site\ndeny contains \"no\" if input.path == \"/v1/admin\"\n";
    node.publish_modified(&rules, |data| data.set_site_modules([("s.rego".to_owned(), module.to_owned())].into()));
    for route in ROUTES {
        assert_strict(&format!("{route:?}"), |target, fields| send(&node, route, "GET", target, fields));
    }
}

#[test]
fn replay_reproduces_decision() {
    let node = Node::start_with(options(&json!(null)));
    let calls = [("/a/../b", ""), ("/%zz", ""), ("/a", INVALID_OVERRIDE)];
    for (target, fields) in calls {
        assert_eq!(send(&node, Route::Inbound, "GET", target, fields).status, 200);
    }

    let records = calls.map(|(target, _)| node.expect_record(&[("path", target), ("verdict", "allow")]));
    let replay = |record: &Value| {
        let output = node.cli(&["replay", record["decision_id"].as_str().unwrap()]);
        String::from_utf8(output.stdout).unwrap()
    };

    for record in &records {
        assert!(replay(record).contains("now: allow"), "{}", replay(record));
    }

    node.publish(RULES);
    for (record, reason) in records.iter().zip(["bad_path", "bad_path", "malformed"]) {
        assert!(replay(record).contains(&format!("now: deny ({reason})")), "{}", replay(record));
    }
}

#[test]
fn logs_both_ends_of_long_path() {
    let node = Node::start_with(options(&json!(null)));
    let target = format!("/public/{}/../../admin", "a".repeat(9000));
    assert_eq!(send(&node, Route::Inbound, "GET", &target, "").status, 200);

    let record = node.expect_record(&[("kind", "request"), ("verdict", "allow")]);
    let (start, end) = record["path"].as_str().unwrap().split_once(" ... ").unwrap();
    assert!(start.starts_with("/public/a") && end.ends_with("a/../../admin"), "{record}");
}

#[test]
fn hint_names_rule_for_all_paths() {
    let node = Node::start_with(options(&json!({"methods": ["GET"]})));
    for target in ["/api/queues/%2F/jobs", "/50%"] {
        let output = node.cli(&["explain", &format!("x -> service-a:8443 PUT {target}")]);
        let text = String::from_utf8(output.stdout).unwrap().replace('\n', " ");
        assert!(text.contains("PUT needs a rule"), "{text}");
    }
}
