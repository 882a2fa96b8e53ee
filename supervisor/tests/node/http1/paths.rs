//! The path and method that policy evaluates are the ones that are forwarded (items 60 to 62 of the request smuggling
//! checklist).

use nova_testkit::{NodeOptions, POD_A, decision_input, read_request};
use serde_json::{Value, json};

use super::support::{ExpectedRequest, Fixture, HOST, ORDER_REQUEST, get, get_order};

/// Paths that servers interpret differently. Some resolve to `/v1/admin`, and others are invalid.
const AMBIGUOUS_PATHS: &[&str] = &[
    "/v1/orders/../admin",
    "/v1/orders/..",
    "/v1/orders/.;a",
    "/../x",
    "/v1/orders/%2e%2e/admin",
    "/v1/orders/%2E./admin",
    "/v1/orders/.%2e/admin",
    "/v1/orders/..;a=b/admin",
    "/v1/orders/..;/admin",
    "/v1/orders/..%3b/admin",
    "/v1/orders/%2e%2e%3Ba=b/admin",
    "/v1/orders/..%20/admin",
    "/v1/orders%2f",
    "/v1/orders%2F/42",
    "/v1/orders/%2f42",
    "/v1/orders%2f..;a%2fadmin",
    "/%2Fv1/orders/42",
    "/v1/orders/..%2Fadmin",
    "/v1/orders/%5cadmin",
    "/v1/orders/..%5Cadmin",
    "/v1/orders/..\\admin",
    "/v1\\orders\\42",
    "/v1/orders//../42",
    "/v1/orders/%252e%252e/admin",
    "/v1/orders/%252fadmin",
    "/v1/orders/%25%32%65%25%32%65/admin",
    "/v1/orders/%252%65%252%65/admin",
    "/v1/orders/%25%32f..%25%32fadmin",
    "/v1/orders/%c0%ae%c0%ae/admin",
    "/v1/orders/%c0%af..%c0%afadmin",
    "/v1/orders/%e0%80%ae%e0%80%ae/admin",
    "/v1/orders/%f0%80%80%ae/admin",
    "/v1/orders/a%00b",
    "/v1/orders/a%0d%0aX:%20y",
    "/v1/orders/a%7f",
    "/v1/orders/%zz",
    "/v1/orders/%",
    "/v1/orders/%4",
    "/v1/orders/%u002e",
    "/v1/orders/<42>",
];

#[test]
fn rejects_ambiguous_path_under_narrow_rule() {
    let fixture = Fixture::start();
    let cases: Vec<_> = AMBIGUOUS_PATHS.iter().map(|path| get(path, "")).collect();
    fixture.assert_denies(400, &cases);
    fixture.node.expect_records(cases.len(), &[("kind", "request"), ("verdict", "deny"), ("reason", "bad_path")]);
}

/// Starts a fixture with `change` applied to the rules for requests to service-a.
fn start_with_rule_change(change: Value) -> Fixture {
    Fixture::with(NodeOptions::default().edit_rule("x-to-a", change.clone()).edit_rule("partner-to-a", change))
}

#[test]
fn rejects_encoded_slash_even_in_audit_mode() {
    for (change, mode) in [(json!({}), "enforced"), (json!({"audit": true}), "in audit mode")] {
        let fixture = start_with_rule_change(change);
        let paths = ["/v1/orders/g%2fp", "/v1/orders%2f42", "/v1%2Forders/42"];
        fixture.assert_denies(400, &paths.map(|path| get(path, "")));
        let denial = [("kind", "request"), ("verdict", "deny"), ("reason", "escaped_slash")];
        let records = fixture.node.expect_records(paths.len(), &denial);

        // Policy was evaluated for this peer, on the normalized path.
        let encoded =
            |record: &Value| decision_input(record)["path"].as_str().is_some_and(|encoded| encoded.contains("%2F"));
        assert!(
            records.iter().all(|record| encoded(record) && decision_input(record)["peer"] == record["peer"]),
            "{mode}: {records:#?}"
        );

        let response = fixture.connect().round_trip(get(paths[0], ""));
        assert!(response.text().contains("encoded_slash"), "{response:?}");
    }
}

