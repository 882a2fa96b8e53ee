//! Apps of the node itself that call out on the sockets in the folder of their pod, which a real broker makes.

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
use nova_supervisor::identity::DevCa;
use nova_testkit::h2::H2;
use nova_testkit::pair::Second;
use nova_testkit::programs::{GrpcApp, go_clients, run};
use nova_testkit::{
    Answer, Link, Node, PATIENCE, Plan, RULES, Upstream, is, read_answer, read_request, svids, unshared, until,
    until_within,
};
use nova_uds_csi::broker::{Broker, BrokerSocket, ClientIds, serve};
use serde_json::json;
use tokio::runtime::Runtime;

/// `MS_NOSYMFOLLOW` of `linux/mount.h`.
const NOSYMFOLLOW: u64 = 0x100;
const MORE: &str = "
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

/// A node with a broker, and the folder of a pod on it whose app runs without a guest.
struct World {
    node: Node,
    folder: PathBuf,
    #[allow(dead_code, reason = "the broker serves while it lives")]
    runtime: Runtime,
    #[allow(dead_code, reason = "holds the folders")]
    root: tempfile::TempDir,
}

impl World {
    fn start() -> Self {
        Self::with(Plan::default(), 10_000)
    }

    fn with(plan: Plan, drain_timeout_ms: u64) -> Self {
        let root = tempfile::tempdir().expect("a folder");
        let folder = root.path().join("pod-u");
        fs::create_dir(&folder).expect("made");
        let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::from_bits_retain(NOSYMFOLLOW);
        mount(Some("tmpfs"), &folder, Some("tmpfs"), flags, Some("mode=2770,nr_inodes=64")).expect("mounted");
        let broker = root.path().join("broker.sock");
        let socket = BrokerSocket::bind(&broker, None).expect("bound");
        let runtime = Runtime::new().expect("a runtime");
        let answering = Arc::new(Broker::new(root.path().to_owned(), vec![0], ClientIds::DANGEROUS_ROOT));
        runtime.spawn(async move { serve(&socket, answering).await });
        let sections = format!("[sockets]\nroot = {:?}\nbroker = {broker:?}\n", root.path());
        let hosts = vec![("grpc.test".to_owned(), "NET.80".to_owned())];
        let node = Node::with(Plan { sections, hosts, ..plan });
        let dependencies = [("plain.test", 8080), ("service-a.t.nova", 8443), ("grpc.test", 50051)]
            .map(|(host, port)| json!({"host": host, "port": port}));
        let row = json!({
            "workload_id": "u", "tenant": "t", "pod_uid": "pod-u", "generation": 1, "workload_ip": node.ip(41), "ports": [],
            "backend": {"uds": {"file": "app.sock"}}, "state": "ready", "dependencies": dependencies,
            "drain_timeout_ms": drain_timeout_ms,
        });
        node.edit_endpoint("u", row);
        node.publish(&format!("{RULES}{MORE}"));
        let world = Self { node, folder, runtime, root };
        until("the app can call out", || {
            let sockets = ["mesh.sock", PLAIN, WORKLOAD, GRPC].map(|name| world.folder.join(name).exists());
            // From then on another instance knows that its calls are served here.
            sockets == [true; 4] && world.node.stage("u").as_deref() == Some("serving")
        });
        world
    }

    fn call(&self, socket: &str) -> Link {
        call(&self.folder.join(socket))
    }

    fn get(&self, socket: &str, target: &str, host: &str) -> Answer {
        get(&self.folder.join(socket), target, host)
    }
}

fn call(socket: &Path) -> Link {
    let stream = UnixStream::connect(socket).expect("somebody accepts");
    stream.set_read_timeout(Some(PATIENCE)).expect("set");
    Link::new(stream, false)
}

