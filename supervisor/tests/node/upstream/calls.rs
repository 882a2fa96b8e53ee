//! Upstream connection handling for gRPC, WebSockets, injected credentials and calls between workloads.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use nova_identity::DevCa;
use nova_proto::ids::SpiffeId;
use nova_testkit::http::h2::{Event, GOAWAY, H2Conn, H2Response, REFUSED_STREAM, find_field};
use nova_testkit::node::svids;
use nova_testkit::upstream::tls::{TlsServer, TlsUpstream, UpstreamConn, server_tls_config};
use nova_testkit::{
    AppLog, GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, RULES, Shared, assert_fields, has_fields,
    read_head, read_request, read_response, wait_until, yaml_patch,
};
use serde_json::json;

use crate::credentials::support::{BEARER, address, get, plan, write_secret};

const GET_METHOD: &str = "/orders.v1.Orders/Get";
const SERVICE_A_REQUEST: &str =
    "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";
const H2_FIRST: &[&str] = &["h2", "http/1.1"];

fn request_head<'a>(method: &'a str, authority: &'a str, path: &'a str) -> Vec<(&'a str, &'a str)> {
    let mut fields = vec![(":method", method), (":scheme", "http"), (":authority", authority), (":path", path)];
    if method == "POST" {
        fields.extend([("content-type", "application/grpc"), ("te", "trailers"), ("grpc-timeout", "5S")]);
    }
    fields
}

fn rule(port: u16, extra: &str) -> String {
    format!(
        "  - id: x-to-{port}\n    tenant: t\n    from: {{workload: x}}\n    to: {{external: api.test, port: {port}, ca: web-ca, \
         addresses: [NET.80/32]}}\n    {extra}\n"
    )
}

/// Echoes each gRPC message and finishes with a status.
fn echo<S: Read + Write>(h2: &mut H2Conn<S>, event: Event) {
    match event {
        Event::Headers { stream, end: false, .. } => {
            h2.headers(stream, &[(":status", "200"), ("content-type", "application/grpc")], false);
        }
        Event::Headers { stream, end: true, .. } => {
            h2.headers(stream, &[(":status", "200"), ("grpc-status", "5"), ("grpc-message", "no%20such")], true);
        }
        Event::Data { stream, bytes, end } => {
            h2.data(stream, &bytes, false);
            if end {
                h2.headers(stream, &[("grpc-status", "0"), ("x-detail-bin", "AAE=")], true);
            }
        }
        _ => {}
    }
}

/// Makes one bidirectional streaming call and one call that gets a trailers-only response.
fn exercise_grpc(h2: &mut H2Conn<GuestStream>, authority: &str, stream: u32) {
    h2.headers(stream, &request_head("POST", authority, GET_METHOD), false);
    let event = h2.next_event().unwrap();
    assert!(matches!(event, Event::Headers { end: false, .. }), "{event:?}");

    for round in 0..4 {
        let message = format!("round {round}").into_bytes();
        h2.data(stream, &message, false);
        assert_eq!(h2.next_event().unwrap(), Event::Data { stream, bytes: message, end: false });
    }

    h2.data(stream, b"last", true);
    let reply = h2.read_response(stream);
    let trailers = if reply.trailers.is_empty() { &reply.fields } else { &reply.trailers };
    assert_eq!(find_field(trailers, "grpc-status"), Some("0"), "{reply:?}");
    assert_eq!(find_field(trailers, "x-detail-bin"), Some("AAE="), "{reply:?}");

    h2.headers(stream + 2, &request_head("POST", authority, GET_METHOD), true);
    let H2Response { fields, trailers, body, .. } = h2.read_response(stream + 2);
    assert_eq!(find_field(&fields, "grpc-status"), Some("5"));
    assert_eq!(find_field(&fields, "grpc-message"), Some("no%20such"));
    assert!(trailers.is_empty() && body.is_empty());
}

