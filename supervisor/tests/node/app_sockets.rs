//! Apps that run on the node and listen on a real Unix socket in the folder of their pod.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use nova_testkit::h2::{Event, H2};
use nova_testkit::{App, HTTPS, Link, Node, PATIENCE, Plan, RAW, RULES, Tls, config, dial, is, polite, until};
use serde_json::{Value, json};

const POD: &str = "pod-u";
const RPC: u16 = 50051;
const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: u.t.nova\r\n\r\n";
const MORE: &str = "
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

/// A node with `sockets` as its section, and on it workload u, whose app is not there yet.
fn start(sockets: &str) -> Node {
    let node = Node::with(Plan { sections: sockets.to_owned(), ..Plan::default() });
    let ports = json!([
        {"name": "https", "port": HTTPS, "mode": "mtls", "protocol": "http"},
        {"name": "rpc", "port": RPC, "mode": "mtls", "protocol": "grpc"},
        {"name": "raw", "port": RAW, "mode": "tcp", "protocol": "tcp"},
    ]);
    let row = json!({
        "workload_id": "u", "tenant": "t", "pod_uid": POD, "generation": 1, "workload_ip": node.ip(41), "ports": ports,
        "backend": {"uds": {"file": "app.sock"}}, "state": "ready", "drain_timeout_ms": 8000,
    });
    node.edit_endpoint("u", row);
    node.publish(&format!("{RULES}{MORE}"));
    node
}

/// Sockets in a folder of the test, on whatever file system that is.
const ANYWHERE: &str = "[sockets]\nroot = \"sockets\"\nany_file_system = true\n";

fn folder(node: &Node) -> PathBuf {
    node.dir.path().join("sockets").join(POD)
}

/// An app on a socket, until it is dropped. Its file stays, as that of any program.
struct OnNode {
    path: PathBuf,
    app: Arc<App>,
    ends: Arc<AtomicBool>,
    accepting: Option<JoinHandle<()>>,
}

impl OnNode {
    fn start(folder: &Path, serve: fn(Link, &App)) -> Self {
        Self::at(&folder.join("app.sock"), serve)
    }

    fn at(path: &Path, serve: fn(Link, &App)) -> Self {
        fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        let _there_was_none = fs::remove_file(path);
        let listener = UnixListener::bind(path).expect("bound");
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("changed");
        let (app, ends) = (Arc::<App>::default(), Arc::<AtomicBool>::default());
        let (shared, ended) = (Arc::clone(&app), Arc::clone(&ends));
        let accepting = std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if ended.load(Ordering::SeqCst) {
                    return;
                }
                stream.set_read_timeout(Some(3 * PATIENCE)).expect("set");
                let app = Arc::clone(&shared);
                std::thread::spawn(move || serve(Link::new(stream, false), &app));
            }
        });
        Self { path: path.to_owned(), app, ends, accepting: Some(accepting) }
    }
}

impl Drop for OnNode {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::SeqCst);
        let _wakes_it = UnixStream::connect(&self.path);
        let _ = self.accepting.take().map(JoinHandle::join);
    }
}

fn reason(node: &Node) -> String {
    node.endpoint("u").and_then(|row| Some(row["reason"].as_str()?.to_owned())).unwrap_or_default()
}

fn explain(node: &Node) -> Value {
    node.ask(&json!({"op": "explain_socket", "pod": POD})).expect("an answer")
}

fn call(node: &Node, port: u16, protocol: &str) -> Tls {
    let mut offers = rustls::ClientConfig::clone(&config(Some(&node.svid("x"))));
    offers.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    let tcp = dial(&node.ip(99), &format!("{}:{port}", node.ip(41))).expect("connected");
    Tls::over(tcp, Arc::new(offers), "u.t.nova").expect("a handshake")
}

fn get(node: &Node) -> u16 {
    call(node, HTTPS, "http/1.1").ask(GET).status
}

/// A server of gRPC; what connects and says nothing is the check of its health.
fn grpc(link: Link, _: &App) {
    let Ok(mut h2) = H2::server(link) else { return };
    while let Ok(event) = h2.event() {
        if let Event::Data { stream, end: true, .. } | Event::Headers { stream, end: true, .. } = event {
            h2.headers(stream, &[(":status", "200"), ("content-type", "application/grpc")], false);
            h2.data(stream, &[0, 0, 0, 0, 2, b'o', b'k'], false);
            h2.headers(stream, &[("grpc-status", "0")], true);
        }
    }
}

fn echo(mut link: Link, _: &App) {
    if let Ok(all) = link.rest() {
        let _ = link.write_all(&all);
        link.finish();
    }
}