fn get(socket: &Path, target: &str, host: &str) -> Answer {
    let mut link = call(socket);
    link.send(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    read_answer(&mut link).expect("an answer")
}

impl Drop for World {
    /// Without its mount, the folder can be removed.
    fn drop(&mut self) {
        let _ = umount2(&self.folder, MntFlags::MNT_DETACH);
    }
}

const PLAIN: &str = "mesh.plain.test_8080.sock";
const WORKLOAD: &str = "mesh.service-a.t.nova_8443.sock";
const GRPC: &str = "mesh.grpc.test_50051.sock";

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_of_the_node_calls_out_on_its_sockets_as_a_server_is_called() {
    if !unshared::inside_with_mounts(&an_app_of_the_node_calls_out_on_its_sockets_as_a_server_is_called) {
        return;
    }
    let world = World::start();
    let upstream = Upstream::http(&format!("{}:8080", world.node.ip(80)));
    // As curl does with --unix-socket, and as a client that knows a proxy.
    assert_eq!(world.get("mesh.sock", "/v1/one", "plain.test:8080").status, 200);
    assert_eq!(world.get("mesh.sock", "http://plain.test:8080/v1/two", "plain.test:8080").status, 200);
    assert_eq!(world.get("mesh.sock", "/secret", "plain.test:8080").status, 403, "each request is decided");
    assert_eq!(world.get("mesh.sock", "/v1/three", "other.test:8080").status, 403);
    let nowhere = world.get("mesh.sock", "/v1/four", "localhost");
    assert_eq!(nowhere.status, 400);
    assert!(nowhere.text().contains("names no host"), "{nowhere:?}");

    // The socket of a dependency leads there, whatever its client knows.
    assert_eq!(world.get(PLAIN, "/v1/five", "localhost").status, 200);
    assert_eq!(world.get(PLAIN, "/v1/six", "plain.test:8080").status, 200);
    assert_eq!(world.get(PLAIN, "/v1/seven", "other.test").status, 400, "a host that it does not lead to");
    assert_eq!(world.get(PLAIN, "/v1/eight", "docker").status, 200, "a name that only fills the URL");
    assert_eq!(world.get(PLAIN, "http://unix/v1/nine", "unix").status, 200);
    // In HTTP/2 too. Hosts outside without TLS are then called in HTTP/2, workloads as their port says.
    let names = ["/run/app/mesh.sock", "%2Frun%2Fapp%2Fmesh.sock", "localhost", "unix"];
    for authority in names.map(Some).into_iter().chain([None]) {
        let mut h2 = H2::client(world.call(WORKLOAD));
        let named = authority.map(|authority| (":authority", authority));
        let fields = [(":method", "GET"), (":scheme", "http"), (":path", "/v1/h2")];
        h2.headers(1, &fields.into_iter().chain(named).collect::<Vec<_>>(), true);
        assert_eq!(h2.reply(1).status(), 200, "{authority:?}");
    }
    let seen = upstream.seen();
    assert_eq!(seen.len(), 6, "{seen:?}");
    let is_named = |request: &String| request.to_ascii_lowercase().contains("\r\nhost: plain.test:8080\r\n");
    assert!(seen.iter().all(is_named), "the destination reads its own name: {seen:?}");
    world.node.audited(11, |line| is(line, &[("workload", "u"), ("kind", "request"), ("reason", "rule")]));

    world.node.remove_endpoint("u");
    until_within(3 * PATIENCE, "the sockets go with the endpoint", || !world.folder.join("mesh.sock").exists());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn two_supervisors_accept_on_one_socket_and_either_may_go() {
    if !unshared::inside_with_mounts(&two_supervisors_accept_on_one_socket_and_either_may_go) {
        return;
    }
    let world = World::start();
    let _upstream = Upstream::http(&format!("{}:8080", world.node.ip(80)));
    let second = Second::beside(&world.node);
    until("the second serves the app", || second.endpoint("u").is_some_and(|row| row["stage"] != "waiting"));
    let ask = || assert_eq!(world.get("mesh.sock", "/v1/one", "plain.test:8080").status, 200);
    let asked = |line: &serde_json::Value| is(line, &[("workload", "u"), ("kind", "request"), ("verdict", "allow")]);
    until("the second has its share", || {
        ask();
        second.audit().iter().any(asked)
    });
    // Who accepts nothing keeps nobody waiting.
    world.node.freeze();
    (0..20).for_each(|_| ask());
    world.node.signal(Signal::SIGCONT);
    second.kill();
    (0..20).for_each(|_| ask());
}

/// SVIDs of all workloads. The second instance has none of u.
fn put_svids(dir: &Path, ca: &DevCa) {
    svids::put_all(dir, ca);
    if !dir.ends_with("b") {
        svids::put(dir, "u", &svids::of(ca, "u"));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn who_cannot_serve_calls_of_an_app_leaves_them_to_who_can() {
    if !unshared::inside_with_mounts(&who_cannot_serve_calls_of_an_app_leaves_them_to_who_can) {
        return;
    }
    let world = World::with(Plan { prepare: put_svids, ..svids::plan() }, 10_000);
    let _upstream = Upstream::http(&format!("{}:8080", world.node.ip(80)));
    let status = || world.get("mesh.sock", "/v1/one", "plain.test:8080").status;
    // The first one goes on with the bundle that it has.
    world.node.put_bundle(b"no bundle");
    let second = Second::start(&world.node);
    let is_waiting = || second.endpoint("u").is_some_and(|row| row["reason"] == "waiting_for_svid");
    until("the second has no SVID for the app", is_waiting);
    assert!((0..20).all(|_| status() == 200));
    svids::put(&second.dir, "u", &svids::of(&world.node.ca, "u"));
    until("it has one, and no policy", || second.endpoint("u").is_some_and(|row| row["stage"] != "waiting"));
    assert!((0..20).all(|_| status() == 200));
    world.node.kill();
    assert_eq!(status(), 503, "an answer that says why is better than none");
}

/// Does `work` while apps call without a pause. Each of their calls must be answered.
fn while_apps_call(world: &mut World, work: impl FnOnce(&mut Node)) {
    let _upstream = Upstream::start(&format!("{}:8080", world.node.ip(80)), |mut stream| {
        while read_request(&mut stream).is_ok() {
            // So that some calls are open at any time.
            thread::sleep(Duration::from_millis(100));
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let (socket, is_over) = (world.folder.join("mesh.sock"), AtomicBool::new(false));
    // Also when the work fails.
    let end = Instant::now() + 5 * PATIENCE;
    let app = || {
        while !is_over.load(Ordering::Relaxed) && Instant::now() < end {
            assert_eq!(get(&socket, "/v1/one", "plain.test:8080").status, 200);
        }
    };
    thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(app);
        }
        work(&mut world.node);
        is_over.store(true, Ordering::Relaxed);
    });
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn who_stops_leaves_calls_of_apps_to_the_other_one_and_ends_soon() {
    if !unshared::inside_with_mounts(&who_stops_leaves_calls_of_apps_to_the_other_one_and_ends_soon) {
        return;
    }
    let mut world = World::with(Plan::default(), 600_000);
    let second = Second::beside(&world.node);
    until("the second serves the app", || second.endpoint("u").is_some_and(|row| row["stage"] != "waiting"));
    while_apps_call(&mut world, |node| {
        until("both have calls", || node.open("u") > 0 && second.open("u") > 0);
        node.terminate();
        assert_eq!(node.wait_exit(), Some(0));
    });
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn calls_of_apps_wait_while_the_only_instance_is_replaced() {
    if !unshared::inside_with_mounts(&calls_of_apps_wait_while_the_only_instance_is_replaced) {
        return;
    }
    while_apps_call(&mut World::with(Plan::default(), 4_000), |node| {
        until("there are calls", || node.open("u") > 0);
        node.terminate();
        assert_eq!(node.wait_exit(), Some(0));
        node.restart();
        until("there are calls again", || node.open("u") > 0);
    });
}

#[test]
#[ignore = "interop: needs the Go clients and user namespaces"]
fn a_grpc_client_of_a_unix_target_works_as_it_is() {
    if !unshared::inside_with_mounts(&a_grpc_client_of_a_unix_target_works_as_it_is) {
        return;
    }
    let program = go_clients();
    let world = World::start();
    let _app = GrpcApp::start(&program, &format!("{}:50051", world.node.ip(80)));
    let target = format!("unix://{}", world.folder.join(GRPC).display());
    let said = run(world.node.dir.path(), Command::new(&program).args(["grpc", "--url", &target])).lines();
    assert!(said.len() > 12 && said.iter().all(|line| line["error"].is_null()), "{said:#?}");
    let denials: Vec<_> = said.iter().filter(|line| !line["code"].is_null()).collect();
    assert!(denials.len() == 4 && denials.iter().all(|line| line["code"] == 7), "{denials:#?}");
}
