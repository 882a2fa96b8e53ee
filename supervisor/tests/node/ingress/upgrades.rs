//! WebSocket upgrades at ingress, driven with raw bytes on both sides of the supervisor binary.

use std::io::{Read, Write};
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::time::Duration;

use nova_identity::IssuedCertificate;
use nova_testkit::{
    AppLog, GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, RULES, TlsClient, assert_fields, dial, has_fields,
    raise_fd_limit, read_head, read_request, read_response, serve_echo, serve_ok, wait_until, yaml_patch,
};
use serde_json::json;

const WEBSOCKET_RULE: &str = "
  - id: x-to-a-sockets
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: https}
    http: {methods: [GET], paths: ['/ws/**']}
    upgrade: [websocket]
";
const ORDER_REQUEST: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
const SWITCHING_PROTOCOLS: &str = "HTTP/1.1 101 Switching Protocols\r\nServer: app\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";

fn start() -> Node {
    start_with(NodeOptions::default())
}

fn start_with(plan: NodeOptions) -> Node {
    Node::start_with(plan.with_rules(WEBSOCKET_RULE))
}

fn handshake_for(path: &str, upgrade: &str) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: service-a.t.nova\r\nConnection: keep-alive, Upgrade, X-Hop\r\nUpgrade: {upgrade}\r\n\
         X-Hop: 1\r\nKeep-Alive: timeout=5\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
}

fn handshake() -> String {
    handshake_for("/ws/room", "websocket")
}

/// An app that accepts WebSocket upgrades and echoes bytes until EOF. Other requests get a normal response.
fn echo(mut link: GuestStream, app: &AppLog) {
    let Ok(head) = read_request(&mut link) else { return };
    app.record(&head);

    if !head.to_ascii_lowercase().contains("upgrade: websocket") {
        let line = head.lines().next().unwrap_or_default();
        link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{line}", line.len()));
        return serve_ok(link, app);
    }

    link.send(SWITCHING_PROTOCOLS);
    serve_echo(link, app);
}

/// Opens a WebSocket to the echo app with `svid` and checks one round trip.
fn open_websocket(node: &Node, svid: &IssuedCertificate) -> TlsClient {
    let mut tls = node.connect_mtls(Some(svid), HTTPS_PORT).unwrap();
    let response = tls.round_trip(handshake());
    assert_eq!(response.status, 101, "{response:?}");
    assert_echoes(&mut tls);
    tls
}

fn assert_echoes(tls: &mut TlsClient) {
    tls.send("ping");
    let mut echoed = [0; 4];
    tls.read_exact(&mut echoed).unwrap();
    assert_eq!(&echoed, b"ping");
}

#[test]
fn denies_websocket_without_grant() {
    let node = start();
    node.guest(POD_A).serve(echo);

    let mut tls = node.connect_https();
    for upgrade in ["websocket", "WebSocket"] {
        let response = tls.round_trip(handshake_for("/v1/orders/1", upgrade));
        assert_eq!(response.status, 403, "{response:?}");
        assert!(response.header("upgrade").is_none(), "{response:?}");
        let record = node.expect_record(&[("decision_id", &response.decision_id())]);
        assert_fields(&record, &[("kind", "request"), ("verdict", "deny"), ("reason", "l7_mismatch")]);
        assert_eq!(record["input"]["upgrade"], "websocket", "{record}");
    }

    assert!(node.app_requests().is_empty());

    // Bytes after a denied handshake are parsed as the next request and authorized separately.
    let denied = ORDER_REQUEST.replace("GET", "DELETE");
    tls.send(format!("{}{denied}{ORDER_REQUEST}", handshake_for("/v1/orders/1", "websocket")));

    for status in [403, 403, 200] {
        assert_eq!(tls.read_response().unwrap().status, status);
    }

    assert_eq!(node.app_requests().len(), 1);
    assert!(node.audit_records().iter().all(|record| record["kind"] != "open"));
}