#[test]
fn every_port_leads_to_the_one_socket_whatever_is_spoken_on_it() {
    let node = start(ANYWHERE);
    until("the app is looked for", || reason(&node) == "guest_refused");
    assert_eq!(node.stage("u").as_deref(), Some("egress only"), "as if nobody listened on a port yet");
    assert_eq!(explain(&node)["dial"], "absent");

    let app = OnNode::start(&folder(&node), polite);
    node.wait_serving(&["u"]);
    assert_eq!(explain(&node)["remedy"], "");
    assert_eq!(get(&node), 200);
    let seen = app.app.seen().concat();
    assert!(seen.contains("x-forwarded-client-cert: "), "{seen}");
    let denied = call(&node, HTTPS, "http/1.1").ask(GET.replace("orders", "invoices"));
    assert_eq!(denied.status, 403, "{denied:?}");
    drop(app);

    // It starts again, each time as another program, and takes the place of the file that the last one left.
    let app = OnNode::start(&folder(&node), grpc);
    let ask = || {
        let mut h2 = H2::client(call(&node, RPC, "h2"));
        let path = "/orders.v1.Orders/Get";
        let fields = [(":method", "POST"), (":scheme", "https"), (":authority", "u.t.nova"), (":path", path)];
        let fields = [&fields[..], &[("content-type", "application/grpc"), ("te", "trailers")]].concat();
        h2.headers(1, &fields, false);
        h2.data(1, &[0; 5], true);
        h2.reply(1)
    };
    until("a call is answered", || ask().body.ends_with(b"ok"));
    drop(app);

    let _app = OnNode::start(&folder(&node), echo);
    let mut raw = dial(&node.ip(99), &format!("{}:{RAW}", node.ip(41))).expect("connected");
    raw.write_all(b"hello").expect("sent");
    raw.shutdown(std::net::Shutdown::Write).expect("ended");
    let mut back = Vec::new();
    raw.read_to_end(&mut back).expect("the app's answer");
    assert_eq!(back, b"hello");
    node.audited(1, |line| is(line, &[("workload", "u"), ("kind", "request"), ("rule", "x-to-u")]));
    node.audited(1, |line| is(line, &[("workload", "u"), ("kind", "close"), ("rule", "outside-to-u-raw")]));
}

#[test]
fn whoever_looks_at_an_app_that_is_not_reached_reads_why_and_what_to_do() {
    let node = start(ANYWHERE);
    let path = folder(&node).join("app.sock");
    fs::create_dir_all(path.parent().expect("a folder")).expect("made");
    fs::write(&path, "").expect("written");
    until("the app is looked for", || {
        node.endpoint("u")
            .is_some_and(|row| row["message"].as_str().is_some_and(|text| text.contains("not_a_socket: ")))
    });
    let explained = explain(&node);
    assert_eq!(explained["dial"], "not_a_socket");
    assert!(explained["remedy"].as_str().is_some_and(|text| text.contains("; remove it")), "{explained}");
}

#[test]
fn an_app_is_asked_for_its_health_as_localhost() {
    let node = start(ANYWHERE);
    let ports = json!({"https": {"health": {"http_path": "/live"}}, "rpc": null, "raw": null});
    node.edit_endpoint("u", json!({"generation": 2, "ports": ports}));
    // Otherwise the app could pass the previous connect-only check, and an endpoint that has served keeps its listeners.
    until("the edit is applied", || node.endpoint("u").is_some_and(|row| row["generation"] == 2));
    let sick = OnNode::start(&folder(&node), |mut link, app| {
        while let Ok(request) = nova_testkit::read_request(&mut link) {
            app.saw(&request);
            link.send("HTTP/1.1 503 Not yet\r\nContent-Length: 0\r\n\r\n");
        }
    });
    until("it is asked", || !sick.app.seen().is_empty());
    let asked = sick.app.seen().remove(0);
    assert!(asked.starts_with("GET /live HTTP/1.1\r\n") && asked.contains("host: localhost\r\n"), "{asked}");
    until("the failed check is reported", || {
        node.endpoint("u").is_some_and(|row| row.to_string().contains("/live must give 2xx"))
    });
    assert_eq!(node.stage("u").as_deref(), Some("egress only"));
    drop(sick);
    let _well = OnNode::start(&folder(&node), polite);
    node.wait_serving(&["u"]);
}

#[test]
fn an_app_of_which_one_port_is_sick_is_called_on_the_others_after_a_start() {
    let node = start(ANYWHERE);
    let sick = json!({"health": {"grpc": true}});
    node.edit_endpoint("u", json!({"generation": 2, "ports": {"rpc": sick}}));
    until("that is in force", || node.endpoint("u").is_some_and(|row| row["generation"] == 2));
    let _speaks_no_grpc = OnNode::start(&folder(&node), polite);
    until("that is told", || node.endpoint("u").is_some_and(|row| row["phase"] == "UNHEALTHY"));
    assert_eq!(get(&node), 200);
}