#[test]
fn proxies_grpc_to_external_host() {
    let rules = format!("{RULES}{}", rule(9444, "grpc: {services: [orders.v1.Orders], methods: [Get]}"));
    let node = Node::start_with(NodeOptions { rules, ..NodeOptions::default() });
    let config = node.web_tls_config("api.test", H2_FIRST);
    let host = TlsUpstream::start(&node.addr(80, 9444), config, |connection, tls| {
        let Ok(mut h2) = H2Conn::server(tls) else { return };
        while let Ok(event) = h2.next_event() {
            if let Event::Headers { fields, .. } = &event {
                connection.record_fields(fields);
            }
            echo(&mut h2, event);
        }
    });

    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "api.test:9444"));
    exercise_grpc(&mut h2, "api.test:9444", 1);
    exercise_grpc(&mut h2, "api.test:9444", 5);
    let requests = host.log.requests();
    assert_eq!((requests.len(), host.upstream.accepted()), (4, 1));

    for request in &requests {
        let path = format!(":path: {GET_METHOD}");
        let expected = [":method: POST", ":scheme: https", ":authority: api.test:9444", &path, "te: trailers"];
        assert!(expected.iter().all(|line| request.has_line(line)), "{request:?}");
        assert!(request.alpn == "h2" && request.has_line("grpc-timeout: 5S"), "{request:?}");
    }

    // A denied method gets a gRPC status and never reaches the upstream.
    h2.headers(9, &request_head("POST", "api.test:9444", "/orders.v1.Orders/Delete"), true);
    let denied = h2.read_response(9);
    assert_eq!((denied.status(), denied.get("grpc-status")), (200, Some("7")), "{denied:?}");
    assert_eq!(host.log.requests().len(), 4);
    node.expect_records(4, &[("kind", "request"), ("direction", "egress"), ("rule", "x-to-9444")]);
}

#[test]
fn proxies_grpc_between_workloads() {
    let grpc_rule = "  - id: x-to-a-rpc\n    tenant: t\n    from: {workload: x}\n    to: {workload: service-a, port: rpc}\n    \
                   grpc: {services: [orders.v1.Orders], methods: [Get]}\n";
    let port = "{name: rpc, port: 50051, target_port: 18051, mode: mtls, protocol: grpc}";
    let node = Node::start_with(NodeOptions::default().with_port(port).with_rules(grpc_rule));
    node.guest(POD_A).serve(|link, app: &AppLog| {
        // Health checks connect without sending anything.
        let Ok(mut h2) = H2Conn::server(link) else { return };
        app.connections.fetch_add(1, Ordering::SeqCst);

        while let Ok(event) = h2.next_event() {
            if let Event::Headers { fields, .. } = &event {
                app.record(&format!("{fields:?}"));
            }
            echo(&mut h2, event);
        }
    });

    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "service-a.t.nova:50051"));
    exercise_grpc(&mut h2, "service-a.t.nova:50051", 1);
    exercise_grpc(&mut h2, "service-a.t.nova:50051", 5);
    let app = &node.guest(POD_A).app;
    assert_eq!((app.requests().len(), app.connections.load(Ordering::SeqCst)), (4, 1));
    assert!(
        app.requests().iter().all(|request| request.contains("URI=spiffe://dev.invalid/t/t/w/x")),
        "{:#?}",
        app.requests()
    );

    drop(h2);
    let records = node.expect_records(8, &[("kind", "request"), ("rule", "x-to-a-rpc"), ("verdict", "allow")]);
    assert_eq!(records.iter().filter(|record| record["direction"] == "egress").count(), 4);
}

