//! The rule options `app_credentials` and `get_body`, and what the audit record says about a request's head.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nova_testkit::http::h2::H2Conn;
use nova_testkit::{Node, NodeOptions, POD_B, POD_X, assert_fields, header};
use serde_json::json;

use super::support::{BEARER, CREDENTIALS, address, get, plan, post, rules, upstream};

const PLACEHOLDER: &str = "nova_credential_filled";

/// Starts a node on which every credential's host denies other credentials, and `echo.test` is like a preset.
fn start(extra_rules: &str) -> Node {
    let rules = rules(extra_rules).replace("header: authorization,", "header: [authorization, x-account],");
    let mut options = NodeOptions { rules, ..plan() };
    for (name, ..) in CREDENTIALS {
        options = options.edit_rule(&format!("to-{name}"), json!({"app_credentials": "deny"}));
    }

    Node::start_with(options.edit_rule("to-echo", json!({"app_credentials": "remove", "get_body": "deny"})))
}

fn basic(user: &str, password: &str) -> String {
    format!("Authorization: Basic {}", STANDARD.encode(format!("{user}:{password}")))
}

fn assert_denied(node: &Node, request: &str) {
    let response = node.send_egress(request);
    assert_eq!(response.status, 403, "{request}");
    assert!(response.text().contains("app_credentials=allow"), "{response:?}");

    let record = node.egress_record(&response);
    assert_fields(&record, &[("verdict", "deny"), ("reason", "app_credential")]);
    assert!(!record.to_string().contains("evil") && record["credential_injected"] != true, "{record}");
}

