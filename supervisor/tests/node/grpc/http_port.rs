//! gRPC calls to a port with the protocol `http`.

use std::io::Read;
use std::time::Duration;

use nova_testkit::http::h2::{H2Conn, PREFACE};
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, TlsClient, serve_ok};
use serde_json::json;

use super::support::{GET, head, message, received_heads, respond_ok, serve, unary};

fn start() -> (Node, H2Conn<TlsClient>) {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-a", json!({"http": {"paths": ["/**"]}})));
    let h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    (node, h2)
}

#[test]
fn call_reaches_app_as_http2() {
    let (node, mut h2) = start();
    serve(&node, respond_ok);
    assert_eq!(unary(&mut h2, 1, GET).trailers, [("grpc-status".to_owned(), "0".to_owned())]);

    let mut caller = H2Conn::client(node.open_tunnel(POD_X, "service-a.t.nova:8443"));
    let mut fields = head(GET, &[]);
    fields[1].1 = "http";
    fields[2].1 = "service-a.t.nova:8443";
    caller.headers(1, &fields, false);
    caller.data(1, &message("request"), true);
    assert_eq!(caller.read_response(1).trailers, [("grpc-status".to_owned(), "0".to_owned())]);
    assert_eq!(received_heads(&node).len(), 2);
}

#[test]
fn other_requests_stay_http1() {
    let (node, mut h2) = start();
    for (stream, kind) in [(1, "application/grpc-web"), (3, "application/grpcx"), (5, "application/json")] {
        let mut fields = head(GET, &[]);
        fields[4].1 = kind;
        h2.headers(stream, &fields, true);
        assert_eq!(h2.read_response(stream).text(), format!("POST {GET} HTTP/1.1"), "{kind}");
    }

    let request = format!("POST {GET} HTTP/1.1\r\nHost: a\r\nContent-Type: application/grpc\r\n\r\n");
    assert_eq!(node.connect_https().round_trip(request).text(), format!("POST {GET} HTTP/1.1"));
}

#[test]
fn sends_nothing_before_settings() {
    let (node, mut h2) = start();
    node.guest(POD_A).serve(|mut link, app| {
        let mut preface = [0; PREFACE.len()];
        if link.read_exact(&mut preface).is_err() {
            return;
        }

        // An HTTP/1 server that keeps reading after its error response.
        std::thread::sleep(Duration::from_millis(200));
        link.send("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
        let mut rest = Vec::new();
        let _ = link.read_to_end(&mut rest);
        app.record(&String::from_utf8_lossy(&rest));
    });

    h2.headers(1, &head(GET, &[]), false);
    h2.data(1, &message("\r\n\r\nGET /smuggled HTTP/1.1\r\n\r\n"), true);
    assert_eq!(h2.read_response(1).get("grpc-status"), Some("14"));

    node.expect_record(&[("reason", "upstream_malformed"), ("detail", "no_http2")]);
    nova_testkit::wait_until("the app has read everything", || !received_heads(&node).is_empty());
    assert!(!received_heads(&node).concat().contains("smuggled"));
}

#[test]
fn failure_affects_no_other_call() {
    let (node, mut h2) = start();
    node.guest(POD_A).serve(serve_ok);
    let mut caller = H2Conn::client(node.open_tunnel(POD_X, "service-a.t.nova:8443"));
    let mut fields = head(GET, &[]);
    fields[1].1 = "http";
    fields[2].1 = "service-a.t.nova:8443";

    for stream in (1..40).step_by(4) {
        assert_eq!(unary(&mut h2, stream, GET).get("grpc-status"), Some("14"));
        assert_eq!(h2.round_trip(stream + 2, "GET", "/a").status(), 200);

        caller.headers(stream, &fields, true);
        assert_eq!(caller.read_response(stream).get("grpc-status"), Some("14"));
        assert_eq!(node.send_egress("GET http://service-a.t.nova:8443/a HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
    }
}