#[test]
fn another_socket_is_another_generation_and_touches_nobody_else() {
    let node = start(ANYWHERE);
    let _app = OnNode::start(&folder(&node), polite);
    node.wait_serving(&["u"]);
    let order = "GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
    let mut other = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    assert_eq!(other.ask(order).status, 200);
    let mut open = call(&node, HTTPS, "http/1.1");
    assert_eq!(open.ask(GET).status, 200);

    // Nobody has made that socket: only this workload is without its app.
    node.edit_endpoint("u", json!({"generation": 2, "backend": {"uds": {"file": "other.sock"}}}));
    assert!(open.is_closed(), "a connection belongs to its generation");
    until("the new generation looks for its app", || {
        node.endpoint("u").is_some_and(|row| row["generation"] == 2 && row["reason"] == "guest_refused")
    });
    assert_eq!(other.ask(order).status, 200, "on the same connection");
    let _new = OnNode::at(&folder(&node).join("other.sock"), polite);
    node.wait_serving(&["u"]);
    assert_eq!(get(&node), 200);
    assert_eq!(other.ask(order).status, 200);
}

#[test]
fn a_socket_that_cannot_be_had_is_refused_alone_and_says_what_to_do() {
    let without = start("");
    until("it is refused", || explain(&without)["reason"] == "disabled");
    assert!(explain(&without)["message"].as_str().is_some_and(|text| text.contains("[sockets]")));
    assert_eq!(without.stage("service-a").as_deref(), Some("serving"));

    let long = start("[sockets]\nroot = \"sockets\"\n");
    let _app = OnNode::start(&folder(&long), polite);
    until("it is dialled", || explain(&long)["dial"] == "not_ours");
    assert_eq!(long.stage("u").as_deref(), Some("egress only"), "links could lead anywhere in this folder");
    long.edit_endpoint("u", json!({"generation": 2, "backend": {"uds": {"file": "f".repeat(108)}}}));
    let metrics = || {
        let mut command = Command::new(nova_testkit::supervisor());
        let output = command.arg("metrics").arg("--socket").arg(long.dir.path().join("admin.sock")).output();
        String::from_utf8(output.expect("it runs").stdout).expect("UTF-8")
    };
    let is_refused_once = || metrics().contains("nova_sockets_refused{reason=\"path_too_long\"} 1\n");
    until("it is refused", is_refused_once);
    for drain_timeout in [7000, 6000, 5000] {
        long.edit_endpoint("u", json!({"drain_timeout_ms": drain_timeout}));
    }
    until("it is refused again, and counts once", is_refused_once);
    let metrics = metrics();
    for zero in [
        "nova_sockets_refused{reason=\"disabled\"} 0\n",
        "nova_sockets_refused{reason=\"runtime_mismatch\"} 0\n",
        "nova_socket_dials_total{result=\"symlink\"} 0\n",
        "nova_socket_dials_total{result=\"connected\"} 0\n",
    ] {
        assert!(metrics.contains(zero), "{zero}: {metrics}");
    }
    assert_eq!(long.stage("service-a").as_deref(), Some("serving"));
}

/// Mounts a tmpfs as the carrier does: writable at `$1` for the app, and read-only at `$2` for the supervisor.
const CARRIER: &str = r#"mount -t tmpfs -o mode=755,nosuid,nodev,noexec,nosymfollow none "$1" &&
    mount --bind "$1" "$2" && mount -o remount,bind,ro "$2""#;

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_carriers_folders_are_enough_and_need_not_be_writable() {
    if !nova_testkit::unshared::inside_with_mounts(&the_carriers_folders_are_enough_and_need_not_be_writable) {
        return;
    }
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [writable, root] = dirs.each_ref().map(|dir| dir.path().to_str().expect("UTF-8"));
    let mounted = nova_testkit::unshared::run("sh", &["-c", CARRIER, "sh", writable, root]);
    assert!(mounted.status.success(), "{mounted:?}");
    let node = start(&format!("[sockets]\nroot = \"{root}\"\n"));
    let app = OnNode::start(&Path::new(writable).join(POD), polite);
    node.wait_serving(&["u"]);
    assert_eq!(get(&node), 200);
    let mut command = Command::new(nova_testkit::supervisor());
    let output = command.args(["explain", "uds", POD, "--socket"]).arg(node.dir.path().join("admin.sock")).output();
    let shown = String::from_utf8(output.expect("it runs").stdout).expect("UTF-8");
    assert!(shown.contains("connected") && shown.contains(&format!("{root}/pod-u/app.sock")), "{shown}");
    drop((app, node));
    // A mount point cannot be removed.
    nova_testkit::unshared::run("umount", &["--lazy", root, writable]);
}