#[test]
fn denies_app_credentials() {
    let node = start("");
    let upstream = upstream(&node, "filled");

    for fields in [
        "Authorization: Bearer evil",
        "X_Api.Key: evil",
        "X-Vendor-Token: evil",
        "X-Account: evil",
        "Sec-WebSocket-Protocol: realtime, openai-insecure-api-key.evil",
        &format!("X-Account: {PLACEHOLDER}\r\nX-Account: evil"),
        &format!("X-Account: evil {PLACEHOLDER}"),
        &format!("Authorization: Bearer {PLACEHOLDER}\r\nX-Api-Key: evil"),
        &format!("Authorization: Bearer evil, Bearer {PLACEHOLDER}"),
        &format!("Authorization: Bearer {PLACEHOLDER} evil"),
        &basic("evil", ""),
        &basic(PLACEHOLDER, "evil"),
        &basic("sk_live_evil0123456789abcdef", PLACEHOLDER),
    ] {
        assert_denied(&node, &get("filled.test", "/v1/x", &format!("{fields}\r\n")));
    }

    for name in ["key", "%6Bey", "API-KEY", "a=b;access_token", "key%5B0%5D", "key%00x", "$key", "X-Amz-Credential"] {
        assert_denied(&node, &get("filled.test", &format!("/v1/x?key={PLACEHOLDER}&{name}=evil"), ""));
    }

    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn tells_credentials_from_cursors() {
    let node = start("");
    let _upstream = upstream(&node, "filled");
    let request = |name| get("filled.test", &format!("/v1/x?{name}=evil"), "");

    for name in ["user[api_key]", "a%5B0%5D%5Bpassword%5D%5B1%5D", "user[token]", "refresh_token", "idToken"] {
        assert_denied(&node, &request(name));
    }
    for name in ["page[token]", "filter[key]", "next_token", "$skiptoken", "pagination_token", "continuation-token"] {
        assert_eq!(node.send_egress(request(name)).status, 200, "{name}");
    }
}

#[test]
fn ignores_credentials_of_other_workloads() {
    let to = "to: {external: filled.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}";
    let options = "http: {methods: [GET]}, app_credentials: deny";
    let node = start(&format!("- {{id: other, tenant: t, from: {{workload: b}}, {to}, {options}}}\n"));
    let _upstream = upstream(&node, "filled");

    for (field, status) in [("X-Account: 1\r\n", 200), ("X-Api-Key: 1\r\n", 403)] {
        let request = get("filled.test", "/v1/x", field);
        assert_eq!(node.connect_proxy(POD_B).round_trip(&request).status, status, "{field}");
    }
}

#[test]
fn accepts_stock_clients() {
    let node = start("");
    let upstream = upstream(&node, "filled");

    for fields in [
        &format!("Authorization: Bearer {PLACEHOLDER}\r\nX-Api-Key:\r\nCookie: session=evil"),
        &format!("Authorization: DeepL-Auth-Key {PLACEHOLDER}"),
        &format!("Authorization: Token token=\"{PLACEHOLDER}\""),
        &basic(PLACEHOLDER, ""),
        &basic("x-access-token", PLACEHOLDER),
        &basic("christopher-alexander-smith", PLACEHOLDER),
        &basic("Christopher.Alexander_1984", PLACEHOLDER),
        &basic(&format!("AC{}", "0a".repeat(16)), PLACEHOLDER),
        &basic("first.last@company.example.com", PLACEHOLDER),
        "Idempotency-Key: 1\r\nX-CSRF-Token: 2\r\nSec-WebSocket-Key: 3\r\nSec-WebSocket-Protocol: graphql-ws",
    ] {
        let response = node.send_egress(get("filled.test", "/v1/x?pageToken=1&sort_key=a", &format!("{fields}\r\n")));
        assert_eq!(response.status, 200, "{fields}");
    }

    assert!(!upstream.received().concat().contains("evil"));
}

#[test]
fn denial_points_to_user_name() {
    let node = start("");
    for user in [&"ab".repeat(20), "glpat-aBcdEfg-hiJkl_mnOpqr", "abcdefab-abcd-4abc-abcd-abcdefabcdef"] {
        let response = node.send_egress(get("filled.test", "/v1/x", &(basic(user, PLACEHOLDER) + "\r\n")));
        assert!(response.text().contains("user name"), "{response:?}");

        let record = node.egress_record(&response);
        assert_fields(&record, &[("reason", "app_credential"), ("detail", "basic_user")]);
        assert!(!record.to_string().contains(user), "{record}");
    }
}

#[test]
fn accepts_values_that_injection_overwrites() {
    let node = start("");
    for (name, query, fields) in [
        ("bearer", "", "Authorization: Bearer dummy\r\n"),
        ("header", "", "X-Api-Key: dummy\r\n"),
        ("query", "?key=dummy", ""),
        ("aws", "?X-Amz-Algorithm=a&X-Amz-Credential=dummy", "X-Amz-Security-Token: dummy\r\n"),
    ] {
        let upstream = upstream(&node, name);
        let host = format!("{name}.test");
        assert_eq!(node.send_egress(get(&host, &format!("/v1/x{query}"), fields)).status, 200, "{name}");
        assert!(!upstream.received()[0].contains("dummy"), "{name}");

        assert_denied(&node, &get(&host, "/v1/x?a=b;key=evil", ""));
    }
}

#[test]
fn failed_filter_leaves_request_to_others() {
    let to = "to: {external: bearer.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}";
    let node = start(&format!("- {{id: open, tenant: t, from: {{workload: x}}, {to}, http: {{paths: [/v1/open]}}}}\n"));
    let upstream = upstream(&node, "bearer");

    assert_eq!(node.send_egress(get("bearer.test", "/v1/open", "")).status, 200);
    assert_eq!(node.send_egress(get("bearer.test", "/v1/open", "X-Api-Key: evil\r\n")).status, 200);
    assert_denied(&node, &get("bearer.test", "/v1/x", "X-Api-Key: evil\r\n"));

    let received = upstream.received();
    assert!(received[0].contains(BEARER), "{received:?}");
    assert!(received[1].contains("evil") && !received[1].contains(BEARER), "{received:?}");
    assert_eq!(upstream.accepted(), 2);

    for (field, verdict) in [(("rule", "open"), "allow"), (("reason", "app_credential"), "deny")] {
        let record = node.expect_record(&[field]);
        let replayed = node.admin(&json!({"op": "replay", "decision_id": record["decision_id"]})).unwrap();
        assert_eq!(replayed["input"]["carries"], json!(["app_credential"]));
        assert_eq!(replayed["now"]["verdict"], verdict);
    }
}

#[test]
fn checks_only_own_declared_header() {
    let keys = "to: {external: filled.test, port: 9444, addresses: [NET.0/24]}, http: {}, tls: none";
    let node = start(&format!("- {{id: plain, tenant: t, from: {{workload: x}}, {keys}, app_credentials: deny}}\n"));
    let _server = nova_testkit::Upstream::http(&address(&node, "filled").replace(":9443", ":9444"));

    let with_header = |header| get("filled.test", "/v1/x", &format!("{header}: evil\r\n"));
    assert_denied(&node, &with_header("X-Account"));
    assert_denied(&node, &with_header("X-Api-Key").replace("9443", "9444"));
    assert_eq!(node.send_egress(with_header("X-Account").replace("9443", "9444")).status, 200);
}

#[test]
fn filter_holds_if_policy_ignores_it() {
    let node = start("");
    let rules = plan().edit_rule("to-bearer", json!({"app_credentials": "deny"})).rules;
    node.publish_modified(&rules, |data| {
        for rule in data.egress.values_mut().flat_map(|table| table.exact.values_mut()).flatten() {
            rule.refuses.clear();
        }
    });

    assert_denied(&node, &get("bearer.test", "/v1/x", "X-Api-Key: evil\r\n"));
}

#[test]
fn removes_app_credentials() {
    let node = start("");
    let upstream = upstream(&node, "echo");

    let fields = "Authorization: Bearer evil\r\nCookie: a=evil\r\nPrivate_Token: evil\r\nAccept: a/b\r\n";
    let response = node.send_egress(get("echo.test", "/x?sig=1&access_token=evil&X-Amz-Credential=2", fields));
    assert_eq!(response.status, 200);
    let record = node.expect_record(&[("verdict", "allow"), ("detail", "app_credentials_removed")]);
    assert_eq!(record["status"], 200);

    node.send_egress(get("echo.test", "/x", "Cookie: a=b\r\n"));
    node.expect_record(&[("verdict", "allow"), ("detail", "cookies_removed")]);

    let forwarded = upstream.received().remove(0);
    assert!(forwarded.starts_with("GET /x?sig=1&X-Amz-Credential=2 ") && !forwarded.contains("evil"), "{forwarded}");
    assert_eq!(header(&forwarded, "accept").unwrap(), "a/b");
}

#[test]
fn denies_get_body_only_if_asked() {
    let node = start("");
    let _upstreams = ["echo", "filled"].map(|name| upstream(&node, name));
    let sized = |host| post(host, "", "data").replace("POST", "GET");

    let chunked = get("echo.test", "/x", "Transfer-Encoding: chunked\r\n") + "1\r\na\r\n0\r\n\r\n";
    for request in [sized("echo.test"), chunked] {
        let response = node.send_egress(request);
        assert_fields(&node.egress_record(&response), &[("verdict", "deny"), ("reason", "get_body")]);
    }

    for request in
        [sized("filled.test"), post("echo.test", "", "data"), get("echo.test", "/x", "Content-Length: 0\r\n")]
    {
        assert_eq!(node.send_egress(&request).status, 200, "{request}");
    }

    let mut app = H2Conn::client(node.open_tunnel(POD_X, "echo.test:9443"));
    let head = [(":method", "GET"), (":scheme", "http"), (":authority", "echo.test:9443"), (":path", "/x")];
    for (stream, body, status) in [(1, "", 200), (3, "data", 403)] {
        app.headers(stream, &head, false);
        app.data(stream, body.as_bytes(), true);
        assert_eq!(app.read_response(stream).status(), status);
    }
}

#[test]
fn records_injection_and_head_size() {
    let node = Node::start_with(plan());
    let _upstreams = ["bearer", "filled"].map(|name| upstream(&node, name));
    let mut paths = (0..).map(|number| format!("/v1/{number}"));
    let mut record = |request: &str| {
        let path = paths.next().unwrap();
        node.send_egress(request.replace("/v1/x", &path));
        node.expect_record(&[("path", &path)])
    };

    let json = "Content-Type: application/json\r\n";
    for (request, is_injected) in [
        (get("bearer.test", "/v1/x", ""), true),
        (get("filled.test", "/v1/x", "Authorization: Bearer own\r\n"), false),
        (get("filled.test", &format!("/v1/x?other={PLACEHOLDER}"), ""), false),
        (post("filled.test", json, PLACEHOLDER), true),
        (post("filled.test", json, "{}"), false),
    ] {
        assert_eq!(record(&request)["credential_injected"], is_injected, "{request}");
    }

    let query = format!("key={PLACEHOLDER}");
    let field = format!("Authorization: {PLACEHOLDER}\r\n");
    let record = record(&get("filled.test", &format!("/v1/x?{query}"), &field));
    assert_eq!(record["credential_injected"], true);
    assert_eq!(record["query_bytes"], query.len());
    assert_eq!(record["header_bytes"], "Host: filled.test:9443\r\n".len() + field.len());
}
