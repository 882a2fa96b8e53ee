//! HTTP/2 with prior knowledge inside a tunnel.

use nova_testkit::http::h2::{self, CANCEL, Event, H2Conn, NO_ERROR};
use nova_testkit::{GuestStream, Node, RULES, Upstream, wait_until, yaml_patch};
use serde_json::json;

use super::fixture::{Fixture, Target};
use super::modes::connect;

fn open_h2_tunnel(fixture: &Fixture) -> H2Conn<GuestStream> {
    H2Conn::client(connect(&fixture.node, Target::Plain))
}

fn head<'a>(method: &'a str, path: &'a str) -> Vec<(&'a str, &'a str)> {
    vec![(":method", method), (":scheme", "http"), (":authority", "plain.test:8080"), (":path", path)]
}

#[test]
fn authorizes_each_stream() {
    let fixture = Fixture::start();
    let mut h2 = open_h2_tunnel(&fixture);
    for (stream, method, path) in
        [(1, "GET", "/v1/orders/1"), (3, "DELETE", "/v1/orders/1"), (5, "GET", "/v1/orders/2")]
    {
        h2.headers(stream, &head(method, path), true);
    }

    let mut statuses = Vec::new();
    while statuses.len() < 3 {
        if let Event::Headers { stream, fields, .. } = h2.next_event().unwrap() {
            statuses.push((stream, h2::find_field(&fields, ":status").unwrap().to_owned()));
        }
    }

    statuses.sort();
    assert_eq!(statuses, [(1, "200".into()), (3, "403".into()), (5, "200".into())]);

    let mut requests = fixture.requests();
    requests.sort();

    // The upstream also gets HTTP/2, since prior knowledge means that it supports the protocol.
    assert!(requests[0].starts_with("GET /v1/orders/1 HTTP/2"), "{requests:#?}");
    assert!(requests[1].starts_with("GET /v1/orders/2 HTTP/2"), "{requests:#?}");
    assert_eq!(fixture.accepted(), 1, "both requests should share one connection");

    let records = fixture.node.expect_records(3, &[("kind", "request"), ("phase", "request")]);
    assert_eq!(records.iter().filter(|record| record["verdict"] == "deny").count(), 1, "{records:#?}");
}

#[test]
fn new_stream_uses_current_bundle() {
    let rule = |path: &str| {
        format!(
            "rules:\n  - {{id: to-plain, tenant: t, from: {{workload: x}}, to: {{external: plain.test, port: 8080, \
             addresses: [NET.80/32]}}, http: {{methods: [GET], paths: [{path}]}}, tls: none}}\n"
        )
    };

    let fixture = Fixture::start();
    fixture.node.publish(&rule("/a, /b"));
    let mut h2 = open_h2_tunnel(&fixture);
    h2.headers(1, &head("GET", "/a"), true);
    assert_eq!(h2.read_response(1).status(), 200);

    fixture.node.publish(&rule("/b"));
    h2.headers(3, &head("GET", "/a"), true);
    assert_eq!(h2.read_response(3).status(), 403);

    h2.headers(5, &head("GET", "/b"), true);
    assert_eq!(h2.read_response(5).status(), 200);
}

#[test]
fn resets_stream_on_revocation() {
    let node = Node::start();
    let upstream = Upstream::start(&node.addr(80, 8080), |stream| {
        let Ok(mut h2) = H2Conn::server(stream) else { return };
        while h2.next_event().is_ok() {}
    });

    let mut h2 = H2Conn::client(connect(&node, Target::Plain));
    h2.headers(1, &head("GET", "/slow"), true);
    wait_until("the request is in flight", || upstream.accepted() == 1);
    let narrowed_rule = json!({"id": "x-to-plain-2", "http": {"methods": ["POST"]}});
    node.publish(&yaml_patch::edit_rule(RULES, "x-to-plain", narrowed_rule));
    let reply = h2.read_response(1);
    assert_eq!(reply.reset, Some(CANCEL), "{reply:?}");
    node.expect_record(&[("path", "/slow"), ("close", "policy_revoked")]);
}

#[test]
fn closes_and_audits_protocol_error() {
    let fixture = Fixture::start();
    let mut h2 = open_h2_tunnel(&fixture);
    h2.request(2, "GET", "/v1/orders/1");
    assert!(h2.read_goaway().is_some_and(|code| code != NO_ERROR));
    fixture.node.expect_record(&[("kind", "request"), ("reason", "malformed"), ("detail", "h2_protocol")]);
    assert!(fixture.requests().is_empty());
}

#[test]
fn limits_control_frame_floods() {
    let fixture = Fixture::start();
    let mut h2 = open_h2_tunnel(&fixture);
    let pings = h2::encode_frame(h2::PING, 0, 0, &[0; 8]).repeat(3000);
    // The supervisor may send GOAWAY before all pings are written.
    let _ = h2.try_send_raw(&pings);
    assert_eq!(h2.read_goaway(), Some(h2::ENHANCE_YOUR_CALM));
    fixture.node.expect_record(&[("kind", "request"), ("detail", "control_flood")]);
}