/// Asserts that the target `sent` reaches the app as `forwarded`, and that policy evaluated the same path.
#[track_caller]
fn assert_evaluates_as_forwarded(fixture: &Fixture, sent: &str, forwarded: &str) {
    let path = forwarded.split('?').next().unwrap_or_default();
    let fields = [("kind", "request"), ("path", path)];

    // Several targets have the same path.
    let earlier = fixture.node.audit_matching(|record| nova_testkit::has_fields(record, &fields)).len();
    fixture.assert_forwards(get(sent, ""), ExpectedRequest::line(&format!("GET {forwarded}")));

    let record = fixture.node.expect_records(earlier + 1, &fields).remove(earlier);
    assert_eq!(decision_input(&record)["path"], path, "{record}");
}

#[test]
fn forwards_encoded_slash_when_allowed() {
    let fixture = start_with_rule_change(json!({"http": {"encoded_slash": true}}));
    for (sent, forwarded) in [
        ("/v1/orders/g%2fs%2Fp?x=%2f", "/v1/orders/g%2Fs%2Fp?x=%2f"),
        ("/v1/orders/g%2Fp/", "/v1/orders/g%2Fp/"),
        ("/v1/orders/42", "/v1/orders/42"),
    ] {
        assert_evaluates_as_forwarded(&fixture, sent, forwarded);
    }

    // `%2F` is not a separator, so these paths are outside the prefix. Ambiguous paths are still rejected.
    fixture.assert_denies(403, &[get("/v1/orders%2F42", ""), get("/v1%2Forders/42", "")]);
    fixture.assert_denies(400, &AMBIGUOUS_PATHS.iter().map(|path| get(path, "")).collect::<Vec<_>>());
}

#[test]
fn names_rule_option_for_rejected_path() {
    let percent = ("escaped_percent", "encoded_percent", ["/v1/orders/ts=00%253A00/p", "/v1/orders/%25%34%31"]);
    let empty = ("empty_segment", "empty_segments", ["/v1//orders/42", "//v1/orders/42"]);
    for change in [json!({}), json!({"audit": true}), json!({"http": {"encoded_slash": true}})] {
        let fixture = start_with_rule_change(change);
        for (reason, option, paths) in [percent, empty] {
            fixture.assert_denies(400, &paths.map(|path| get(path, "")));
            let denial = [("kind", "request"), ("verdict", "deny"), ("reason", reason)];
            fixture.node.expect_records(paths.len(), &denial);
            let response = fixture.connect().round_trip(get(paths[0], ""));
            assert!(response.text().contains(option), "{response:?}");
        }
    }
}

#[test]
fn matches_every_path_interpretation() {
    let fixture = start_with_rule_change(json!({"http": {"encoded_percent": true, "empty_segments": true}}));
    for path in ["/v1/orders/ts=00%253A00/p", "/v1/orders/a//b///c//", "/v1/orders//%2520x?a=//%2520"] {
        fixture.assert_forwards(get(path, ""), ExpectedRequest::line(&format!("GET {path}")));
    }

    // These paths match the prefix only after merging slashes, but every interpretation must match.
    fixture.assert_denies(403, &["/v1//orders/42", "//v1/orders/42", "/v1//orders//42"].map(|path| get(path, "")));
    fixture.assert_denies(400, &AMBIGUOUS_PATHS.iter().map(|path| get(path, "")).collect::<Vec<_>>());
    fixture.assert_denies(400, &[get("/v1/orders/g%2Fp", "")]);
}

#[test]
fn rejects_fragment() {
    let fixture = Fixture::start();
    let targets =
        ["/v1/orders/42#", "/v1/orders#/../admin", "/v1/orders/42?a#b", "http://service-a.t.nova/v1/orders/42#x"];
    fixture.assert_malformed(&targets.map(|target| get(target, "")));
}

