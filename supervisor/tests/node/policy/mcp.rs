//! MCP tool rules.

use nova_testkit::http::h2::{self, H2Conn};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_X, assert_fields, header};
use serde_json::{Value, json};

use crate::credentials::support::{plan, post, upstream};

const PLAIN: &str = "http://plain.test:8080/mcp";
const JSON: &str = "Content-Type: application/json\r\n";
pub(crate) const TOOL_RULES: &str = "
  - id: plain-tools
    tenant: t
    from: {workload: x}
    to: {external: plain.test, port: 8080, addresses: [NET.80/32]}
    http: {paths: [/mcp]}
    mcp: {tools: [read]}
    tls: none
  - id: a-tools
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: https}
    http: {paths: [/mcp]}
    mcp: {tools: [read]}
";

/// Adds tool rules to the default ones, and keeps those off the endpoint of `plain.test`.
fn options() -> NodeOptions {
    let mut options = NodeOptions::default();
    options.rules += TOOL_RULES;
    options.edit_rule("x-to-plain", json!({"http": {"paths": ["/other"]}}))
}

fn call(tool: &str) -> String {
    let params = json!({"name": tool, "arguments": {"a": "private"}});
    json!({"jsonrpc": "2.0", "id": "call-1", "method": "tools/call", "params": params}).to_string()
}

fn request(method: &str, url: &str, fields: &str, body: &str) -> String {
    let host = url.split('/').nth(2).unwrap();
    format!("{method} {url} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n{fields}\r\n{body}", body.len())
}

#[track_caller]
fn assert_tool_denied(status: u16, body: &[u8]) -> String {
    let reply: Value = serde_json::from_slice(body).unwrap();
    assert_eq!((status, &reply["id"]), (200, &json!("call-1")), "{reply}");

    let id = reply["error"]["data"]["decision_id"].as_str().unwrap();
    let message = reply["error"]["message"].as_str().unwrap();
    assert!(message.contains("tool \"delete\"") && message.contains(id), "{reply}");
    id.to_owned()
}

#[test]
fn decides_each_tool_call() {
    let node = Node::start_with(options());
    let upstream = node.plain_upstream();
    let mut client = node.connect_proxy(POD_X);

    // The second round is decided from the cache.
    for _ in 0..2 {
        assert_eq!(client.round_trip(request("POST", PLAIN, JSON, &call("read"))).status, 200);
        let denial = client.round_trip(request("POST", PLAIN, JSON, &call("delete")));
        let id = assert_tool_denied(denial.status, &denial.body);

        let record = node.egress_record(&denial);
        assert_fields(&record, &[("reason", "mcp_mismatch"), ("mcp_method", "tools/call"), ("mcp_tool", "delete")]);
        let replayed = node.admin(&json!({"op": "replay", "decision_id": id})).unwrap();
        assert_eq!((&replayed["input"]["mcp_tool"], &replayed["now"]["verdict"]), (&json!("delete"), &json!("deny")));
    }

    assert_eq!(upstream.received().len(), 2);
    assert!(upstream.received().iter().all(|request| request.ends_with(&call("read"))));
    let record = node.expect_records(2, &[("rule", "plain-tools"), ("mcp_tool", "read")]).remove(0);
    assert!(record["bytes_in"] == call("read").len() && !record.to_string().contains("private"), "{record}");

    for method in ["GET", "DELETE"] {
        assert_eq!(client.round_trip(request(method, PLAIN, "", "")).status, 200);
    }
}

