//! Apps that run directly on the node and listen on a Unix socket in their pod's directory.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use nova_testkit::http::h2::{Event, H2Conn};
use nova_testkit::{
    AppLog, GuestStream, HTTPS_PORT, Node, NodeOptions, RAW_PORT, RULES, TIMEOUT, TlsClient, client_config, dial,
    read_request, serve_ok, wait_until,
};
use serde_json::{Value, json};

const POD: &str = "pod-u";
const RPC: u16 = 50051;
const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: u.t.nova\r\n\r\n";
const EXTRA_RULES: &str = "
  - id: x-to-u
    tenant: t
    from: {workload: x}
    to: {workload: u, port: https}
    http: {methods: [GET], paths: ['/v1/orders/**']}
  - id: x-to-u-rpc
    tenant: t
    from: {workload: x}
    to: {workload: u, port: rpc}
    grpc: {services: [orders.v1.Orders], methods: [Get]}
  - id: outside-to-u-raw
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: u, port: raw}
";

/// Starts a node with the given `[sockets]` section and workload u, whose app is not yet running.
fn start(sockets: &str) -> Node {
    let node = Node::start_with(NodeOptions { sections: sockets.to_owned(), ..NodeOptions::default() });
    let ports = json!([
        {"name": "https", "port": HTTPS_PORT, "mode": "mtls", "protocol": "http"},
        {"name": "rpc", "port": RPC, "mode": "mtls", "protocol": "grpc"},
        {"name": "raw", "port": RAW_PORT, "mode": "tcp", "protocol": "tcp"},
    ]);

    let endpoint = json!({
        "workload_id": "u", "tenant": "t", "pod_uid": POD, "generation": 1, "workload_ip": node.ip(41), "ports": ports,
        "backend": {"uds": {"file": "app.sock"}}, "state": "ready", "drain_timeout_ms": 8000,
    });

    node.edit_endpoint("u", endpoint);
    node.publish(&format!("{RULES}{EXTRA_RULES}"));
    node
}

/// A `[sockets]` section rooted in the test directory, on any file system.
const SOCKETS_CONFIG: &str = "[sockets]\nroot = \"sockets\"\nany_file_system = true\n";

fn pod_dir(node: &Node) -> PathBuf {
    node.dir.path().join("sockets").join(POD)
}

/// An app that listens on a Unix socket until dropped. Like a real app, it leaves the socket file behind.
struct SocketApp {
    path: PathBuf,
    app: Arc<AppLog>,
    stop: Arc<AtomicBool>,
    accept_thread: Option<JoinHandle<()>>,
}

impl SocketApp {
    fn start(dir: &Path, serve: fn(GuestStream, &AppLog)) -> Self {
        Self::bind(&dir.join("app.sock"), serve)
    }

    fn bind(path: &Path, serve: fn(GuestStream, &AppLog)) -> Self {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let _removed = fs::remove_file(path);
        let listener = UnixListener::bind(path).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
        let app = Arc::<AppLog>::default();
        let stop = Arc::<AtomicBool>::default();

        let shared = Arc::clone(&app);
        let stopped = Arc::clone(&stop);
        let accept_thread = std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if stopped.load(Ordering::SeqCst) {
                    return;
                }
                stream.set_read_timeout(Some(3 * TIMEOUT)).unwrap();
                let app = Arc::clone(&shared);
                std::thread::spawn(move || serve(GuestStream::new(stream, false), &app));
            }
        });
        Self { path: path.to_owned(), app, stop, accept_thread: Some(accept_thread) }
    }
}

impl Drop for SocketApp {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        let _wakeup = UnixStream::connect(&self.path);
        let _ = self.accept_thread.take().map(JoinHandle::join);
    }
}

fn explain(node: &Node) -> Value {
    node.admin(&json!({"op": "explain_socket", "pod": POD})).unwrap()
}

fn connect_tls(node: &Node, port: u16, protocol: &str) -> TlsClient {
    let mut tls_config = rustls::ClientConfig::clone(&client_config(Some(&node.svid("x"))));
    tls_config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    let tcp = dial(&node.ip(99), &node.addr(41, port)).unwrap();
    TlsClient::handshake(tcp, Arc::new(tls_config), "u.t.nova").unwrap()
}

fn get(node: &Node) -> u16 {
    connect_tls(node, HTTPS_PORT, "http/1.1").round_trip(GET).status
}

/// A minimal gRPC server. Health checks connect without sending anything.
fn serve_grpc(link: GuestStream, _: &AppLog) {
    let Ok(mut h2) = H2Conn::server(link) else { return };
    while let Ok(event) = h2.next_event() {
        if let Event::Data { stream, end: true, .. } | Event::Headers { stream, end: true, .. } = event {
            h2.headers(stream, &[(":status", "200"), ("content-type", "application/grpc")], false);
            h2.data(stream, &[0, 0, 0, 0, 2, b'o', b'k'], false);
            h2.headers(stream, &[("grpc-status", "0")], true);
        }
    }
}

