//! The guest's egress Unix sockets, driven with the hello kinds that the relay sends for them.

use nova_testkit::http::h2::{H2Conn, H2Response};
use nova_testkit::{GuestStream, Node, NodeOptions, POD_X, boot_token};
use serde_json::json;

/// Opens a link with the hello of the egress proxy socket.
fn connect_egress_socket(node: &Node) -> GuestStream {
    node.guest(POD_X).dial(4, boot_token(POD_X), "egress.sock")
}

#[test]
fn proxies_over_egress_socket() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-plain", json!({"http": {"paths": ["/v1/**"]}})));
    let upstream = node.plain_upstream();

    let mut link = connect_egress_socket(&node);
    let get = |path: &str| format!("GET http://plain.test:8080{path} HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    for path in ["/v1/one", "/v1/two"] {
        assert_eq!(link.round_trip(get(path)).status, 200);
    }

    let response = connect_egress_socket(&node).round_trip(get("/../x"));
    assert_eq!(response.status, 400, "{response:?}");

    let response =
        connect_egress_socket(&node).round_trip("CONNECT other.test:443 HTTP/1.1\r\nHost: other.test:443\r\n\r\n");
    assert_eq!(response.status, 403, "{response:?}");

    // As on the proxy port, SOCKS5 is detected by its first byte.
    let mut socks = connect_egress_socket(&node);
    socks.send([5, 1, 0]);
    let mut auth_method = [0; 2];
    std::io::Read::read_exact(&mut socks, &mut auth_method).unwrap();
    assert_eq!(auth_method, [5, 0]);

    drop((socks, link));
    node.expect_records(2, &[("kind", "request"), ("verdict", "allow"), ("rule", "x-to-plain")]);
    assert_eq!(upstream.accepted(), 1);
    node.wait_idle(&["x"]);
}

#[test]
fn egress_socket_accepts_origin_form() {
    let node = Node::start();
    let _upstream = node.plain_upstream();

    // `curl --unix-socket` sends origin-form requests.
    let mut link = connect_egress_socket(&node);
    let get = |path: &str, host: &str| format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
    assert_eq!(link.round_trip(get("/v1/one", "plain.test:8080")).status, 200);

    let delete = get("/v1/one", "plain.test:8080").replace("GET", "DELETE");
    assert_eq!(link.round_trip(&delete).status, 403, "each request is authorized separately");
    assert_eq!(connect_egress_socket(&node).round_trip(get("/v1/one", "other.test:8080")).status, 403);

    // On the proxy port, an origin-form request addresses the supervisor itself.
    assert_eq!(node.send_egress(get("/v1/one", "plain.test:8080")).status, 400);
}

#[test]
fn egress_hello_requires_name_and_token() {
    let node = Node::start();
    assert!(node.guest(POD_X).dial(4, boot_token(POD_X), "").is_closed());
    assert!(node.guest(POD_X).dial(4, [0; 16], "egress.sock").is_closed());
    node.expect_record(&[("reason", "bad_hello")]);
    node.expect_record(&[("reason", "wrong_token")]);
}

/// Makes a gRPC call with the given `:authority` and returns the first response.
fn grpc_call(link: GuestStream, authority: &str) -> H2Response {
    let mut h2 = H2Conn::client(link);
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", authority),
        (":path", "/v1.Orders/Get"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];

    h2.headers(1, &fields, true);
    h2.read_response(1)
}

fn grpc_message(reply: &H2Response) -> String {
    assert_eq!(reply.status(), 200, "{reply:?}");
    reply.get("grpc-message").unwrap().replace("%20", " ")
}

#[test]
fn explains_grpc_authority_mismatch() {
    let node = Node::start();

    // The default of gRPC clients over a Unix socket, followed by likely manual attempts.
    for authority in ["localhost", "egress.sock", "plain.test:1"] {
        let reply = grpc_call(node.open_tunnel(POD_X, "plain.test:8080"), authority);
        assert_eq!(reply.get("grpc-status"), Some("3"), "{reply:?}");
        let message = grpc_message(&reply);
        assert!(message.contains("authority"), "{message}");
        assert!(message.contains(&format!("http://{authority}/v1.Orders")), "{message}");
    }

    node.expect_records(3, &[("reason", "bad_destination"), ("detail", "authority_mismatch")]);

    // A workload takes any authority, so only its rule denies this call.
    let dependency = node.guest(POD_X).dial(2, boot_token(POD_X), "service-a.t.nova:8443");
    assert_eq!(grpc_call(dependency, "localhost").get("grpc-status"), Some("7"));
    node.expect_record(&[("reason", "l7_mismatch")]);
}

#[test]
fn routes_grpc_by_authority() {
    let node = Node::start();
    let reply = grpc_call(connect_egress_socket(&node), "localhost");
    assert_eq!(reply.get("grpc-status"), Some("7"), "{reply:?}");

    let text = grpc_message(&reply);
    assert!(text.contains("no rule") && text.contains("http://localhost/v1.Orders/Get"), "{text}");
    assert_eq!(grpc_call(connect_egress_socket(&node), "service-a.t.nova:8443").get("grpc-status"), Some("7"));

    node.expect_record(&[("reason", "no_grant"), ("dest_host", "localhost")]);
    node.expect_record(&[("reason", "l7_mismatch"), ("dest_host", "service-a.t.nova")]);
}