/// Starts an upstream whose first `rejecting_connections` connections reject every request unprocessed, with
/// `REFUSED_STREAM` or GOAWAY.
fn start_rejecting_host(node: &Node, rejecting_connections: usize, with_goaway: bool) -> TlsUpstream {
    let config = node.web_tls_config("api.test", H2_FIRST);
    TlsUpstream::start_h2(&node.addr(80, 9443), config, move |connection, h2, stream, _| {
        match (connection.id < rejecting_connections, with_goaway) {
            (false, _) => h2.headers(stream, &[(":status", "204")], true),
            (true, false) => h2.reset(stream, REFUSED_STREAM),
            (true, true) => h2.send(GOAWAY, 0, 0, &[0; 8]),
        }
    })
}

/// Sends a request from x and returns its status and audit record.
fn request_api(node: &Node, method: &str, extra: &str) -> (u16, serde_json::Value) {
    let mut link = node.connect_proxy(POD_X);
    link.send(format!("{method} http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test:9443\r\n{extra}"));
    let status = read_response(&mut link).unwrap().status;
    drop(link);
    (status, node.expect_record(&[("kind", "request"), ("path", "/v1/a")]))
}

#[test]
fn retries_unprocessed_request() {
    for with_goaway in [false, true] {
        let node = Node::start();
        let host = start_rejecting_host(&node, 1, with_goaway);
        let (status, record) = request_api(&node, "GET", "\r\n");
        assert_eq!(status, 204, "{with_goaway}");
        assert!(has_fields(&record, &[("verdict", "allow"), ("close", "done")]) && record["status"] == 204, "{record}");
        assert_eq!(host.log.connections(), [0, 1], "{with_goaway}");

        let requests = host.log.requests();
        assert_eq!((requests.len(), &requests[0].head), (2, &requests[1].head), "the retry should be identical");
    }
}

#[test]
fn retries_only_once_on_one_address() {
    let node = Node::start();
    let host = start_rejecting_host(&node, usize::MAX, false);
    let (status, record) = request_api(&node, "GET", "\r\n");
    assert_eq!((status, host.log.requests().len()), (502, 2));
    assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_closed")]);

    let node = Node::start();
    let host = start_rejecting_host(&node, 1, false);
    let (status, _) = request_api(&node, "POST", "Content-Length: 4\r\n\r\nbody");
    assert_eq!((status, host.log.requests().len()), (204, 2));
}

#[test]
fn translates_h2_to_http1() {
    let node = Node::start();
    let host = node.api_upstream(&["http/1.1"]);

    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "api.test:9443"));
    for stream in [1, 3] {
        let mut fields = request_head("GET", "api.test:9443", "/v1/a?b=c");
        fields.extend([("cookie", "a=1"), ("cookie", "b=2")]);
        h2.headers(stream, &fields, true);
        let reply = h2.read_response(stream);
        assert_eq!((reply.status(), reply.text().as_str()), (200, "0"), "{reply:?}");
    }

    for request in host.log.requests() {
        let expected = ["GET /v1/a?b=c HTTP/1.1", "host: api.test:9443", "cookie: a=1; b=2"];
        assert!(expected.iter().all(|line| request.has_line(line)), "{request:?}");
        assert!(!request.head.contains(":authority"), "{request:?}");
    }
}

#[test]
fn limits_upstream_connections_to_fd_share() {
    // With 256 descriptors and three endpoints, each has 16 reserved connections, 48 shared ones and 10 spare
    // descriptors.
    let node = Node::start_with(NodeOptions { max_fds: Some(256), ..NodeOptions::default() });
    let silent = |connection: &UpstreamConn, mut tls: TlsServer| {
        connection.record(read_head(&mut tls).unwrap_or_default());
        let _ = tls.read(&mut [0; 8]);
    };

    let host = TlsUpstream::start(&node.addr(80, 9443), node.web_tls_config("api.test", &["http/1.1"]), silent);
    let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "api.test:9443"));
    for stream in 0..100 {
        h2.headers(2 * stream + 1, &request_head("GET", "api.test:9443", "/v1/a"), true);
    }

    // The first stream is covered by the tunnel's own connection, which takes one of the 64.
    let capacity = 1 + 10 + 63;
    for _ in capacity..100 {
        let is_503 = |fields: &[_]| find_field(fields, ":status") == Some("503");
        while !matches!(h2.next_event().unwrap(), Event::Headers { fields, .. } if is_503(&fields)) {}
    }

    wait_until("the remaining streams reach the upstream", || host.log.requests().len() == capacity);
    node.expect_records(100 - capacity, &[("reason", "limit_process"), ("workload", "x"), ("kind", "request")]);
}