fn echo_after_eof(mut link: GuestStream, _: &AppLog) {
    if let Ok(data) = link.read_remaining() {
        let _ = link.write_all(&data);
        link.finish();
    }
}

#[test]
fn routes_all_ports_to_one_socket() {
    let node = start(SOCKETS_CONFIG);
    node.wait_for_endpoint("u", |endpoint| endpoint["reason"] == "guest_refused");
    assert_eq!(node.stage("u").as_deref(), Some("egress only"), "a missing socket should behave like a closed port");
    assert_eq!(explain(&node)["dial"], "absent");

    let app = SocketApp::start(&pod_dir(&node), serve_ok);
    node.wait_serving(&["u"]);
    assert_eq!(explain(&node)["remedy"], "");
    assert_eq!(get(&node), 200);
    let requests = app.app.requests().concat();
    assert!(requests.contains("x-forwarded-client-cert: "), "{requests}");
    let denied = connect_tls(&node, HTTPS_PORT, "http/1.1").round_trip(GET.replace("orders", "invoices"));
    assert_eq!(denied.status, 403, "{denied:?}");
    drop(app);

    // Each restart runs a different server, which replaces the previous socket file.
    let app = SocketApp::start(&pod_dir(&node), serve_grpc);
    let call_grpc = || {
        let mut h2 = H2Conn::client(connect_tls(&node, RPC, "h2"));
        let path = "/orders.v1.Orders/Get";
        let fields = [(":method", "POST"), (":scheme", "https"), (":authority", "u.t.nova"), (":path", path)];
        let fields = [&fields[..], &[("content-type", "application/grpc"), ("te", "trailers")]].concat();
        h2.headers(1, &fields, false);
        h2.data(1, &[0; 5], true);
        h2.read_response(1)
    };
    wait_until("the gRPC call succeeds", || call_grpc().body.ends_with(b"ok"));
    drop(app);

    let _app = SocketApp::start(&pod_dir(&node), echo_after_eof);
    let mut raw = dial(&node.ip(99), &node.addr(41, RAW_PORT)).unwrap();
    raw.write_all(b"hello").unwrap();
    raw.shutdown(std::net::Shutdown::Write).unwrap();
    let mut echoed = Vec::new();
    raw.read_to_end(&mut echoed).unwrap();
    assert_eq!(echoed, b"hello");
    node.expect_record(&[("workload", "u"), ("kind", "request"), ("rule", "x-to-u")]);
    node.expect_record(&[("workload", "u"), ("kind", "close"), ("rule", "outside-to-u-raw")]);
}

#[test]
fn explains_unreachable_socket() {
    let node = start(SOCKETS_CONFIG);
    let path = pod_dir(&node).join("app.sock");
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, "").unwrap();
    node.wait_for_endpoint("u", |row| row["message"].as_str().is_some_and(|text| text.contains("not_a_socket: ")));
    let explained = explain(&node);
    assert_eq!(explained["dial"], "not_a_socket");
    assert!(explained["remedy"].as_str().is_some_and(|text| text.contains("; remove it")), "{explained}");
}

#[test]
fn health_check_uses_localhost() {
    let node = start(SOCKETS_CONFIG);
    let ports = json!({"https": {"health": {"http_path": "/live"}}, "rpc": null, "raw": null});
    node.edit_endpoint("u", json!({"generation": 2, "ports": ports}));

    // Otherwise the app could pass the previous connect-only check, and an endpoint that has served keeps its listeners.
    node.wait_for_endpoint("u", |endpoint| endpoint["generation"] == 2);
    let unhealthy = SocketApp::start(&pod_dir(&node), |mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send("HTTP/1.1 503 Not yet\r\nContent-Length: 0\r\n\r\n");
        }
    });

    wait_until("the app receives a health check", || !unhealthy.app.requests().is_empty());
    let probe = unhealthy.app.requests().remove(0);
    assert!(probe.starts_with("GET /live HTTP/1.1\r\n") && probe.contains("host: localhost\r\n"), "{probe}");

    node.wait_for_endpoint("u", |endpoint| endpoint.to_string().contains("/live must return 2xx"));
    assert_eq!(node.stage("u").as_deref(), Some("egress only"));

    drop(unhealthy);
    let _healthy = SocketApp::start(&pod_dir(&node), serve_ok);
    node.wait_serving(&["u"]);
}

#[test]
fn serves_other_ports_when_one_is_unhealthy() {
    let node = start(SOCKETS_CONFIG);
    let unhealthy = json!({"health": {"grpc": true}});
    node.edit_endpoint("u", json!({"generation": 2, "ports": {"rpc": unhealthy}}));
    node.wait_for_endpoint("u", |endpoint| endpoint["generation"] == 2);
    let _http_only_app = SocketApp::start(&pod_dir(&node), serve_ok);
    node.wait_for_endpoint("u", |endpoint| endpoint["phase"] == "UNHEALTHY");
    assert_eq!(get(&node), 200);
}

