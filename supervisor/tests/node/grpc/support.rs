//! Fixtures for the gRPC tests: a node with a gRPC port, and client and app helpers.

use std::sync::atomic::Ordering;

use nova_testkit::http::h2::{Event, H2Conn, H2Response};
use nova_testkit::{AppLog, GuestStream, Node, NodeOptions, POD_A, TlsClient};

pub(crate) const GRPC_PORT: u16 = 50051;
pub(crate) const GET: &str = "/orders.v1.Orders/Get";
pub(crate) const WATCH: &str = "/orders.v1.Orders/Watch";
pub(crate) const OK_HEAD: &[(&str, &str)] = &[(":status", "200"), ("content-type", "application/grpc")];

pub(crate) fn options() -> NodeOptions {
    let rule = "  - id: NAME-to-a-rpc
    tenant: t
    from: {workload: NAME}
    to: {workload: service-a, port: rpc}
    grpc: {services: [orders.v1.Orders], methods: [Get, Watch]}
";

    let port = "{name: rpc, port: 50051, target_port: 18051, mode: mtls, protocol: grpc}";
    NodeOptions::default().with_port(port).with_rules(&rule.replace("NAME", "x")).with_rules(&rule.replace("NAME", "b"))
}

pub(crate) fn connect_as_x(node: &Node) -> H2Conn<TlsClient> {
    node.connect_h2(&node.svid("x"), GRPC_PORT)
}

pub(crate) fn head<'a>(path: &'a str, extra: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let mut fields = nova_testkit::http::h2::request_headers("POST", path);
    fields.extend([("content-type", "application/grpc"), ("te", "trailers")]);
    fields.extend(extra);
    fields
}

/// Encodes `text` as a length-prefixed gRPC message.
pub(crate) fn message(text: &str) -> Vec<u8> {
    [&[0][..], &u32::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

pub(crate) fn unary(h2: &mut H2Conn<TlsClient>, stream: u32, path: &str) -> H2Response {
    h2.headers(stream, &head(path, &[]), false);
    h2.data(stream, &message("request"), true);
    h2.read_response(stream)
}

/// Installs an HTTP/2 app that passes every event to `handler`.
pub(crate) fn serve(node: &Node, handler: impl Fn(&mut H2Conn<GuestStream>, Event, &AppLog) + Send + Sync + 'static) {
    node.guest(POD_A).serve(move |link, app| {
        // Health checks connect without sending a preface.
        let Ok(mut h2) = H2Conn::server(link) else { return };
        app.connections.fetch_add(1, Ordering::SeqCst);

        while let Ok(event) = h2.next_event() {
            if let Event::Headers { fields, .. } = &event {
                app.record(&format!("{fields:?}"));
            }
            handler(&mut h2, event, app);
        }
    });
}

/// Responds to each complete call with one message and `grpc-status: 0`.
pub(crate) fn respond_ok(h2: &mut H2Conn<GuestStream>, event: Event, _: &AppLog) {
    if let Event::Data { stream, end: true, .. } | Event::Headers { stream, end: true, .. } = event {
        h2.headers(stream, OK_HEAD, false);
        h2.data(stream, &message("response"), false);
        h2.headers(stream, &[("grpc-status", "0")], true);
    }
}

pub(crate) fn received_heads(node: &Node) -> Vec<String> {
    node.guest(POD_A).app.requests()
}
