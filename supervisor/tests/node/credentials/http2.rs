//! Credential injection over HTTP/2, both to upstreams that negotiate h2 and from apps that use it inside a tunnel.

use std::sync::Arc;

use nova_testkit::http::h2::{END_STREAM, Event, H2Conn, HEADERS};
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::{Node, NodeOptions, POD_X, Shared, Upstream};
use serde_json::json;

use super::support::{AWS, CREDENTIALS, PLACEHOLDER_SECRET, SESSION, address, get, plan, post};

/// A request as received by the upstream, with its never-indexed header names and whether the secret entered the HPACK
/// dynamic table.
#[derive(Clone, Debug, Default)]
struct ReceivedRequest {
    fields: Vec<(String, String)>,
    never_indexed: Vec<String>,
    is_secret_indexed: bool,
    body: String,
}

impl ReceivedRequest {
    fn get(&self, name: &str) -> &str {
        nova_testkit::http::h2::find_field(&self.fields, name).unwrap_or_default()
    }
}

/// Starts an HTTP/2 upstream for credential `name` that responds with 200.
fn start_h2_upstream(node: &Node, name: &str, secret: &'static str) -> (Upstream, Shared<Vec<ReceivedRequest>>) {
    let config = node.web_tls_config(&format!("{name}.test"), &["h2"]);
    let requests = Shared::<Vec<ReceivedRequest>>::default();
    let received = Arc::clone(&requests);
    let host = TlsUpstream::start(&address(node, name), config, move |_, tls| {
        let Ok(mut h2) = H2Conn::server(tls) else { return };
        let mut current = ReceivedRequest::default();
        while let Ok(event) = h2.next_event() {
            let (stream, is_complete) = match event {
                Event::Headers { stream, fields, end } => {
                    let never_indexed = std::mem::take(&mut h2.decoder.never_indexed);
                    let is_secret_indexed = h2.decoder.table_contains(secret);
                    current = ReceivedRequest { fields, never_indexed, is_secret_indexed, body: String::new() };
                    (stream, end)
                }
                Event::Data { stream, bytes, end } => {
                    current.body += &String::from_utf8_lossy(&bytes);
                    (stream, end)
                }
                _ => continue,
            };
            if is_complete {
                received.lock().unwrap().push(std::mem::take(&mut current));
                h2.send(HEADERS, 4 | END_STREAM, stream, &[0x88]);
            }
        }
    });
    (host.upstream, requests)
}

#[test]
fn never_indexes_or_logs_secrets() {
    let node = Node::start_with(NodeOptions { log: "trace", ..plan() });
    for (name, value, _) in CREDENTIALS {
        let (upstream, requests) =
            start_h2_upstream(&node, name, if value.is_empty() { "AKIDEXAMPLE" } else { &value[..8] });
        let placeholder = "Authorization: Bearer nova_credential_filled\r\n";
        let fields = if name == "filled" { placeholder } else { "Authorization: Bearer own\r\nX-Api-Key: own\r\n" };

        // Reuse one app connection so that all requests are served by the same worker thread.
        let mut link = node.connect_proxy(POD_X);
        for _ in 0..3 {
            assert_eq!(link.round_trip(get(&format!("{name}.test"), "/v1/x?key=1", fields)).status, 200, "{name}");
        }

        let requests = requests.lock().unwrap().clone();
        assert_eq!((upstream.accepted(), requests.len()), (1, 3), "{name}: requests should share one connection");

        for request in &requests {
            let header_name = match name {
                "query" => ":path",
                "header" => "x-api-key",
                _ => "authorization",
            };

            let sent = request.get(header_name);
            assert!(!sent.is_empty(), "{name}: {request:?}");
            assert!(!sent.contains("own") && !sent.contains("nova_credential"), "{name}: {request:?}");
            assert!(!request.is_secret_indexed, "{name}: {request:?}");

            let is_never_indexed = request.never_indexed.iter().any(|field| field == header_name);
            assert!(name == "query" || is_never_indexed, "{name}: {request:?}");
            assert_eq!(request.get(":authority"), format!("{name}.test:9443"));
        }
    }

    let log = node.log();
    assert!(log.contains("TRACE"), "trace logging should be enabled");

    for value in ["bearer-value", "header-value", "cm9ib3Q6", "query-value", "filled-", "Signature=", AWS, SESSION] {
        assert!(!log.contains(value), "{value}");
    }
}

#[test]
fn injects_and_denies_per_stream() {
    let node = Node::start_with(plan());
    let (_upstream, requests) = start_h2_upstream(&node, "filled", "filled-");
    let mut app = H2Conn::client(node.open_tunnel(POD_X, "filled.test:9443"));

    let head = |method, extra: &[(&'static str, &'static str)]| {
        let mut fields =
            vec![(":method", method), (":scheme", "http"), (":authority", "filled.test:9443"), (":path", "/v1/x")];
        fields.extend(extra);
        fields
    };

    app.headers(1, &head("GET", &[("x-other", "nova_credential_filled")]), true);
    assert_eq!(app.read_response(1).status(), 403);

    app.headers(3, &head("GET", &[("authorization", "Bearer nova_credential_filled")]), true);
    assert_eq!(app.read_response(3).status(), 200);

    app.headers(5, &head("POST", &[("content-type", "application/json")]), false);
    app.data(5, b"{\"k\": \"nova_cred", false);
    app.data(5, b"ential_filled\"}", true);
    assert_eq!(app.read_response(5).status(), 200);

    let requests = requests.lock().unwrap().clone();
    assert_eq!(requests[0].get("authorization"), format!("Bearer {PLACEHOLDER_SECRET}"));
    assert_eq!(requests[1].body.as_str(), r#"{"k": "filled-\"value\"-2b6d90"}"#);
    assert_eq!(requests[1].get("content-length"), "32");
    assert!(!requests.iter().any(|request| request.body.contains("nova_credential")), "{requests:?}");

    let denial = [("reason", "credential_not_granted"), ("detail", "placeholder")];
    node.expect_record(&denial);
}

#[test]
fn substitutes_placeholder_in_large_body() {
    let node = Node::start_with(plan());
    let (_upstream, requests) = start_h2_upstream(&node, "filled", "filled-");
    let body = format!(r#"{{"pad": "{}", "k": "nova_credential_filled"}}"#, "x".repeat(200_000));
    let response = node.send_egress(post("filled.test", "Content-Type: application/json\r\n", &body));
    assert_eq!(response.status, 200, "{response:?}");
    let expected = body.replace("nova_credential_filled", r#"filled-\"value\"-2b6d90"#);
    assert!(requests.lock().unwrap()[0].body == expected);
}

#[test]
fn filter_removes_trailers() {
    for (mode, expected) in [("allow", "own"), ("deny", "")] {
        let node = Node::start_with(plan().edit_rule("to-filled", json!({"app_credentials": mode})));
        let (_upstream, requests) = start_h2_upstream(&node, "filled", "filled-");
        let mut app = H2Conn::client(node.open_tunnel(POD_X, "filled.test:9443"));

        let head = [(":method", "POST"), (":scheme", "http"), (":authority", "filled.test:9443"), (":path", "/v1/x")];
        app.headers(1, &head, false);
        app.data(1, b"data", false);
        app.headers(1, &[("x-api-key", "own")], true);

        assert_eq!(app.read_response(1).status(), 200);
        assert_eq!(requests.lock().unwrap()[0].get("x-api-key"), expected);
    }
}