#[test]
fn strips_non_websocket_upgrades() {
    let node = start();
    let mut tls = node.connect_https();
    for upgrade in ["h2c", "TLS/1.0", "evil", "websocket, h2c", "h2c\r\nUpgrade: websocket"] {
        for path in ["/ws/room", "/v1/orders/1"] {
            let response = tls.round_trip(handshake_for(path, upgrade));
            assert_eq!(response.status, 200, "{upgrade}: {response:?}");
        }
    }

    let without_connection_option = handshake().replace("keep-alive, Upgrade, X-Hop", "keep-alive");
    assert_eq!(tls.round_trip(without_connection_option).status, 200);

    let post = handshake_for("/v1/orders/1", "websocket").replace("GET", "POST");
    assert_eq!(tls.round_trip(post.replace("\r\n\r\n", "\r\nContent-Length: 0\r\n\r\n")).status, 200);

    let received = node.app_requests().join("").to_ascii_lowercase();
    assert!(!received.contains("upgrade") && !received.contains("\r\nconnection:"), "{received}");
}

#[test]
fn returns_502_for_invalid_101() {
    let node = start();
    let switch_with = |fields: &str| format!("HTTP/1.1 101 Switching Protocols\r\n{fields}\r\nEVIL");
    let cases = [
        (ORDER_REQUEST.to_owned(), SWITCHING_PROTOCOLS.to_owned()),
        (handshake_for("/ws/room", "evil"), switch_with("Connection: Upgrade\r\nUpgrade: evil\r\n")),
        (handshake(), switch_with("Connection: Upgrade\r\nUpgrade: evil\r\n")),
        (handshake(), switch_with("Connection: Upgrade\r\nUpgrade: websocket, evil\r\n")),
        (handshake(), switch_with("Connection: Upgrade\r\nUpgrade: websocket\r\nUpgrade: evil\r\n")),
        (handshake(), switch_with("Upgrade: websocket\r\n")),
        (handshake(), switch_with("")),
    ];

    for (request, switch) in cases {
        let bytes = switch.clone();
        node.guest(POD_A).serve(move |mut link, app| {
            if let Ok(request) = read_request(&mut link) {
                app.record(&request);
                link.send(&bytes);
                let _ = link.read_remaining();
            }
        });

        let mut tls = node.connect_https();
        let response = tls.round_trip(request);
        assert_eq!(response.status, 502, "{switch}: {response:?}");
        assert!(!response.text().contains("EVIL") && response.header("upgrade").is_none(), "{response:?}");

        let record = node.expect_record(&[("decision_id", &response.decision_id())]);
        assert_fields(&record, &[("kind", "request"), ("verdict", "error"), ("reason", "upstream_malformed")]);

        // The bad upstream connection must not be reused for the next request.
        node.guest(POD_A).serve(serve_ok);
        assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200, "after {switch}");
    }

    assert!(node.audit_records().iter().all(|record| record["kind"] != "open"));
}

#[test]
fn reuses_connection_after_declined_upgrade() {
    let node = start();
    node.guest(POD_A).serve(serve_ok);
    let mut tls = node.connect_https();
    tls.send(format!("{}{ORDER_REQUEST}", handshake()));

    for line in ["GET /ws/room HTTP/1.1", "GET /v1/orders/1 HTTP/1.1"] {
        let response = tls.read_response().unwrap();
        assert!(response.status == 200 && response.text() == line, "{response:?}");
    }

    assert_eq!(node.guest(POD_A).app.connections.load(std::sync::atomic::Ordering::Relaxed), 1);
    let records = node.expect_records(2, &[("kind", "request"), ("direction", "ingress"), ("close", "done")]);
    assert_eq!(records[0]["status"], 200, "{records:?}");

    // The connection closes cleanly even though an earlier request asked for an upgrade.
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\nConnection: close\r\n\r\n");
    assert_eq!(read_response(&mut tls).unwrap().status, 200);
    assert_eq!(tls.read(&mut [0; 16]).unwrap(), 0);
}