#[test]
fn socket_change_affects_only_its_workload() {
    let node = start(SOCKETS_CONFIG);
    let _app = SocketApp::start(&pod_dir(&node), serve_ok);
    node.wait_serving(&["u"]);
    let request = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
    let mut other = node.connect_https();
    assert_eq!(other.round_trip(request).status, 200);
    let mut old_connection = connect_tls(&node, HTTPS_PORT, "http/1.1");
    assert_eq!(old_connection.round_trip(GET).status, 200);

    // The new socket does not exist yet, which must affect only this workload.
    node.edit_endpoint("u", json!({"generation": 2, "backend": {"uds": {"file": "other.sock"}}}));
    assert!(old_connection.is_closed(), "connections of the old generation should be closed");
    node.wait_for_endpoint("u", |endpoint| endpoint["generation"] == 2 && endpoint["reason"] == "guest_refused");
    assert_eq!(other.round_trip(request).status, 200, "the other workload's connection should survive");
    let _new = SocketApp::bind(&pod_dir(&node).join("other.sock"), serve_ok);
    node.wait_serving(&["u"]);
    assert_eq!(get(&node), 200);
    assert_eq!(other.round_trip(request).status, 200);
}

#[test]
fn rejects_unusable_socket_in_isolation() {
    let disabled_node = start("");
    wait_until("the socket is rejected", || explain(&disabled_node)["reason"] == "disabled");
    assert!(explain(&disabled_node)["message"].as_str().is_some_and(|text| text.contains("[sockets]")));
    assert_eq!(disabled_node.stage("service-a").as_deref(), Some("serving"));

    let node = start("[sockets]\nroot = \"sockets\"\n");
    let _app = SocketApp::start(&pod_dir(&node), serve_ok);
    wait_until("the socket is dialed", || explain(&node)["dial"] == "unmanaged_directory");
    assert_eq!(node.stage("u").as_deref(), Some("egress only"), "a directory that follows symlinks is unsafe");
    node.edit_endpoint("u", json!({"generation": 2, "backend": {"uds": {"file": "f".repeat(108)}}}));
    let metrics = || String::from_utf8(node.cli(&["metrics"]).stdout).unwrap();
    let is_rejected_once = || metrics().contains("nova_sockets_refused{reason=\"path_too_long\"} 1\n");
    wait_until("the socket is rejected", is_rejected_once);
    for drain_timeout in [7000, 6000, 5000] {
        node.edit_endpoint("u", json!({"drain_timeout_ms": drain_timeout}));
    }
    wait_until("repeated rejections are counted once", is_rejected_once);
    let metrics = metrics();
    for series in [
        "nova_sockets_refused{reason=\"disabled\"} 0\n",
        "nova_sockets_refused{reason=\"runtime_mismatch\"} 0\n",
        "nova_socket_dials_total{result=\"symlink\"} 0\n",
        "nova_socket_dials_total{result=\"connected\"} 0\n",
    ] {
        assert!(metrics.contains(series), "{series}: {metrics}");
    }
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

/// Mounts a tmpfs as the CSI driver does: writable at `$1` for the app and read-only at `$2` for the supervisor.
const MOUNT_SCRIPT: &str = r#"mount -t tmpfs -o mode=755,nosuid,nodev,noexec,nosymfollow none "$1" &&
    mount --bind "$1" "$2" && mount -o remount,bind,ro "$2""#;

#[test]
#[ignore = "needs user namespaces"]
fn accepts_read_only_csi_mount() {
    if !nova_testkit::namespaces::enter_mountns(&accepts_read_only_csi_mount) {
        return;
    }

    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [writable, root] = dirs.each_ref().map(|dir| dir.path().to_str().unwrap());
    let mounted = nova_testkit::namespaces::run("sh", &["-c", MOUNT_SCRIPT, "sh", writable, root]);
    assert!(mounted.status.success(), "{mounted:?}");

    let node = start(&format!("[sockets]\nroot = \"{root}\"\n"));
    let app = SocketApp::start(&Path::new(writable).join(POD), serve_ok);
    node.wait_serving(&["u"]);
    assert_eq!(get(&node), 200);

    let stdout = String::from_utf8(node.cli(&["explain", "uds", POD]).stdout).unwrap();
    assert!(stdout.contains("connected") && stdout.contains(&format!("{root}/pod-u/app.sock")), "{stdout}");

    drop((app, node));

    // Unmount so that the temporary directories can be removed.
    nova_testkit::namespaces::run("umount", &["--lazy", root, writable]);
}
