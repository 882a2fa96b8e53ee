//! The metrics server and the `metrics` command.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::{Duration, UNIX_EPOCH};

use nova_testkit::metrics::{assert_documented, get, get_from, value, wait_for};
use nova_testkit::node::pair::SecondSupervisor;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RAW_PORT, RULES, Upstream, dial, free_port, issue_cert, read_request,
    read_response, wait_until,
};
use serde_json::{Value, json};

use crate::intercept::support as intercept;

const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
const GRACE_END: &str = "nova_bundle_grace_end_timestamp_seconds";

/// Starts a node with a metrics server on `listen`, and returns the server's address.
fn start_on(listen: &str, options: NodeOptions) -> (Node, String) {
    let node = Node::start_with(NodeOptions { sections: format!("[metrics]\nlisten = \"{listen}\"\n"), ..options });
    let address = node.template(listen);
    (node, address)
}

fn start(options: NodeOptions) -> (Node, String) {
    start_on("NET.70:9464", options)
}

#[test]
fn exports_documented_metrics() {
    let options = NodeOptions { audit: "denials_per_second = 2", ..NodeOptions::default() };
    let options = options.edit_rule("partner-to-a", json!({"audit": true})).with_host("service-a.t.nova", "NET.81");
    let (node, address) = start(options);
    // Nothing listens on this replica's address.
    assert_eq!(node.connect_proxy(POD_X).round_trip(ORDER.replace("/v1", "http://service-a:8443/v1")).status, 502);
    let raw = node.addr(21, RAW_PORT);
    // Most of these denials get no audit record of their own.
    for _ in 0..50 {
        // The connection is reset, possibly before `connect` returns, or closed without data.
        assert!(!matches!(dial(&node.ip(50), &raw).and_then(|mut connection| connection.read(&mut [0; 1])), Ok(1)));
    }
    let mut stream = dial(&node.ip(99), &raw).unwrap();
    stream.write_all(ORDER.as_bytes()).unwrap();
    assert_eq!(read_response(&mut stream).unwrap().status, 200);
    drop(stream);
    let mut tls = node.connect_https();
    for _ in 0..3 {
        assert_eq!(tls.round_trip(ORDER).status, 200);
    }
    assert_eq!(tls.round_trip(ORDER.replace("/v1/orders", "/client-chosen")).status, 403);
    let partner = issue_cert(&node.partner_ca, "spiffe://partner/p", "p.test");
    let mut audited = node.connect_mtls(Some(&partner), HTTPS_PORT).unwrap();
    assert_eq!(audited.round_trip(ORDER.replace("GET", "DELETE")).status, 200);
    let _anonymous = node.connect_mtls(None, HTTPS_PORT);
    let _silent = dial(&node.ip(99), &node.addr(31, HTTPS_PORT)).unwrap();
    node.write_bundle(b"not a bundle");
    wait_for(
        &address,
        &[
            r#"nova_tls_handshakes_in_flight{workload="b",tenant="t",pod="pod-b",kind="ingress"} 1"#,
            r#"nova_tls_handshakes_in_flight{workload="service-a",tenant="t",pod="pod-a",kind="ingress"} 0"#,
            r#"nova_tls_handshake_failures_total{workload="service-a",tenant="t",pod="pod-a",kind="ingress",reason="no_client_cert"} 1"#,
            r#"nova_connections_total{workload="service-a",tenant="t",direction="ingress",verdict="deny",reason="no_grant"} 50"#,
            r#"nova_streams_total{workload="service-a",tenant="t",direction="ingress",verdict="allow",reason="rule",rule="outside-to-a-raw"} 1"#,
            r#"nova_requests_total{workload="service-a",tenant="t",direction="ingress",verdict="allow",reason="rule",rule="x-to-a",status="2xx",grpc_status="",result="success"} 3"#,
            r#"nova_denials_total{workload="service-a",tenant="t",direction="ingress",verdict="deny",reason="l7_mismatch",rule=""} 1"#,
            r#"nova_denials_total{workload="service-a",tenant="t",direction="ingress",verdict="would_deny",reason="would_deny",rule="partner-to-a"} 1"#,
            r#"nova_request_duration_seconds_count{workload="service-a",tenant="t",direction="ingress",rule="x-to-a",status="2xx",grpc_status=""} 3"#,
            r#"nova_endpoint_healthy{workload="service-a",tenant="t",pod="pod-a"} 1"#,
            r#"nova_upstream_ejections_total{workload="x",tenant="t",pod="pod-x",reason="upstream_refused"} 1"#,
            r#"nova_bundle_rejections_total{reason="bad_archive"} 1"#,
            "nova_bundle_last_load_failed 1",
            r#"nova_bundle_serial{bundle="node-1"} 1"#,
        ],
    );
    assert!(value(&address, "nova_decision_duration_seconds_count").unwrap() >= 55.0);
    let latency = r#"nova_request_duration_seconds_sum{workload="service-a",tenant="t",direction="ingress",rule="x-to-a",status="2xx",grpc_status=""}"#;
    assert!(value(&address, latency).unwrap() > 0.0);
    let response = get(&address, "/metrics");
    assert!(response.header("content-type").unwrap().starts_with("text/plain; version=0.0.4"));
    assert!(!response.text().contains("client-chosen"));
    assert_documented("nova-supervisor", &response.text());

    let output = node.cli(&["metrics"]);
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && printed.contains("admin.sock\"} 1\n"), "{printed}");
    let shared: Vec<_> = printed.lines().filter(|line| !line.contains("nova_instance_up")).collect();
    assert_documented("nova-supervisor", &shared.join("\n"));

    node.drain("service-a");
    wait_for(&address, &[r#"nova_endpoint_healthy{workload="service-a",tenant="t",pod="pod-a"} 0"#]);
}

#[test]
fn counts_tasks_of_connections() {
    const CONNECTIONS: u8 = 20;
    let (node, address) = start(NodeOptions::default());
    let tasks = || value(&address, "nova_tasks").unwrap();

    let mut connections: Vec<_> = (0..CONNECTIONS).map(|_| node.connect_https()).collect();
    for connection in &mut connections {
        assert_eq!(connection.round_trip(ORDER).status, 200);
    }
    let busy = tasks();

    drop(connections);
    wait_until("the connections' tasks end", || tasks() <= busy - f64::from(CONNECTIONS / 2));
}

#[test]
fn counts_outbound_handshake_failures() {
    let (node, address) = start(intercept::options());
    let _upstream = Upstream::https(&node.addr(80, 9443), &node.svid("b"));
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test:9443\r\n\r\n").status, 502);

    let mut trust = intercept::subscribe_trust(&node, POD_X);
    intercept::install_trust_update(&mut trust);
    let tunnel = intercept::open_tunnel(&node, intercept::INTERCEPTED_HOST, intercept::PORT);
    let pinned = intercept::client_config(&node.web_ca.certificate_pem());
    assert!(intercept::handshake(tunnel, &pinned, intercept::INTERCEPTED_HOST).is_err());

    wait_for(
        &address,
        &[
            r#"nova_tls_handshake_failures_total{workload="x",tenant="t",pod="pod-x",kind="egress",reason="unknown_issuer"} 1"#,
            r#"nova_tls_handshake_failures_total{workload="x",tenant="t",pod="pod-x",kind="intercept",reason="client_rejected_ca"} 1"#,
        ],
    );
}

#[test]
fn reports_bundle_expiry() {
    let (node, address) = start(NodeOptions { policy: "stale_grace = \"2s\"", ..NodeOptions::default() });
    let expiry = value(&address, "nova_bundle_expiry_timestamp_seconds").unwrap();
    assert!((3000.0..=3600.0).contains(&(expiry - UNIX_EPOCH.elapsed().unwrap().as_secs_f64())), "{expiry}");
    assert_eq!(value(&address, GRACE_END), Some(expiry + 2.0));
    assert_eq!(get(&address, "/readyz").status, 200);

    node.publish_with_ttl(RULES, 6);
    wait_for(&address, &[&format!("{GRACE_END} 0")]);
    let response = get(&address, "/readyz");
    let ready = node.ready();
    assert_eq!((response.status, &ready["ready"]), (503, &json!(false)));
    assert_eq!(response.text(), format!("policy: {}\n", ready["checks"][0]["message"].as_str().unwrap()));
    assert_eq!(get(&address, "/healthz").status, 200);
}

#[test]
fn unreachable_through_egress() {
    // A rule allows this destination, and `[lab]` exempts it from the SSRF guard.
    let (node, address) = start_on("NET.80:8080", NodeOptions::default());
    assert_eq!(get(&address, "/metrics").status, 200);
    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://plain.test:8080/metrics HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    assert_eq!(read_response(&mut link).unwrap().status, 502);
}

#[test]
fn unreachable_on_workload_address() {
    let (node, address) = start(NodeOptions::default());
    assert_eq!(get(&address, "/metrics").status, 200);

    get_from("127.0.0.1", &node.addr(21, 9464), "/metrics").unwrap_err();
    node.edit_endpoint("b", json!({"generation": 2, "workload_ip": node.ip(70), "boot_token": "32".repeat(16)}));
    node.wait_for_warning("belongs to a workload");
    get_from("127.0.0.1", &address, "/metrics").unwrap_err();
    node.remove_endpoint("b");
    assert_eq!(get(&address, "/metrics").status, 200);
}

#[test]
fn accepts_only_clients_in_allow_from() {
    let sections = "[metrics]\nlisten = \"NET.70:9464\"\nallow_from = [\"NET.71/32\"]\n".to_owned();
    let node = Node::start_with(NodeOptions { sections, ..NodeOptions::default() });
    let is_served = |host| get_from(&node.ip(host), &node.template("NET.70:9464"), "/healthz").is_ok();
    wait_until("the listed client is served", || is_served(71));
    assert!(!is_served(72));
}

#[test]
fn adds_slot_to_port() {
    let (node, first) = start(NodeOptions::default());
    let _second = SecondSupervisor::start_serving(&node);
    assert_eq!(get(&first, "/readyz").status, 200);
    node.kill();
    assert_eq!(get(&node.addr(70, 9465), "/readyz").status, 200);
    get_from("127.0.0.1", &first, "/readyz").unwrap_err();
}

#[test]
fn retries_port_in_use() {
    let listen = format!("127.0.0.1:{}", free_port());
    let squatter = TcpListener::bind(&listen).unwrap();
    let (node, address) = start_on(&listen, NodeOptions::default());
    node.wait_for_warning("failed to serve metrics");
    drop(squatter);
    assert_eq!(get(&address, "/readyz").status, 200);
    assert!(!node.warnings().contains("failed to serve metrics"));
}

#[test]
fn limits_clients() {
    let (_node, address) = start(NodeOptions::default());
    assert_eq!(get(&address, "/").status, 404);

    let connect = || dial("127.0.0.1", &address).unwrap();
    for (request, status) in [
        ("POST /metrics HTTP/1.1\r\n\r\n".to_owned(), 405),
        // Exactly fills the server's buffer, since unread bytes would cause a reset.
        (format!("{:a<8192}", "GET /metrics HTTP/1.1\r\nX: "), 431),
    ] {
        let mut stream = connect();
        stream.write_all(request.as_bytes()).unwrap();
        assert_eq!(read_response(&mut stream).unwrap().status, status);
    }

    // With every slot taken, the next request is served only after an idle client has timed out.
    let idle: Vec<_> = (0..16).map(|_| connect()).collect();
    assert_eq!(get_from("127.0.0.1", &address, "/healthz").unwrap().status, 200);
    assert!(idle.into_iter().any(|mut stream| {
        stream.set_nonblocking(true).unwrap();
        stream.read(&mut [0]).is_ok()
    }));
}

/// The app takes its time after the request was sent, and the link takes its time before.
#[test]
fn tells_slow_app_from_slow_link() {
    const DELAY: Duration = Duration::from_millis(300);
    let (node, address) = start(NodeOptions::default());
    let micros = |record: &Value, field: &str| Duration::from_micros(record[field].as_u64().unwrap());
    let call = |path: &str| {
        assert_eq!(node.connect_https().round_trip(ORDER.replace("/v1/orders/42", path)).status, 200);
        node.expect_record(&[("path", path)])
    };
    let respond_after = |delay: Duration| {
        node.guest(POD_A).serve(move |mut link, _| {
            if read_request(&mut link).is_ok() {
                std::thread::sleep(delay);
                link.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").unwrap();
            }
        });
    };

    respond_after(DELAY);
    let record = call("/v1/orders/slow-app");
    assert!(micros(&record, "duration_us") - micros(&record, "sent_after_us") >= DELAY, "{record}");

    respond_after(Duration::ZERO);
    node.guest(POD_A).delay_links(DELAY);
    let record = call("/v1/orders/slow-link");
    assert!(micros(&record, "sent_after_us") >= DELAY, "{record}");

    let check = r#"nova_health_check_duration_seconds{workload="service-a",tenant="t",pod="pod-a"}"#;
    wait_until("a health check is slow", || value(&address, check).is_some_and(|time| time >= DELAY.as_secs_f64()));
}
