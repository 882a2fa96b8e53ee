//! Upstream connections that stay open between sparse calls: HTTP/2, and those between supervisors.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use nova_supervisor::protocol::preamble::Hello;
use nova_testkit::http::h2::{Event, H2Conn};
use nova_testkit::node::svids;
use nova_testkit::upstream::tls::{TlsUpstream, serve_h2};
use nova_testkit::{
    AppLog, GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, TlsClient, Upstream, dial, read_request,
    read_response, serve_ok, wait_until, yaml_patch,
};
use serde_json::{Value, json};

use super::support::{Channel, OK_HEAD, RPC, options};
use crate::credentials::support as credentials;

const RPC_PORT: u16 = 50051;
/// Longer than a connection to any other HTTP/1.1 server is kept.
const LONG_PAUSE: Duration = Duration::from_secs(5);
/// Longer than a connection is used without a probe, which on a busy machine counts from well after the response.
const SHORT_PAUSE: Duration = Duration::from_millis(2500);
/// How long a callee must keep a supervisor's idle connection.
const MIN_IDLE_TIME: Duration = Duration::from_secs(2);
const ORDER: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
const PROBE: &str = "OPTIONS * HTTP/1.1\r\nHost: nova\r\nx-nova-probe: 1\r\n\r\n";

/// The reaction of a [`LoadBalancer`] to data on a connection that it has forgotten.
#[derive(Clone, Copy, Debug)]
enum Forgotten {
    Discard,
    Close,
}

/// A TCP proxy that can forget its connections. Its kernel still answers keepalive probes.
struct LoadBalancer {
    listener: Upstream,
    epoch: Arc<AtomicUsize>,
}

impl LoadBalancer {
    fn start(address: &str, backend: String, forgotten: Forgotten) -> Self {
        let epoch = Arc::new(AtomicUsize::new(0));
        let current = Arc::clone(&epoch);

        let listener = Upstream::start(address, move |mut client| {
            let opened_in = current.load(Ordering::SeqCst);
            let mut server = TcpStream::connect(&backend).unwrap();
            let mut responses = server.try_clone().unwrap();
            let mut to_client = client.try_clone().unwrap();
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut responses, &mut to_client);
                let _ = to_client.shutdown(Shutdown::Both);
            });

            let mut buffer = [0; 4096];
            while let Ok(len @ 1..) = client.read(&mut buffer) {
                match forgotten {
                    _ if current.load(Ordering::SeqCst) == opened_in => drop(server.write_all(&buffer[..len])),
                    Forgotten::Discard => {}
                    Forgotten::Close => break,
                }
            }
            let _ = server.shutdown(Shutdown::Both);
        });

        Self { listener, epoch }
    }
}

/// Calls from x that cannot be retried: to both ports of service-a, and to an external HTTP/2 server. Each passes through
/// its own load balancer.
struct Calls {
    node: Node,
    balancers: [LoadBalancer; 3],
    link: GuestStream,
    channel: Channel,
    external: TlsUpstream,
    count: usize,
}

impl Calls {
    fn start(forgotten: Forgotten) -> Self {
        let options = options().edit_rule("x-to-api", json!({"http": {"methods": ["POST"]}}));
        let node = Node::start_with(options.with_host("service-a.t.nova", "NET.70"));
        node.guest(POD_A).serve(serve_app);

        let external = TlsUpstream::start_ok(&node.addr(81, 9443), node.web_tls_config("api.test", &["h2"]));
        let balancers = [(70, 21, HTTPS_PORT), (70, 21, RPC_PORT), (80, 81, 9443)]
            .map(|(front, back, port)| LoadBalancer::start(&node.addr(front, port), node.addr(back, port), forgotten));

        let link = node.connect_proxy(POD_X);
        let channel = Channel::open(&node, RPC);
        Self { node, balancers, link, channel, external, count: 0 }
    }

    #[track_caller]
    fn call_each(&mut self) {
        for host in ["service-a.t.nova:8443", "api.test:9443"] {
            let request =
                format!("POST http://{host}/v1/orders/1 HTTP/1.1\r\nHost: {host}\r\nContent-Length: 1\r\n\r\nx");
            assert_eq!(self.link.round_trip(request).status, 200, "{host}");
        }
        assert_eq!(self.channel.call(), "0");

        self.count += 1;
        assert_eq!(self.node.app_requests().len(), 2 * self.count, "each call should arrive once");
        assert_eq!(self.external.log.requests().len(), self.count, "each call should arrive once");
    }

    fn connections(&self) -> [usize; 3] {
        self.balancers.each_ref().map(|balancer| balancer.listener.accepted())
    }
}

/// Serves both ports of service-a, and records each call.
fn serve_app(link: GuestStream, app: &AppLog) {
    if !link.target.contains("18051") {
        return serve_ok(link, app);
    }

    let Ok(mut h2) = H2Conn::server(link) else { return };
    while let Ok(event) = h2.next_event() {
        if let Event::Data { stream, end: true, .. } | Event::Headers { stream, end: true, .. } = event {
            app.record("gRPC\r\n\r\n");
            h2.headers(stream, OK_HEAD, false);
            h2.headers(stream, &[("grpc-status", "0")], true);
        }
    }
}

