//! Egress from apps that run directly on the node, through Unix sockets that a real CSI broker creates in the pod's
//! directory.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use nova_identity::DevCa;
use nova_testkit::http::h2::H2Conn;
use nova_testkit::node::pair::SecondSupervisor;
use nova_testkit::node::svids;
use nova_testkit::programs::{GrpcApp, go_clients, run};
use nova_testkit::{
    GuestStream, HttpResponse, Node, NodeOptions, RULES, TIMEOUT, Upstream, has_fields, namespaces, read_request,
    wait_until, wait_until_within,
};
use nova_uds_csi::broker::{Broker, BrokerSocket, ClientIds, serve};
use serde_json::json;
use tokio::runtime::Runtime;

/// `MS_NOSYMFOLLOW` from `linux/mount.h`.
const NOSYMFOLLOW: u64 = 0x100;
const EXTRA_RULES: &str = "
  - id: u-to-plain
    tenant: t
    from: {workload: u}
    to: {external: plain.test, port: 8080, addresses: [NET.80/32]}
    http: {methods: [GET], paths: ['/v1/**']}
    tls: none
  - id: u-to-a
    tenant: t
    from: {workload: u}
    to: {workload: service-a, port: https}
    http: {methods: [GET], paths: ['/v1/**']}
  - id: u-calls
    tenant: t
    from: {workload: u}
    to: {external: grpc.test, port: 50051, addresses: [NET.80/32]}
    tls: none
    grpc: {services: [grpc.testing.TestService], methods: [EmptyCall, UnaryCall, StreamingInputCall, StreamingOutputCall, FullDuplexCall]}
";

/// A node with a socket broker and the directory of one pod, whose app runs without a guest.
struct BrokerFixture {
    node: Node,
    dir: PathBuf,
    _runtime: Runtime,
    _root: tempfile::TempDir,
}

impl BrokerFixture {
    fn start() -> Self {
        Self::with_plan(NodeOptions::default(), 10_000)
    }

    fn with_plan(plan: NodeOptions, drain_timeout_ms: u64) -> Self {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("pod-u");
        fs::create_dir(&dir).unwrap();
        let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::from_bits_retain(NOSYMFOLLOW);
        mount(Some("tmpfs"), &dir, Some("tmpfs"), flags, Some("mode=2770,nr_inodes=64")).unwrap();
        let broker = root.path().join("broker.sock");
        let socket = BrokerSocket::bind(&broker, None).unwrap();
        let runtime = Runtime::new().unwrap();
        let service = Arc::new(Broker::new(root.path().to_owned(), vec![0], ClientIds::DANGEROUS_ROOT));
        runtime.spawn(async move { serve(&socket, service).await });
        let sections = format!("[sockets]\nroot = {:?}\nbroker = {broker:?}\n", root.path());

        let hosts = vec![("grpc.test".to_owned(), "NET.80".to_owned())];
        let node = Node::start_with(NodeOptions { sections, hosts, ..plan });
        let dependencies = [("plain.test", 8080), ("service-a.t.nova", 8443), ("grpc.test", 50051)]
            .map(|(host, port)| json!({"host": host, "port": port}));
        let endpoint = json!({
            "workload_id": "u", "tenant": "t", "pod_uid": "pod-u", "generation": 1, "workload_ip": node.ip(41), "ports": [],
            "backend": {"uds": {"file": "app.sock"}}, "state": "ready", "dependencies": dependencies,
            "drain_timeout_ms": drain_timeout_ms,
        });

        node.edit_endpoint("u", endpoint);
        node.publish(&format!("{RULES}{EXTRA_RULES}"));

        let fixture = Self { node, dir, _runtime: runtime, _root: root };
        wait_until("the egress sockets are served", || {
            let sockets =
                ["mesh.sock", PLAIN_SOCKET, WORKLOAD_SOCKET, GRPC_SOCKET].map(|name| fixture.dir.join(name).exists());
            // Once the endpoint is serving, a second instance can tell that this one handles its egress.
            sockets == [true; 4] && fixture.node.stage("u").as_deref() == Some("serving")
        });

        fixture
    }

    fn get(&self, socket: &str, target: &str, host: &str) -> HttpResponse {
        get(&self.dir.join(socket), target, host)
    }
}

fn connect(socket: &Path) -> GuestStream {
    let stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    GuestStream::new(stream, false)
}