#[test]
fn forwards_frame_sent_with_handshake() {
    for half_close in [true, false] {
        let node = start_with(NodeOptions { half_close, ..NodeOptions::default() });
        node.guest(POD_A).serve(|mut link, app| {
            let Ok(head) = read_head(&mut link) else { return };
            app.record(&head);
            link.send(format!("{SWITCHING_PROTOCOLS}first app frame!"));

            let mut first = [0; 19];
            if link.read_exact(&mut first).is_ok() {
                app.record(&String::from_utf8_lossy(&first));
            }

            let _ = link.read_remaining();
        });

        let mut tls = node.connect_https();
        let response = tls.round_trip(format!("{}first client frame!", handshake()));
        assert_eq!(response.status, 101, "{response:?}");

        let field = |name: &str| response.header(name).unwrap_or_default();
        assert!(field("connection").eq_ignore_ascii_case("upgrade") && field("upgrade") == "websocket", "{response:?}");
        assert_eq!(field("sec-websocket-accept"), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=", "{response:?}");

        let mut first = [0; 16];
        tls.read_exact(&mut first).unwrap();
        assert_eq!(&first, b"first app frame!");

        wait_until("the app receives the client's frame", || node.app_requests().len() == 2);
        let received = node.app_requests();
        assert_eq!(received[1], "first client frame!");

        let head = received[0].to_ascii_lowercase();
        for header_line in
            ["\r\nupgrade: websocket\r\n", "\r\nconnection: upgrade\r\n", "\r\nsec-websocket-version: 13\r\n"]
        {
            assert_eq!(head.matches(header_line).count(), 1, "{header_line:?} in {head}");
        }

        assert!(head.contains("sec-websocket-key") && head.contains("\r\nx-forwarded-client-cert: "), "{head}");
        assert!(!head.contains("keep-alive") && !head.contains("x-hop"), "{head}");
    }
}

#[test]
fn transfers_and_audits_large_payloads() {
    const SIZE: usize = 1 << 20;
    let pattern = |seed: usize| (0..SIZE).map(|index| (index * 31 + index / 251 + seed) as u8).collect::<Vec<u8>>();
    for half_close in [true, false] {
        let node = start_with(NodeOptions { half_close, ..NodeOptions::default() });
        node.guest(POD_A).serve(move |mut link, app| {
            if read_head(&mut link).is_err() {
                return;
            }

            link.send(SWITCHING_PROTOCOLS);
            let mut payload = vec![0; SIZE];
            let intact = link.read_exact(&mut payload).is_ok() && payload == pattern(1);
            app.record(if intact { "intact" } else { "corrupt" });
            link.send(pattern(2));
            let _ = link.read_remaining();
            link.finish();
        });

        let mut tls = node.connect_https();
        assert_eq!(tls.round_trip(handshake()).status, 101);

        tls.send(pattern(1));
        let mut payload = vec![0; SIZE];
        tls.read_exact(&mut payload).unwrap();
        assert!(payload == pattern(2), "payload differs from the one sent by the app");
        assert_eq!(node.app_requests(), ["intact"]);

        // While open, the WebSocket is listed and has an `open` audit record.
        assert_eq!(node.connections().len(), 1);
        let open = node.wait_for_record(|record| record["kind"] == "open");
        assert_fields(&open, &[("verdict", "allow"), ("rule", "x-to-a-sockets"), ("path", "/ws/room")]);
        assert!(open["close"].is_null(), "the WebSocket is still open: {open}");

        tls.close_notify();
        assert_eq!(tls.read(&mut [0; 16]).unwrap(), 0);

        let close = node.wait_for_record(|record| record["kind"] == "close");
        assert_eq!(close["decision_id"], open["decision_id"]);
        assert!(close["bytes_in"] == SIZE && close["bytes_out"] == SIZE && close["status"] == 101, "{close}");
        assert_fields(&close, &[("close", "done"), ("method", "GET")]);
        assert!(close["duration_us"].as_u64() > Some(0), "{close}");

        node.expect_record(&[("kind", "connection"), ("direction", "ingress"), ("close", "done")]);
        assert!(node.audit_records().iter().all(|record| record["kind"] != "request"), "{:#?}", node.audit_records());
    }
}

#[test]
fn supports_half_close() {
    for half_close in [true, false] {
        let node = start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let (release, release_rx) = channel::<()>();
        let release_rx = Mutex::new(release_rx);
        node.guest(POD_A).serve(move |mut link, app| {
            if read_head(&mut link).is_err() {
                return;
            }

            link.send(SWITCHING_PROTOCOLS);
            app.record(&String::from_utf8_lossy(&link.read_remaining().unwrap_or_default()));
            let _ = release_rx.lock().unwrap().recv();
            link.send("final response");
            link.finish();
        });

        let mut tls = node.connect_https();
        assert_eq!(tls.round_trip(handshake()).status, 101);

        tls.send("final request");
        tls.close_notify();
        wait_until("the app reads EOF", || node.app_requests() == ["final request"]);
        release.send(()).unwrap();
        let mut remaining = Vec::new();
        tls.read_to_end(&mut remaining).unwrap();
        assert_eq!(remaining, b"final response");

        let close = node.wait_for_record(|record| record["kind"] == "close");
        assert_fields(&close, &[("close", "done")]);
        assert!(close["bytes_in"] == 13 && close["bytes_out"] == 14, "{close}");
    }
}

#[test]
fn never_pools_upgraded_connection() {
    let node = start();
    node.guest(POD_A).serve(echo);
    let x = node.svid("x");
    let mut websocket = open_websocket(&node, &x);
    let mut other = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    let response = other.round_trip(ORDER_REQUEST);
    assert!(response.status == 200 && response.text() == "GET /v1/orders/1 HTTP/1.1", "{response:?}");
    assert_echoes(&mut websocket);

    // An HTTP request on the upgraded connection is opaque payload.
    websocket.send(ORDER_REQUEST);
    let mut echoed = vec![0; ORDER_REQUEST.len()];
    websocket.read_exact(&mut echoed).unwrap();
    assert_eq!(echoed, ORDER_REQUEST.as_bytes());

    websocket.close_notify();
    assert!(websocket.is_closed());

    node.wait_for_record(|record| record["kind"] == "close");
    let response = other.round_trip(ORDER_REQUEST);
    assert!(response.status == 200 && response.text() == "GET /v1/orders/1 HTTP/1.1", "{response:?}");
    assert_eq!(node.app_requests().len(), 3);
}

#[test]
fn closes_websocket_when_grant_is_revoked() {
    let node = start();
    node.guest(POD_A).serve(echo);
    let x = node.svid("x");
    let mut tls = open_websocket(&node, &x);
    let mut other = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    assert_eq!(other.round_trip(ORDER_REQUEST).status, 200);

    let rules = format!("{RULES}{WEBSOCKET_RULE}");
    node.publish(&rules);
    assert_echoes(&mut tls);

    // Revoke only the upgrade. The handshake request itself stays allowed.
    node.publish(&yaml_patch::edit_rule(&rules, "x-to-a-sockets", json!({"upgrade": null})));
    assert!(tls.is_closed());

    let close = node.wait_for_record(|record| record["kind"] == "close");
    assert_fields(&close, &[("close", "policy_revoked")]);
    assert!(close["bytes_in"] == 8 && close["bytes_out"] == 8, "{close}");

    node.expect_record(&[("kind", "connection"), ("close", "policy_revoked")]);
    assert_eq!(other.round_trip(ORDER_REQUEST).status, 200, "ordinary requests are still allowed");
    assert_eq!(other.round_trip(handshake()).status, 403);
}

#[test]
fn closes_websocket_after_drain_timeout() {
    let node = start();
    node.guest(POD_A).serve(echo);
    let mut tls = open_websocket(&node, &node.svid("x"));
    node.edit_endpoint("service-a", json!({"drain_timeout_ms": 6000}));
    node.drain("service-a");
    wait_until("the endpoint is draining", || node.stage("service-a").as_deref() == Some("draining"));
    assert_echoes(&mut tls);
    assert!(tls.is_closed());

    let close = node.wait_for_record(|record| record["kind"] == "close");
    assert!(has_fields(&close, &[("close", "draining")]) && close["bytes_in"] == 8, "{close}");
    wait_until("the endpoint is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
}

#[test]
fn closes_websocket_on_peer_expiry() {
    let node = start_with(NodeOptions { identity: "peer_grace = \"1s\"\n".to_owned(), ..NodeOptions::default() });
    node.guest(POD_A).serve(echo);
    let id = nova_proto::ids::SpiffeId::new("spiffe://dev.invalid/t/t/w/x").unwrap();
    let short_lived = node.ca.issue(&id, "x.t.nova", Duration::from_secs(8)).unwrap();
    let mut tls = open_websocket(&node, &short_lived);
    assert!(tls.is_closed());

    let close = node.wait_for_record(|record| record["kind"] == "close");
    assert_fields(&close, &[("close", "peer_expired")]);
}

#[test]
fn skips_upgrade_if_peer_expires_meanwhile() {
    // The app responds within the grace period, so only the upgrade is affected, not the response.
    let node = start_with(NodeOptions { identity: "peer_grace = \"20s\"\n".to_owned(), ..NodeOptions::default() });
    node.guest(POD_A).serve(|mut link, app| {
        let Ok(head) = read_request(&mut link) else { return };
        app.record(&head);
        std::thread::sleep(Duration::from_secs(8));
        link.send(SWITCHING_PROTOCOLS);
        app.record(&format!("then {:?}", link.read_remaining().map(|bytes| bytes.len()).map_err(|error| error.kind())));
    });

    let id = nova_proto::ids::SpiffeId::new("spiffe://dev.invalid/t/t/w/x").unwrap();
    let short_lived = node.ca.issue(&id, "x.t.nova", Duration::from_secs(6)).unwrap();
    let mut tls = node.connect_mtls(Some(&short_lived), HTTPS_PORT).unwrap();
    tls.send(format!("{}first frame", handshake()));
    wait_until("the app receives the handshake", || node.app_requests().len() == 1);
    let mut received = Vec::new();
    let _ = tls.read_to_end(&mut received);
    wait_until("the app's connection closes", || node.app_requests().len() == 2);
    assert!(!node.app_requests()[1].contains("Ok(1"), "{:?}", node.app_requests());

    let record = node.expect_record(&[("path", "/ws/room")]);
    assert_fields(&record, &[("kind", "request"), ("close", "peer_expired")]);
    assert!(node.audit_records().iter().all(|record| record["kind"] != "open"));
}

#[test]
fn applies_bandwidth_limit_and_idle_timeout() {
    let limits = json!({"limits": {"stream_idle_timeout_ms": 5000, "bytes_per_second": 100_000}});
    let node = start_with(NodeOptions::default().edit_endpoint("service-a", limits));
    node.guest(POD_A).serve(|mut link, _| {
        if read_head(&mut link).is_ok() {
            link.send(SWITCHING_PROTOCOLS);
            link.send(vec![7; 250_000]);
            let _ = link.read_remaining();
        }
    });

    let mut tls = node.connect_https();
    let started = std::time::Instant::now();
    assert_eq!(tls.round_trip(handshake()).status, 101);

    tls.read_exact(&mut vec![0; 250_000]).unwrap();

    // A burst of 100,000 bytes, then 150,000 bytes in 1.5 s.
    assert!(started.elapsed() >= Duration::from_millis(1_400), "{:?}", started.elapsed());
    assert!(tls.is_closed(), "the idle WebSocket should be closed");

    let close = node.wait_for_record(|record| record["kind"] == "close");
    assert!(has_fields(&close, &[("close", "idle_timeout")]) && close["bytes_out"] == 250_000, "{close}");
}

#[test]
fn completes_slow_read_after_ignored_upgrade() {
    const LENGTH: usize = 6_000_000;
    let node = Node::start_with(NodeOptions::default().with_plain_port());
    node.guest(POD_A).serve(|mut link, _| {
        if read_request(&mut link).is_ok() {
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {LENGTH}\r\n\r\n");
            // The write fails if the client closes early.
            let _ = link.write_all(head.as_bytes()).and_then(|()| link.write_all(&vec![b'x'; LENGTH]));
        }
    });

    let mut tcp = dial(&node.ip(97), &node.addr(21, 8080)).unwrap();
    let request = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a\r\nConnection: close, Upgrade\r\nUpgrade: h2c\r\n\r\n";
    tcp.write_all(request.as_bytes()).unwrap();

    // Long enough for every buffer along the path to fill up.
    std::thread::sleep(Duration::from_secs(2));
    let mut received = Vec::new();
    tcp.read_to_end(&mut received).unwrap();
    let head_len = received.windows(4).position(|window| window == b"\r\n\r\n").unwrap() + 4;
    assert_eq!(received.len() - head_len, LENGTH);
}

#[test]
fn evicts_idle_connections_past_websockets() {
    raise_fd_limit();

    // A queued connection tries one eviction every 100 ms for ten seconds, too few attempts to get through all 120
    // WebSockets.
    let node = start_with(NodeOptions::default().with_limits("service-a", json!({"max_connections": 125})));
    node.guest(POD_A).serve(echo);
    let x = node.svid("x");
    let _sockets: Vec<_> = (0..120).map(|_| open_websocket(&node, &x)).collect();
    let connect = |octet| TlsClient::connect(&node.ip(octet), &node.addr(21, HTTPS_PORT), Some(&x));
    let _idle = [98; 5].map(|octet| connect(octet).unwrap());
    wait_until("the connection limit is reached", || node.open_connections("service-a") == 125);
    assert_eq!(connect(97).unwrap().round_trip(ORDER_REQUEST).status, 200);
}