#[test]
fn sparse_calls_share_connections() {
    let mut calls = Calls::start(Forgotten::Close);
    calls.call_each();
    for pause in [SHORT_PAUSE, LONG_PAUSE] {
        std::thread::sleep(pause);
        calls.call_each();
    }

    assert_eq!(calls.connections(), [1; 3]);
    let records = calls.node.expect_records(6, &[("direction", "ingress"), ("kind", "request")]);
    assert!(records.iter().all(|record| record["method"] == "POST"), "a probe is not a call: {records:#?}");
}

#[test]
fn survives_silently_dropped_connections() {
    for forgotten in [Forgotten::Close, Forgotten::Discard] {
        let mut calls = Calls::start(forgotten);
        calls.call_each();

        for balancer in &calls.balancers {
            balancer.epoch.fetch_add(1, Ordering::SeqCst);
        }
        std::thread::sleep(SHORT_PAUSE);

        calls.call_each();
        assert_eq!(calls.connections(), [2; 3], "{forgotten:?}");
    }
}

fn ejections(node: &Node) -> u64 {
    node.sum_by("nova_upstream_ejections_total", &["reason"]).get("upstream_timeout").copied().unwrap_or(0)
}

#[test]
fn unanswered_probe_ejects_address() {
    let mut calls = Calls::start(Forgotten::Discard);
    calls.call_each();

    for balancer in &calls.balancers {
        balancer.epoch.fetch_add(1, Ordering::SeqCst);
    }
    std::thread::sleep(SHORT_PAUSE);

    calls.call_each();
    assert_eq!(ejections(&calls.node), 3);
}

#[test]
fn abandoned_probes_eject_address() {
    const CONNECTIONS: usize = 6;

    let node = Node::start_with(NodeOptions { workers: 1, ..options().with_host("service-a.t.nova", "NET.70") });
    let balancer = LoadBalancer::start(&node.addr(70, HTTPS_PORT), node.addr(21, HTTPS_PORT), Forgotten::Discard);
    let request = ORDER.replace("/v1", "http://service-a.t.nova:8443/v1");

    let burst = Barrier::new(CONNECTIONS);
    node.guest(POD_A).serve(move |mut link, _| {
        let Ok(_) = read_request(&mut link) else { return };
        burst.wait();
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
    });

    let send = || {
        let mut link = node.connect_proxy(POD_X);
        link.send(&request);
        link
    };
    for mut link in [(); CONNECTIONS].map(|()| send()) {
        assert_eq!(read_response(&mut link).unwrap().status, 200);
    }

    balancer.epoch.fetch_add(1, Ordering::SeqCst);
    std::thread::sleep(SHORT_PAUSE);

    // The supervisor notices each of these clients' departure after a second, before the probe has timed out.
    (0..3).for_each(|_| drop(send()));
    wait_until("the address is ejected", || ejections(&node) == 1);
}

/// Connects to service-a as the supervisor of x.
fn connect_as_supervisor(node: &Node) -> TlsClient {
    let mut client = node.connect_alpn(&node.svid("x"), HTTPS_PORT, &["nova/1"]).unwrap();
    client.send(Hello { call_id: String::new(), forwards_requests: true, has_alternatives: false }.encode());
    client.read_exact(&mut [0]).unwrap();
    client
}

#[test]
fn answers_probes_only_from_supervisors() {
    let node = Node::start();
    let mut supervisor = connect_as_supervisor(&node);
    assert_eq!(supervisor.round_trip(PROBE).status, 200);
    assert_eq!(supervisor.round_trip(ORDER).status, 200);

    assert_eq!(node.connect_https().round_trip(PROBE).status, 403);
    assert_eq!(node.app_requests().len(), 1);
}

#[test]
fn app_cannot_send_probe() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-a", json!({"http": {"methods": ["OPTIONS"]}})));

    let request = "OPTIONS http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: a\r\nX-Nova-Probe: 1\r\n\r\n";
    assert_eq!(node.send_egress(request).status, 200);
    assert_eq!(node.app_requests().len(), 1, "the callee should decide and forward the request");
}

/// Checks that `provoke` closes a supervisor's connection, but not while a request may arrive without a probe.
#[track_caller]
fn assert_closes_after_min_idle_time<T>(limits: Value, provoke: impl FnOnce(&Node) -> T) {
    let node = Node::start_with(NodeOptions::default().with_limits("service-a", limits));
    let mut supervisor = connect_as_supervisor(&node);

    let start = Instant::now();
    let response = supervisor.round_trip(ORDER);
    assert_eq!(response.status, 200);

    let _held = provoke(&node);
    assert!(supervisor.is_closed());

    let was_announced = response.header("connection").as_deref() == Some("close");
    assert!(was_announced || start.elapsed() >= MIN_IDLE_TIME, "closed after {:?}", start.elapsed());
}