#[test]
fn offers_only_http1_for_websockets() {
    let ws = rule(9445, "http: {methods: [GET], paths: ['/**']}\n    upgrade: [websocket]");
    let plain = rule(9446, "http: {methods: [GET], paths: ['/**']}");
    let plan = NodeOptions { rules: format!("{RULES}{ws}{plain}"), ..NodeOptions::default() };
    let node = Node::start_with(plan.edit_rule("x-to-9446", json!({"id": "x-to-other", "to": {"port": 9445}})));
    let host =
        TlsUpstream::start(&node.addr(80, 9445), node.web_tls_config("api.test", H2_FIRST), serve_h2_or_websocket);

    let send_request = |path: &str, extra: &str| {
        let mut link = node.connect_proxy(POD_X);
        link.send(format!("GET http://api.test:9445{path} HTTP/1.1\r\nHost: api.test:9445\r\n{extra}\r\n"));
        link
    };
    assert_eq!(read_response(&mut send_request("/a", "")).unwrap().status, 200);

    let extra = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    let mut link = send_request("/ws", extra);
    assert_eq!(read_response(&mut link).unwrap().status, 101);

    link.send("frame");
    let mut echoed = [0; 5];
    link.read_exact(&mut echoed).unwrap();
    assert_eq!(&echoed, b"frame");

    let alpn: Vec<_> = host.log.requests().into_iter().map(|request| request.alpn).collect();
    assert_eq!(alpn, ["h2", "http/1.1"]);
}

/// Responds with 200 over HTTP/2, and serves one echoing WebSocket over HTTP/1.1.
fn serve_h2_or_websocket(connection: &UpstreamConn, mut tls: TlsServer) {
    if connection.alpn == "h2" {
        return nova_testkit::upstream::tls::serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
    }

    let Ok(request) = read_request(&mut tls) else { return };
    connection.record(request.replace("\r\n", "\n"));
    let _ = tls.write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");

    let mut bytes = [0; 5];
    if tls.read_exact(&mut bytes).is_ok() {
        let _ = tls.write_all(&bytes);
    }
}

/// Secrets must be never-indexed HPACK literals, and a connection must carry only one value of a secret.
#[test]
fn isolates_secrets_from_hpack_and_pool() {
    let node = Node::start_with(plan());
    let config = node.web_tls_config("bearer.test", H2_FIRST);

    let never_indexed: Shared<Vec<String>> = Arc::default();
    let never_indexed_slot = Arc::clone(&never_indexed);
    let host = TlsUpstream::start_h2(&address(&node, "bearer"), config, move |_, h2, stream, _| {
        *never_indexed_slot.lock().unwrap() = h2.decoder.never_indexed.clone();
        h2.headers(stream, &[(":status", "204")], true);
    });

    let request = get("bearer.test", "/v1/x", "");
    let mut link = node.connect_proxy(POD_X);
    for _ in 0..3 {
        assert_eq!(link.round_trip(&request).status, 204);
    }

    let requests = host.log.requests();
    let field = format!("authorization: Bearer {BEARER}");
    assert!(requests.iter().all(|received| received.connection == 0 && received.has_line(&field)), "{requests:#?}");
    assert_eq!(*never_indexed.lock().unwrap(), ["authorization"; 3]);

    // A periodic check also closes the old connection. With several rotations, a request comes before it at least once.
    let values = ["second-value", "third-value", "fourth-value", "fifth-value"];
    let fields = values.map(|value| format!("authorization: Bearer {value}"));
    for (value, field) in values.iter().zip(&fields) {
        write_secret(node.dir.path(), "bearer", value);
        wait_until("the new value is sent", || {
            assert_eq!(link.round_trip(&request).status, 204);
            host.log.requests().last().is_some_and(|received| received.has_line(field))
        });
    }

    let requests = host.log.requests();
    for field in &fields {
        let (own, others): (Vec<_>, Vec<_>) = requests.iter().partition(|received| received.has_line(field));
        assert!(others.iter().all(|other| other.connection != own[0].connection), "{field}: {requests:#?}");
    }
}

