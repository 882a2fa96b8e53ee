//! With no active policy, new traffic is denied and the node reports not ready, but open connections stay up.

use std::io::{Read, Write};
use std::sync::Mutex;

use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RAW_PORT, RULES, Upstream, has_fields, read_head, read_request,
    serve_echo, wait_until,
};

/// One chunk of a chunked response.
const CHUNK: &str = "5\r\npiece\r\n";

/// Sends an egress request on a new connection and returns the response status.
fn egress_status(node: &Node) -> u16 {
    node.send_egress("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test\r\n\r\n").status
}

#[test]
fn expired_policy_denies_only_new_traffic() {
    let node = Node::start_with(NodeOptions { policy: "stale_grace = \"12s\"", ..NodeOptions::default() });
    let (resume_app, app_rx) = std::sync::mpsc::channel::<()>();
    let app_rx = Mutex::new(app_rx);
    // The app pauses in the middle of its response until it is signalled.
    node.guest(POD_A).serve(move |mut link, app| {
        if link.target == "15432" {
            serve_echo(link, app);
        } else if let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send(format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{CHUNK}"));
            let _ = app_rx.lock().unwrap().recv();
            link.send(format!("{CHUNK}0\r\n\r\n"));
        }
    });
    let (resume_upstream, upstream_rx) = std::sync::mpsc::channel::<()>();
    let upstream_rx = Mutex::new(upstream_rx);
    let plain = Upstream::start(&node.addr(80, 8080), move |mut stream| {
        while let Ok(request) = read_request(&mut stream) {
            let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
            let _ = stream.write_all(format!("{head}{CHUNK}").as_bytes());
            if request.starts_with("GET /long") {
                let _ = upstream_rx.lock().unwrap().recv();
            }
            let _ = stream.write_all(format!("{CHUNK}0\r\n\r\n").as_bytes());
        }
    });
    let _tcp = Upstream::start(&node.addr(80, 5432), |mut stream| {
        let mut byte = [0];
        while stream.read(&mut byte).is_ok_and(|read| read == 1) && stream.write_all(&byte).is_ok() {}
    });
    // Open an HTTP exchange and a TCP stream in each direction, plus a tunnel with no data yet.
    let svid = node.svid("x");
    let mut ingress = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
    ingress.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    assert!(read_head(&mut ingress).unwrap().starts_with("HTTP/1.1 200"));
    let mut raw = node.connect_raw();
    let mut download = node.connect_proxy(POD_X);
    download.send("GET http://plain.test:8080/long HTTP/1.1\r\nHost: plain.test\r\n\r\n");
    assert!(read_head(&mut download).unwrap().starts_with("HTTP/1.1 200"));
    let [mut active_tunnel, mut idle_tunnel] = [(); 2].map(|()| node.open_tunnel(POD_X, "tcp.test:5432"));
    assert_echo(&mut raw);
    assert_echo(&mut active_tunnel);
    node.expect_records(3, &[("kind", "open")]);

    // Publish the same rules in a short-lived bundle. After it expires, it stays active for the grace period, with a
    // warning.
    node.publish_with_ttl(RULES, 8);
    wait_until("the node warns", || node.ready()["warnings"].to_string().contains("has expired"));
    assert!(node.ready()["ready"] == true, "the policy should stay active during the grace period: {}", node.ready());
    assert_eq!(egress_status(&node), 200);
    wait_until("the grace period ends", || node.ready()["ready"] == false);
    assert!(node.ready()["checks"].to_string().contains("no policy is active"), "{}", node.ready());

    // New requests are denied, even on open connections.
    assert_eq!(egress_status(&node), 503);
    let denial = node.expect_record(&[("reason", "no_policy"), ("kind", "request")]);
    assert!(denial["revision"].is_null() && denial["rule"].is_null(), "{denial}");
    let echoed =
        node.connect_tcp(RAW_PORT).and_then(|mut tcp| tcp.write_all(b"x").and_then(|()| tcp.read_exact(&mut [0])));
    assert!(echoed.is_err(), "a new TCP connection should be reset");
    let tls = node.connect_mtls(Some(&svid), HTTPS_PORT);
    assert!(tls.is_err() || tls.is_ok_and(|mut tls| tls.is_closed()), "a new TLS connection should be closed");

    // Open connections stay up and complete normally.
    assert_echo(&mut raw);
    assert_echo(&mut active_tunnel);
    assert_echo(&mut idle_tunnel);
    for sender in [resume_app, resume_upstream] {
        sender.send(()).unwrap();
    }
    let chunks = format!("{CHUNK}{CHUNK}0\r\n\r\n");
    assert_eq!(read_string(&mut ingress, chunks.len()), chunks);
    assert_eq!(read_string(&mut download, chunks.len()), chunks);
    ingress.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(ingress.read_response().unwrap().status, 503, "a new request on an open connection should be denied");
    let done = node.expect_records(3, &[("kind", "request"), ("close", "done"), ("verdict", "allow")]);
    assert!(done.iter().any(|record| has_fields(record, &[("direction", "ingress")])), "{done:#?}");
    assert_eq!(node.audit_records().iter().filter(|record| record["close"] == "policy_revoked").count(), 0);
    assert!(plain.accepted() > 0);

    // A new bundle without the grants revokes them.
    node.publish("rules:\n  - {id: b-to-a, tenant: t, from: {workload: b}, to: {workload: service-a, port: https}}\n");
    assert!(!matches!(raw.read(&mut [0; 1]), Ok(1..)));
    active_tunnel.wait_closed();
    idle_tunnel.wait_closed();
    assert!(node.ready()["ready"] == true && egress_status(&node) == 403);
}

fn assert_echo(stream: &mut (impl Read + Write)) {
    stream.write_all(b"x").unwrap();
    let mut byte = [0];
    stream.read_exact(&mut byte).unwrap();
    assert_eq!(byte, *b"x");
}

fn read_string(stream: &mut impl Read, len: usize) -> String {
    let mut text = vec![0; len];
    stream.read_exact(&mut text).unwrap();
    String::from_utf8(text).unwrap()
}