#[test]
fn short_idle_timeout_waits_for_supervisor() {
    assert_closes_after_min_idle_time(json!({"idle_timeout_ms": 200}), |_| ());
}

#[test]
fn max_lifetime_waits_for_supervisor() {
    assert_closes_after_min_idle_time(json!({"max_lifetime_ms": 1000, "close_at_max_lifetime": true}), |_| ());
}

#[test]
fn eviction_waits_for_supervisor() {
    // Another source may evict a connection of any age.
    let connect = |node: &Node| dial(&node.ip(99), &node.addr(21, HTTPS_PORT)).unwrap();
    assert_closes_after_min_idle_time(json!({"max_connections": 1}), connect);
}

#[test]
fn drain_waits_for_supervisor() {
    assert_closes_after_min_idle_time(json!({}), |node| {
        node.edit_endpoint("service-a", json!({"terminating": true}));
        node.drain("service-a");
    });
}

#[test]
fn retiring_connection_forwards_no_upgrade() {
    let limits = json!({"max_lifetime_ms": 500, "close_at_max_lifetime": true});
    let options = NodeOptions::default().edit_rule("x-to-a", json!({"upgrade": ["websocket"]}));
    let node = Node::start_with(options.with_limits("service-a", limits));
    let mut supervisor = connect_as_supervisor(&node);
    assert_eq!(supervisor.round_trip(ORDER).status, 200);

    std::thread::sleep(Duration::from_millis(1200));
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let _ = supervisor.write_all(format!("{}\r\n{upgrade}", ORDER.trim_end()).as_bytes());

    assert!(supervisor.is_closed());
    assert_eq!(node.app_requests().len(), 1);
}

/// Some servers, such as that of Node.js 20, exit only once their HTTP/2 connections have closed.
#[test]
fn terminating_app_loses_idle_connection() {
    let node = Node::start_with(options());
    let closed = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&closed);

    node.guest(POD_A).serve(move |link, _| {
        // Health checks open connections too, but make no calls.
        let calls = AppLog::default();
        serve_app(link, &calls);
        counter.fetch_add(calls.requests().len(), Ordering::SeqCst);
    });
    assert_eq!(Channel::open(&node, RPC).call(), "0");

    node.edit_endpoint("service-a", json!({"terminating": true}));
    wait_for_early_close(|| closed.load(Ordering::SeqCst) > 0);
}

/// Waits for a close that the idle timeout of a minute cannot explain.
#[track_caller]
fn wait_for_early_close(is_closed: impl Fn() -> bool) {
    let start = Instant::now();
    wait_until("the connection is closed", || {
        assert!(start.elapsed() < Duration::from_secs(30), "the connection is still open");
        is_closed()
    });
}

fn remove_rule(node: &Node, id: &str) {
    node.publish(&yaml_patch::edit_rule(&credentials::plan().rules, id, json!(null)));
}

/// Checks that `change` closes an idle HTTP/2 connection that has carried a credential.
#[track_caller]
fn assert_closes_idle_connection(change: impl FnOnce(&Node)) {
    let node = Node::start_with(credentials::plan());
    let closed = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&closed);

    let config = node.web_tls_config("bearer.test", &["h2"]);
    let _host = TlsUpstream::start(&credentials::address(&node, "bearer"), config, move |connection, tls| {
        serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
        counter.fetch_add(1, Ordering::SeqCst);
    });

    let mut link = node.connect_proxy(POD_X);
    let request = credentials::get("bearer.test", "/v1/x", "");
    assert_eq!(link.round_trip(&request).text(), "0");

    remove_rule(&node, "x-to-a");
    std::thread::sleep(SHORT_PAUSE);
    assert_eq!(link.round_trip(&request).text(), "0", "an unrelated bundle should keep the connection");

    change(&node);
    wait_for_early_close(|| closed.load(Ordering::SeqCst) == 1);
}

#[test]
fn revocation_closes_idle_connection() {
    assert_closes_idle_connection(|node| remove_rule(node, "to-bearer"));
}

#[test]
fn rotated_credential_closes_idle_connection() {
    let rotate = |node: &Node| credentials::write_secret(node.dir.path(), "bearer", "another-value");
    assert_closes_idle_connection(rotate);
}

#[test]
fn removed_credential_closes_idle_connection() {
    let remove = |node: &Node| std::fs::remove_file(node.dir.path().join("secrets/bearer")).unwrap();
    assert_closes_idle_connection(remove);
}

#[test]
fn replaced_svid_closes_idle_connection() {
    let options = svids::node_config();
    let endpoints = format!("trust_domain: prod.test\n{}", options.endpoints);
    let node = Node::start_with(NodeOptions { endpoints, ..options });

    let request = "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";
    assert_eq!(node.send_egress(request).status, 200);

    svids::write_pair(node.dir.path(), "x", &svids::issue_for(&node.ca, "x"));
    wait_for_early_close(|| node.open_connections("service-a") == 0);
}