#[test]
fn flushes_pool_on_trust_change() {
    let node = Node::start_with(NodeOptions {
        hosts: vec![("service-a.t.nova".to_owned(), "NET.70".to_owned())],
        identity: "federated = [{trust_domain = \"partner.example\", bundle = \"partner.pem\"}]\n".to_owned(),
        prepare: |dir, _| {
            let partner = DevCa::generate().unwrap();
            std::fs::write(dir.join("partner.pem"), partner.certificate_pem()).unwrap();
        },
        ..NodeOptions::default()
    });

    let host = TlsUpstream::start_ok(&node.addr(70, HTTPS_PORT), server_tls_config(&node.svid("service-a"), &[]));
    let mut link = node.connect_proxy(POD_X);
    let mut send_request = || link.round_trip(SERVICE_A_REQUEST).text();
    assert_eq!([send_request(), send_request()], ["0", "0"]);

    node.write_file("partner.pem", DevCa::generate().unwrap().certificate_pem().as_bytes());

    // Polling with requests keeps the pooled connection from reaching its idle timeout.
    wait_until("a new connection is used", || send_request() != "0");
    assert_eq!([send_request(), send_request()], ["1", "1"]);
    assert_eq!(host.upstream.accepted(), 2);
}

/// Starts a node that reads its SVIDs from files, and an upstream that stands in for `service-a`.
fn start_with_svid_files() -> (Node, TlsUpstream) {
    let options = svids::node_config().with_host("service-a.t.nova", "NET.70");
    let endpoints = format!("trust_domain: prod.test\n{}", options.endpoints);
    let node = Node::start_with(NodeOptions { endpoints, ..options });
    let config = server_tls_config(&svids::issue_for(&node.ca, "service-a"), &[]);
    let host = TlsUpstream::start_ok(&node.addr(70, HTTPS_PORT), config);
    (node, host)
}

#[test]
fn stops_using_pool_after_svid_expiry() {
    let (node, host) = start_with_svid_files();

    // Issue the short-lived SVID only now, since node startup may outlast it.
    let id = SpiffeId::new("spiffe://prod.test/t/t/w/x").unwrap();
    let ttl = Duration::from_secs(8);
    svids::write_pair(node.dir.path(), "x", &node.ca.issue(&id, "x.t.nova", ttl).unwrap());
    let expiry = SystemTime::now() + ttl;

    wait_until("the short-lived SVID is active", || {
        let remaining = node.endpoint("x").and_then(|row| row["svid_ttl_seconds"].as_u64());
        remaining.is_some_and(|remaining| remaining <= ttl.as_secs())
    });

    let mut link = node.connect_proxy(POD_X);
    let rejection = loop {
        let now = SystemTime::now();
        let response = link.round_trip(SERVICE_A_REQUEST);
        if response.status != 200 {
            break response;
        }
        assert!(now < expiry, "served {:?} after the SVID expired", now.duration_since(expiry));
        std::thread::sleep(Duration::from_millis(50));
    };
    assert_eq!(rejection.status, 503, "{rejection:?}");

    let id = rejection.decision_id();
    let record = node.expect_record(&[("decision_id", &id), ("kind", "request")]);
    assert_fields(&record, &[("reason", "endpoint_not_ready")]);

    let served = host.log.requests().len();
    assert!(served > 1, "{:?}", host.log.requests());
    assert!(host.log.connections().iter().all(|connection| *connection == 0), "{:?}", host.log.requests());

    // Calls resume with a renewed SVID.
    svids::write_pair(node.dir.path(), "x", &svids::issue_for(&node.ca, "x"));
    wait_until("the renewed SVID is active", || node.send_egress(SERVICE_A_REQUEST).status == 200);
}