fn get(socket: &Path, target: &str, host: &str) -> HttpResponse {
    connect(socket).round_trip(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n"))
}

impl Drop for BrokerFixture {
    /// Unmounts the pod directory so that it can be removed.
    fn drop(&mut self) {
        let _ = umount2(&self.dir, MntFlags::MNT_DETACH);
    }
}

const PLAIN_SOCKET: &str = "mesh.plain.test_8080.sock";
const WORKLOAD_SOCKET: &str = "mesh.service-a.t.nova_8443.sock";
const GRPC_SOCKET: &str = "mesh.grpc.test_50051.sock";

#[test]
#[ignore = "needs user namespaces"]
fn serves_egress_on_pod_sockets() {
    if !namespaces::enter_mountns(&serves_egress_on_pod_sockets) {
        return;
    }
    let fixture = BrokerFixture::start();
    let upstream = fixture.node.plain_upstream();
    // Origin form, as sent by `curl --unix-socket`, and absolute form, as sent to a proxy.
    assert_eq!(fixture.get("mesh.sock", "/v1/one", "plain.test:8080").status, 200);
    assert_eq!(fixture.get("mesh.sock", "http://plain.test:8080/v1/two", "plain.test:8080").status, 200);
    assert_eq!(fixture.get("mesh.sock", "/secret", "plain.test:8080").status, 403, "each request should be authorized");
    assert_eq!(fixture.get("mesh.sock", "/v1/three", "other.test:8080").status, 403);
    let no_host = fixture.get("mesh.sock", "/v1/four", "localhost");
    assert_eq!(no_host.status, 400);
    assert!(no_host.text().contains("request has no host"), "{no_host:?}");

    // A dependency's socket implies the destination, so a placeholder host is accepted.
    assert_eq!(fixture.get(PLAIN_SOCKET, "/v1/five", "localhost").status, 200);
    assert_eq!(fixture.get(PLAIN_SOCKET, "/v1/six", "plain.test:8080").status, 200);
    let status = fixture.get(PLAIN_SOCKET, "/v1/seven", "other.test").status;
    assert_eq!(status, 400, "a conflicting host should be rejected");
    assert_eq!(fixture.get(PLAIN_SOCKET, "/v1/eight", "docker").status, 200, "a placeholder host should be accepted");
    assert_eq!(fixture.get(PLAIN_SOCKET, "http://unix/v1/nine", "unix").status, 200);
    // The same holds for HTTP/2. The target is a workload because a plaintext external host would be dialed with HTTP/2
    // too.
    let names = ["/run/app/mesh.sock", "%2Frun%2Fapp%2Fmesh.sock", "localhost", "unix"];
    for authority in names.map(Some).into_iter().chain([None]) {
        let mut h2 = H2Conn::client(connect(&fixture.dir.join(WORKLOAD_SOCKET)));
        let authority_field = authority.map(|authority| (":authority", authority));
        let fields = [(":method", "GET"), (":scheme", "http"), (":path", "/v1/h2")];
        h2.headers(1, &fields.into_iter().chain(authority_field).collect::<Vec<_>>(), true);
        assert_eq!(h2.read_response(1).status(), 200, "{authority:?}");
    }
    let requests = upstream.received();
    assert_eq!(requests.len(), 6, "{requests:?}");
    let has_real_host = |request: &String| request.to_ascii_lowercase().contains("\r\nhost: plain.test:8080\r\n");
    assert!(requests.iter().all(has_real_host), "the upstream should see its own host name: {requests:?}");
    fixture.node.expect_records(11, &[("workload", "u"), ("kind", "request"), ("reason", "rule")]);

    fixture.node.remove_endpoint("u");
    wait_until_within(3 * TIMEOUT, "the sockets are removed", || !fixture.dir.join("mesh.sock").exists());
}

#[test]
#[ignore = "needs user namespaces"]
fn shares_socket_between_instances() {
    if !namespaces::enter_mountns(&shares_socket_between_instances) {
        return;
    }

    let fixture = BrokerFixture::start();
    let _upstream = fixture.node.plain_upstream();
    let second = SecondSupervisor::start_serving(&fixture.node);
    wait_until("the second instance serves the app", || {
        second.endpoint("u").is_some_and(|endpoint| endpoint["stage"] != "waiting")
    });

    let assert_ok = || assert_eq!(fixture.get("mesh.sock", "/v1/one", "plain.test:8080").status, 200);
    let is_allowed_request = |record: &serde_json::Value| {
        has_fields(record, &[("workload", "u"), ("kind", "request"), ("verdict", "allow")])
    };
    wait_until("the second instance handles a request", || {
        assert_ok();
        second.audit_records().iter().any(is_allowed_request)
    });

    // A frozen instance must not delay connections.
    fixture.node.freeze();
    (0..20).for_each(|_| assert_ok());
    fixture.node.signal(Signal::SIGCONT);
    second.kill();
    (0..20).for_each(|_| assert_ok());
}

/// Writes SVIDs for all workloads, except that the second instance gets none for u.
fn write_svids(dir: &Path, ca: &DevCa) {
    svids::write_all(dir, ca);
    if !dir.ends_with("b") {
        svids::write_pair(dir, "u", &svids::issue_for(ca, "u"));
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn unready_instance_defers_to_peer() {
    if !namespaces::enter_mountns(&unready_instance_defers_to_peer) {
        return;
    }

    let fixture = BrokerFixture::with_plan(NodeOptions { prepare: write_svids, ..svids::node_config() }, 10_000);
    let _upstream = fixture.node.plain_upstream();
    let status = || fixture.get("mesh.sock", "/v1/one", "plain.test:8080").status;

    // The first instance keeps its active bundle.
    fixture.node.write_bundle(b"no bundle");
    let second = SecondSupervisor::start(&fixture.node);
    let is_waiting = || second.endpoint("u").is_some_and(|endpoint| endpoint["reason"] == "waiting_for_svid");
    wait_until("the second instance waits for the SVID", is_waiting);
    assert!((0..20).all(|_| status() == 200));

    svids::write_pair(&second.dir, "u", &svids::issue_for(&fixture.node.ca, "u"));
    wait_until("the SVID is loaded", || second.endpoint("u").is_some_and(|endpoint| endpoint["stage"] != "waiting"));
    assert!((0..20).all(|_| status() == 200));

    fixture.node.kill();
    assert_eq!(status(), 503, "the last instance should return an error rather than hang");
}

/// Runs `work` while apps send requests continuously, and asserts that every request succeeds.
fn with_background_traffic(fixture: &mut BrokerFixture, work: impl FnOnce(&mut Node)) {
    let _upstream = Upstream::start(&fixture.node.addr(80, 8080), |mut stream| {
        while read_request(&mut stream).is_ok() {
            // Delay responses so that some requests are always in flight.
            thread::sleep(Duration::from_millis(100));
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });

    let socket = fixture.dir.join("mesh.sock");
    let stop = AtomicBool::new(false);

    // The deadline stops the apps if `work` panics.
    let deadline = Instant::now() + 5 * TIMEOUT;
    let app = || {
        while !stop.load(Ordering::Relaxed) && Instant::now() < deadline {
            assert_eq!(get(&socket, "/v1/one", "plain.test:8080").status, 200);
        }
    };

    thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(app);
        }
        work(&mut fixture.node);
        stop.store(true, Ordering::Relaxed);
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn hands_over_to_peer_on_shutdown() {
    if !namespaces::enter_mountns(&hands_over_to_peer_on_shutdown) {
        return;
    }

    let mut fixture = BrokerFixture::with_plan(NodeOptions::default(), 600_000);
    let second = SecondSupervisor::start_serving(&fixture.node);
    wait_until("the second serves the app", || {
        second.endpoint("u").is_some_and(|endpoint| endpoint["stage"] != "waiting")
    });

    with_background_traffic(&mut fixture, |node| {
        wait_until("both instances have connections", || {
            node.open_connections("u") > 0 && second.open_connections("u") > 0
        });
        node.terminate();
        assert_eq!(node.wait_exit(), Some(0));
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn queues_connections_during_restart() {
    if !namespaces::enter_mountns(&queues_connections_during_restart) {
        return;
    }
    with_background_traffic(&mut BrokerFixture::with_plan(NodeOptions::default(), 4_000), |node| {
        wait_until("the apps connect", || node.open_connections("u") > 0);
        node.terminate();
        assert_eq!(node.wait_exit(), Some(0));
        node.restart();
        wait_until("the apps reconnect", || node.open_connections("u") > 0);
    });
}

#[test]
#[ignore = "needs user namespaces and interop tools (the Go clients)"]
fn serves_grpc_client_with_unix_target() {
    if !namespaces::enter_mountns(&serves_grpc_client_with_unix_target) {
        return;
    }

    let program = go_clients();
    let fixture = BrokerFixture::start();
    let _app = GrpcApp::start(&program, &fixture.node.addr(80, 50051));
    let target = format!("unix://{}", fixture.dir.join(GRPC_SOCKET).display());
    let results = run(fixture.node.dir.path(), Command::new(&program).args(["grpc", "--url", &target])).json_lines();
    assert!(results.len() > 12 && results.iter().all(|record| record["error"].is_null()), "{results:#?}");

    let denials: Vec<_> = results.iter().filter(|record| !record["code"].is_null()).collect();
    assert!(denials.len() == 4 && denials.iter().all(|record| record["code"] == 7), "{denials:#?}");
}