#[test]
fn forwards_no_disguised_call() {
    let node = Node::start_with(options());
    let upstream = node.plain_upstream();
    let read = call("read");
    let delete = call("delete");

    for (request, status) in [
        (request("POST", PLAIN, "Content-Type: application/json; charset=utf-7\r\n", &read), 400),
        (request("POST", PLAIN, &format!("{JSON}Mcp-Name: read\r\n"), &delete), 400),
        (request("POST", PLAIN, JSON, &format!("[{read},{delete}]")), 400),
        (request("GET", PLAIN, JSON, &delete), 400),
        (request("PUT", PLAIN, JSON, &delete), 400),
        (request("POST", PLAIN, JSON, &delete.replace(r#""id":"call-1","#, "")), 403),
        (request("GET", PLAIN, "X-HTTP-Method-Override: POST\r\n", &delete), 403),
        (request("GET", PLAIN, "Connection: upgrade\r\nUpgrade: websocket\r\n", ""), 403),
        (request("POST", "http://plain.test:8080/MCP/", JSON, &delete), 403),
        (request("POST", "http://plain.test:8080/./%6Dcp", JSON, &delete), 200),
    ] {
        let response = node.send_egress(&request);
        assert_eq!(response.status, status, "{request}");
        assert_eq!(node.egress_record(&response)["verdict"], "deny", "{request}");
    }

    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn checks_only_forwarded_headers() {
    let node = Node::start_with(options());
    let url = "http://service-a:8443/mcp";
    let message = request("POST", url, &format!("{JSON}Connection: content-type\r\n"), &call("read"));

    let response = node.send_egress(&message);
    assert_fields(&node.egress_record(&response), &[("verdict", "deny"), ("detail", "mcp_encoding")]);
    assert_eq!(node.connect_https().round_trip(&message).status, 400);
}

#[test]
fn reads_chunked_message_after_continue() {
    let node = Node::start_with(options());
    let mut client = node.connect_https();
    client.send("POST /mcp HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n");
    client.send("Content-Type: application/json; charset=UTF-8\r\n\r\n");
    assert!(nova_testkit::read_head(&mut client).unwrap().starts_with("HTTP/1.1 100"));

    let chunks: String = call("read").chars().map(|letter| format!("1\r\n{letter}\r\n")).collect();
    assert_eq!(client.round_trip(chunks + "0\r\nMcp-Name: delete\r\n\r\n").status, 200);

    let received = node.app_requests().concat();
    assert!(received.ends_with(&call("read")), "{received}");
    assert_eq!(header(&received, "content-type").unwrap(), "application/json");
}

#[test]
fn bounds_buffered_messages() {
    let node =
        Node::start_with(options().with_limits("x", json!({"max_buffered_body_bytes": 1024, "body_timeout_ms": 500})));
    assert_eq!(node.send_egress(request("POST", PLAIN, JSON, &" ".repeat(1025))).status, 413);

    let complete = request("POST", PLAIN, JSON, &call("read"));
    assert_eq!(node.send_egress(complete.trim_end_matches('}')).status, 408);
}

#[test]
fn both_ends_decide_over_http2() {
    let node = Node::start_with(options());
    let mut fields = h2::request_headers("POST", "/mcp");
    fields.extend([("content-type", "application/json"), ("expect", "100-continue")]);

    let mut caller = H2Conn::client(node.open_tunnel(POD_X, "service-a.t.nova:8443"));
    caller.headers(1, &fields, false);
    caller.data(1, call("read").as_bytes(), true);
    let response = caller.read_response(1);
    assert_eq!((response.status(), response.interim), (200, 1));
    for direction in ["egress", "ingress"] {
        node.expect_record(&[("direction", direction), ("verdict", "allow"), ("mcp_tool", "read")]);
    }

    // A stalled stream delays no other, and is audited when it is reset.
    let mut direct = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    direct.headers(1, &fields, false);
    direct.headers(3, &fields, false);
    direct.data(3, call("delete").as_bytes(), true);
    let denial = direct.read_response(3);
    assert_tool_denied(denial.status(), &denial.body);

    direct.reset(1, h2::CANCEL);
    node.expect_record(&[("direction", "ingress"), ("path", "/mcp"), ("reason", "aborted")]);
    assert_eq!(node.app_requests().len(), 1);
}

#[test]
fn caller_receives_callees_denial() {
    let node = Node::start_with(options());
    let lenient = node.compile(&options().edit_rule("a-tools", json!({"mcp": {"tools": ["*"]}})).rules);
    node.publish_modified(&options().rules, |data| data.egress.clone_from(&lenient.egress));

    let denial = node.send_egress(request("POST", "http://service-a.t.nova:8443/mcp", JSON, &call("delete")));
    let id = assert_tool_denied(denial.status, &denial.body);
    node.expect_record(&[("direction", "ingress"), ("call_id", &id), ("reason", "mcp_mismatch")]);
}

#[test]
fn leaves_other_bodies_to_wider_rule() {
    let any_host = json!({"to": {"external": "*", "addresses": null}, "http": null, "tls": "none"});
    let limits = json!({"max_buffered_body_bytes": 1024});
    let node = Node::start_with(options().edit_rule("x-to-plain", any_host).with_limits("x", limits));
    let upstream = node.plain_upstream();

    for (content_type, body, rule, method) in [
        ("application/json", call("read"), "plain-tools", "tools/call"),
        ("application/json", call("delete"), "x-to-plain", "tools/call"),
        ("text/plain", "text".to_owned(), "x-to-plain", "(unparsed)"),
        ("text/csv", "a".repeat(1025), "x-to-plain", "(unparsed)"),
    ] {
        let response = node.send_egress(request("POST", PLAIN, &format!("Content-Type: {content_type}\r\n"), &body));
        assert_eq!(response.status, 200, "{body}");
        node.expect_record(&[("verdict", "allow"), ("rule", rule), ("mcp_method", method)]);

        let forwarded = upstream.received().pop().unwrap();
        assert!(forwarded.ends_with(&body), "{forwarded}");
        assert_eq!(header(&forwarded, "content-type").unwrap(), content_type);
    }
}

#[test]
fn injects_credential_into_message() {
    let node = Node::start_with(plan().edit_rule("to-filled", json!({"mcp": {"tools": ["read"]}})));
    let upstream = upstream(&node, "filled");

    let body = call("read").replace("private", "nova_credential_filled");
    assert_eq!(node.send_egress(post("filled.test", JSON, &body)).status, 200);
    assert!(upstream.received()[0].contains("-2b6d90"));
}