#[test]
fn opens_new_connection_for_new_svid() {
    let (node, host) = start_with_svid_files();
    let mut link = node.connect_proxy(POD_X);
    let mut send_request = || link.round_trip(SERVICE_A_REQUEST).text();
    assert_eq!([send_request(), send_request()], ["0", "0"]);

    svids::write_pair(node.dir.path(), "x", &svids::issue_for(&node.ca, "x"));
    wait_until("a new connection is used", || send_request() != "0");
    assert_eq!([send_request(), send_request()], ["1", "1"]);
    assert_eq!(host.upstream.accepted(), 2);
}

#[test]
fn isolates_pools_per_trusted_ca() {
    let external_rule = |id: &str, host: &str, ca: &str, path: &str| {
        format!(
            "  - id: {id}\n    tenant: t\n    from: {{workload: x}}\n    to: {{external: '{host}', port: 9443, ca: {ca}, \
             addresses: [NET.80/32]}}\n    http: {{methods: [GET], paths: ['{path}']}}\n"
        )
    };

    // Rules for the same destination must name the same CA, but a wildcard rule that covers it may differ.
    let exact_rule = external_rule("exact", "api.host.test", "web-ca", "/v1/**");
    let wildcard_rule = external_rule("wildcard", "*.host.test", "partner-ca", "/v2/**");
    let options = NodeOptions::default().with_rules(&exact_rule).with_rules(&wildcard_rule);
    let node = Node::start_with(options.with_host("api.host.test", "NET.80"));
    let certificate = node.web_cert("api.host.test");
    let host = TlsUpstream::start_ok(&node.addr(80, 9443), server_tls_config(&certificate, H2_FIRST));

    let mut link = node.connect_proxy(POD_X);
    for (path, status) in [("/v1/a", 200), ("/v2/a", 502), ("/v1/b", 200)] {
        link.send(format!("GET http://api.host.test:9443{path} HTTP/1.1\r\nHost: api.host.test:9443\r\n\r\n"));
        assert_eq!(read_response(&mut link).unwrap().status, status, "{path}");
    }

    assert!(
        host.log.requests().iter().all(|request| request.has_line(":path: /v1/a") || request.has_line(":path: /v1/b"))
    );
}

#[test]
fn isolates_pools_per_pod() {
    let plan = svids::node_config().edit_rule("b-to-plain", json!(null));

    // Turn b's pod into a second pod of x, with the same certificate.
    let patch = json!({"trust_domain": "prod.test", "endpoints": {"b": {"workload_id": "x", "ports": []}}});
    let node = Node::start_with(NodeOptions { endpoints: yaml_patch::edit(&plan.endpoints, patch), ..plan });
    let host = node.api_upstream(H2_FIRST);

    let send_request = |pod: &str| {
        let mut link = node.connect_proxy(pod);
        link.send("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test:9443\r\n\r\n");
        read_response(&mut link).map(|response| response.status).ok()
    };

    wait_until("both pods can make calls", || [POD_X, POD_B].iter().all(|pod| send_request(pod) == Some(200)));
    let before = host.log.requests().len();

    // This order makes each of the two worker threads serve both pods.
    let pods = [POD_X, POD_X, POD_B, POD_B, POD_X, POD_X];
    assert!(pods.iter().all(|pod| send_request(pod) == Some(200)));

    let sources: Vec<_> = host.log.requests().into_iter().skip(before).map(|request| request.peer_ip).collect();
    let expected = pods.map(|pod| node.ip(if pod == POD_X { 11 } else { 31 }));
    assert_eq!(sources, expected, "each call must use its own pod's source address");
}