#[test]
fn evaluates_path_as_forwarded() {
    let fixture = Fixture::start();
    for (sent, forwarded) in [
        ("/v1/%6frders/42", "/v1/orders/42"),
        ("/v1/orders/caf%c3%a9", "/v1/orders/caf%C3%A9"),
        ("/v1/orders/a;v=1", "/v1/orders/a;v=1"),
        ("/v1/orders/42?a=/../b&c=%2e%2f", "/v1/orders/42?a=/../b&c=%2e%2f"),
        ("/v1/orders/?", "/v1/orders/?"),
        ("/v1/orders/", "/v1/orders/"),
        ("/v1/orders/...", "/v1/orders/..."),
        ("/v1/orders/a%25", "/v1/orders/a%25"),
        ("/v1/orders/~a", "/v1/orders/~a"),
    ] {
        assert_evaluates_as_forwarded(&fixture, sent, forwarded);
    }
}

#[test]
fn denies_method_override_header() {
    let fixture = Fixture::start();
    let names = [
        "X-HTTP-Method-Override",
        "x-http-method-override",
        "X_HTTP_Method_Override",
        "X-HTTP_Method-Override",
        "X-HTTP-Method",
        "X-Method-Override",
        "X.HTTP.Method.Override",
    ];
    fixture.assert_denies(403, &names.map(|name| get_order(&format!("{name}: DELETE\r\n"))));
}

#[test]
fn denies_method_override_parameter() {
    let fixture = Fixture::start();
    let queries = [
        "_method=DELETE",
        "a=b&_method=DELETE",
        "a=b;_method=DELETE",
        "_METHOD=delete",
        "%5fmethod=DELETE",
        "_%6dethod=DELETE",
        "_HttpMethod=PATCH",
        "x-http-method-override=PATCH",
        "$httpMethod=DELETE",
    ];

    fixture.assert_denies(403, &queries.map(|query| get(&format!("/v1/orders/42?{query}"), "")));
    fixture.assert_denies(400, &[get("/v1/orders/42?_method%3dx=1&_method", "")]);
    let target = "/v1/orders/42?method=DELETE&my_method=x&a=_method";
    fixture.assert_forwards(get(target, ""), ExpectedRequest::line(&format!("GET {target}")));
}

#[test]
fn always_rejects_trace_and_track() {
    let fixture = Fixture::with(NodeOptions::default().edit_rule("x-to-a", json!({"http": {"methods": null}})));
    let request =
        |method: &str| format!("{method} /v1/orders/42 HTTP/1.1\r\n{HOST}Authorization: Bearer SECRET\r\n\r\n");
    for method in ["TRACE", "TRACK", "trace", "Track", "connect", "Connect"] {
        let response = fixture.connect().round_trip(request(method));
        assert_eq!(response.status, 400, "{method}: {response:?}");
        assert!(!format!("{}{}", response.head, response.text()).contains("SECRET"), "{response:?}");

        // Advice about the guest's proxy would not help a client of a service.
        assert!(
            response.text().contains("use a method other than CONNECT or TRACE") && !response.text().contains("proxy"),
            "{response:?}"
        );
    }

    fixture.assert_app_received(&[]);

    // Confirm that the rule does allow any other method.
    let expected = ExpectedRequest::line("PURGE /v1/orders/42").header("authorization: Bearer SECRET");
    fixture.assert_forwards(request("PURGE"), expected);
}

#[test]
fn relays_redirect_without_following() {
    let fixture = Fixture::start();
    fixture.node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send("HTTP/1.1 302 Found\r\nLocation: /v1/admin\r\nContent-Length: 0\r\n\r\n");
        }
    });

    let mut tls = fixture.connect();
    let response = tls.round_trip(ORDER_REQUEST);
    assert_eq!((response.status, response.header("location").as_deref()), (302, Some("/v1/admin")));
    assert_eq!(tls.round_trip(get("/v1/admin", "")).status, 403);
    fixture.assert_app_received(&[ExpectedRequest::order()]);
}
