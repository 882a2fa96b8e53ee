//! Tests of the admin socket: access control, request validation, replay, explain and the CLI commands that use it.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use nova_daemon::admin::{AdminSocket, AdminSocketError, MAX_CLIENTS, MAX_REQUEST_LEN};
use nova_daemon::component::{Component, ComponentRegistry};
use nova_engine::input::Input;
use nova_identity::{DevCa, DevSource};
use nova_proto::admin::Problem;
use nova_supervisor::admin::{AdminState, serve};
use nova_supervisor::conn::{ConnectionInfo, ConnectionRegistry};
use nova_supervisor::policy::bundles::BundleFeed;
use nova_testkit::bundles::{ALSO_B, BundleFixture, NODE, ONLY_A, X_DELETES_A, X_READS_A, X_READS_B};
use nova_testkit::{supervisor_binary, wait_for};
use serde::Deserialize;
use serde_json::{Value, json};

/// A test node whose admin socket is served on a background thread.
struct AdminFixture {
    node: BundleFixture,
    feed: Arc<BundleFeed>,
    registry: Arc<ConnectionRegistry>,
    audit: PathBuf,
    socket: PathBuf,
    audit_is_writable: Arc<Mutex<bool>>,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

/// A stand-in for the audit log, whose writability the test controls.
struct FakeAuditLog(Arc<Mutex<bool>>);

impl Component for FakeAuditLog {
    fn name(&self) -> String {
        "audit".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        let is_writable = *self.0.lock().unwrap();
        (!is_writable).then(|| Problem::other("free space on the disk of audit.file"))
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        vec![Problem::other("the dev identity source is in use")]
    }
}

impl AdminFixture {
    fn start() -> Self {
        // The admin handlers use the real clock, so the bundles must too.
        let node = BundleFixture::with_clock(SystemTime::now());
        let feed = Arc::new(node.feed());
        let registry = Arc::new(ConnectionRegistry::default());
        let audit = node.dir.path().join("audit.jsonl");
        fs::write(&audit, "").unwrap();
        let socket = node.dir.path().join("admin.sock");

        let audit_is_writable = Arc::new(Mutex::new(true));
        let components: Vec<Arc<dyn Component>> =
            vec![Arc::clone(&feed) as _, Arc::new(FakeAuditLog(Arc::clone(&audit_is_writable)))];
        let state = AdminState {
            node: NODE.to_owned(),
            instance: "a".to_owned(),
            endpoints: Arc::default(),
            policy: Arc::clone(&node.cell),
            feed: Arc::clone(&feed),
            audit_file: audit.clone(),
            audit: std::sync::Weak::new(),
            workers: Default::default(),
            connections: Arc::clone(&registry),
            sockets: Arc::default(),
            credentials: Arc::default(),
            identity: Arc::new(DevSource::new(true, DevCa::generate().unwrap()).unwrap()),
            identity_source: "dev",
            components: ComponentRegistry::new(components),
        };

        let bound = AdminSocket::bind(&socket).unwrap();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let shutdown = async { stopped.await.unwrap_or_default() };
            runtime.block_on(serve(&bound, state, shutdown)).unwrap();
        });
        Self { node, feed, registry, audit, socket, audit_is_writable, stop: Some(stop), thread: Some(thread) }
    }

    /// Sends one request and returns the response.
    fn request(&self, request: &Value) -> Value {
        exchange(&self.socket, format!("{request}\n").as_bytes())
    }

    /// Sends one request and returns its result.
    fn result(&self, request: &Value) -> Value {
        self.request(request)["result"].take()
    }

    fn replay(&self, decision_id: &str) -> Value {
        self.request(&json!({"op": "replay", "decision_id": decision_id}))
    }

    /// Publishes and activates `rules` under `serial`.
    fn publish(&self, serial: u64, rules: &str) {
        self.node.publish(&self.node.bundle(serial, rules));
        self.feed.poll(SystemTime::now());
        assert_eq!(self.node.active_serial(), Some(serial));
    }

    /// Appends an audit record in the format of the audit sink.
    fn append_record(&self, id: &str, revision: &str, verdict: &str, reason: &str, input: &str) {
        let mut file = fs::OpenOptions::new().append(true).open(&self.audit).unwrap();
        let input: Input = serde_json::from_str(input).unwrap();
        let record = json!({"time": "2026-11-30T01:02:03.000004Z", "kind": "request", "decision_id": id,
            "revision": revision, "verdict": verdict, "reason": reason, "direction": input.direction(),
            "phase": input.phase(), "input": input, "input_hash": input.audit_hash()});
        writeln!(file, "{record}").unwrap();
    }

    fn cli(&self, args: &[&str]) -> Output {
        let mut command = Command::new(supervisor_binary());
        command.args(args).arg("--socket").arg(&self.socket).output().unwrap()
    }
}

impl Drop for AdminFixture {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.thread.take().unwrap().join().unwrap();
        assert!(!self.socket.exists(), "socket should be removed on shutdown");
    }
}

fn exchange(socket: &Path, bytes: &[u8]) -> Value {
    let stream = connect(socket);
    (&stream).write_all(bytes).unwrap();
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap()
}

fn connect(socket: &Path) -> UnixStream {
    let stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream
}

fn stdout_text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[test]
fn rejects_invalid_request_with_remedy() {
    let fixture = AdminFixture::start();
    for bad in ["", "{}", "[]", "nonsense", r#"{"op":"shutdown"}"#, r#"{"op":"explain"}"#, "\u{0}"] {
        let response = exchange(&fixture.socket, format!("{bad}\n").as_bytes());
        assert_eq!(response["error"]["code"], "bad_input", "{bad:?}: {response}");
        assert!(!response["error"]["remedy"].as_str().unwrap_or_default().is_empty());
    }
}

#[test]
fn rejects_oversized_request() {
    let fixture = AdminFixture::start();
    let response = exchange(&fixture.socket, &vec![b'x'; MAX_REQUEST_LEN + 1]);
    assert_eq!(response["error"]["code"], "bad_input", "{response}");
    assert_eq!(fixture.result(&json!({"op": "ready"}))["ready"], false, "other clients should still be served");
}

#[test]
fn reports_busy_over_client_limit() {
    let fixture = AdminFixture::start();
    let clients: Vec<_> = (0..MAX_CLIENTS)
        .map(|_| {
            let stream = connect(&fixture.socket);
            (&stream).write_all(b"{\"op\":\"policy\"}\n").unwrap();
            let mut first = [0];
            (&stream).read_exact(&mut first).unwrap();
            stream
        })
        .collect();

    let mut line = String::new();
    BufReader::new(connect(&fixture.socket)).read_line(&mut line).unwrap();
    assert!(line.contains("\"busy\""), "{line}");
    drop(clients);
}

#[test]
fn restricts_socket_to_owner() {
    let fixture = AdminFixture::start();
    let meta = fs::symlink_metadata(&fixture.socket).unwrap();
    assert!(meta.file_type().is_socket());
    assert_eq!(meta.mode() & 0o7777, 0o600);
}

#[test]
#[ignore = "needs root"]
fn rejects_other_user_despite_file_mode() {
    assert!(nix::unistd::geteuid().is_root(), "this test requires root");
    use std::os::unix::process::CommandExt;
    let fixture = AdminFixture::start();
    fs::set_permissions(fixture.node.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::set_permissions(&fixture.socket, fs::Permissions::from_mode(0o666)).unwrap();

    // Copy the binary to a directory from which the other user can execute it.
    let copy = fixture.node.dir.path().join("nova-supervisor");
    fs::copy(supervisor_binary(), &copy).unwrap();
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new(&copy);
    command.uid(65_534).gid(65_534).args(["policy", "--socket"]).arg(&fixture.socket);

    // A child just forked by another test may still hold the copy's write descriptor, causing `ETXTBSY`.
    let output = wait_for("the copy is no longer open for writing", || match command.output() {
        Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => None,
        output => Some(output.unwrap()),
    });
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_text(&output).contains("this user may not use the admin socket"), "{}", stderr_text(&output));
}

#[test]
fn rejects_world_writable_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let bound = AdminSocket::bind(&dir.path().join("admin.sock"));
    assert!(matches!(bound, Err(AdminSocketError::UnsafeDir { .. })), "{bound:?}");
    let bound = AdminSocket::bind(&dir.path().join("absent/admin.sock"));
    assert!(matches!(bound, Err(AdminSocketError::Directory { .. })), "{bound:?}");
}

#[test]
fn replaces_only_own_stale_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("admin.sock");
    fs::write(&path, "a file").unwrap();
    assert!(matches!(AdminSocket::bind(&path), Err(AdminSocketError::Occupied { .. })));
    assert_eq!(fs::read(&path).unwrap(), b"a file");

    fs::remove_file(&path).unwrap();
    let listener = UnixListener::bind(&path).unwrap();
    assert!(matches!(AdminSocket::bind(&path), Err(AdminSocketError::InUse(_))));

    drop(listener);
    let bound = AdminSocket::bind(&path).unwrap();
    assert_eq!(bound.path(), path);
}

#[test]
#[ignore = "needs root"]
fn socket_of_another_user_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("admin.sock");
    let _listener = UnixListener::bind(&path).unwrap();
    std::os::unix::fs::chown(&path, Some(65_534), None).expect("this test requires root");
    assert!(matches!(AdminSocket::bind(&path), Err(AdminSocketError::Occupied { .. })));
}

#[test]
fn explain_rejects_bad_input_or_no_policy() {
    let fixture = AdminFixture::start();
    let input: Value = serde_json::from_str(X_READS_A).unwrap();
    let response = fixture.request(&json!({"op": "explain", "input": input}));
    assert_eq!(response["error"]["code"], "no_policy", "{response}");

    fixture.publish(5, ONLY_A);
    for input in [json!({}), json!({"direction": "egress"}), json!("x")] {
        let response = fixture.request(&json!({"op": "explain", "input": input}));
        assert_eq!(response["error"]["code"], "bad_input", "{response}");
    }

    let output = fixture.cli(&["explain", "--direction", "egress", "--source", "x"]);
    assert_eq!(output.status.code(), Some(2), "{}", stderr_text(&output));
    assert!(stderr_text(&output).contains("dest_host"), "{}", stderr_text(&output));
}

#[test]
fn explain_reports_failed_condition() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    let input: Value = serde_json::from_str(X_DELETES_A).unwrap();
    let result = fixture.result(&json!({"op": "explain", "input": input}));
    assert_eq!((&result["verdict"], &result["reason"]), (&json!("deny"), &json!("l7_mismatch")), "{result}");

    let rule = &result["rules"][0];
    assert_eq!((&rule["rule"], &rule["candidate"]), (&json!("x-to-a"), &json!(true)), "{result}");

    let failed: Vec<_> = rule["tests"].as_array().unwrap().iter().filter(|test| test["ok"] == false).collect();
    assert_eq!(failed.len(), 1, "{result}");
    assert_eq!((&failed[0]["test"], &failed[0]["actual"]), (&json!("method"), &json!("DELETE")), "{result}");

    let decided = fixture.result(&json!({"op": "decide", "input": input}));
    assert_eq!(decided["verdict"], "deny", "{decided}");
}

#[test]
fn explain_accepts_flags_or_json() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    let options = ["explain", "--direction", "egress", "--source", "x", "--dest-host", "service-a.t.nova"];
    let call = [&options[..], &["--dest-port", "443", "--method", "GET", "--path", "/v1/orders/42"]].concat();
    let output = fixture.cli(&call);
    assert!(stdout_text(&output).starts_with("allow (rule x-to-a) on node-1@5\n"), "{}", stdout_text(&output));
    assert_eq!(output.status.code(), Some(0));

    let output = fixture.cli(&["explain", "--json", "--input", X_DELETES_A]);
    let object: Value = serde_json::from_str(&stdout_text(&output)).unwrap();
    assert_eq!(object["verdict"], "deny");

    let output = fixture.cli(&["explain", "--input", "nonsense"]);
    assert_eq!(output.status.code(), Some(2));
}

/// Both workloads of the pair are on this node, so the egress and ingress sides are both evaluated.
#[test]
fn explains_both_sides_for_any_revision() {
    let fixture = AdminFixture::start();
    let read_b = "x -> b GET /v1/things";
    let response = fixture.request(&json!({"op": "explain_pair", "pair": read_b}));
    assert_eq!(response["error"]["code"], "no_policy", "{response}");
    fixture.publish(5, ONLY_A);
    fixture.publish(6, ALSO_B);
    for bad in ["x b", "x -> ", "-> b", "x -> b GET ../y", "x -> b GET"] {
        let response = fixture.request(&json!({"op": "explain_pair", "pair": bad}));
        assert_eq!(response["error"]["code"], "bad_input", "{bad}: {response}");
    }
    let response = fixture.request(&json!({"op": "explain_pair", "pair": read_b, "revision": "node-1@1"}));
    assert_eq!(response["error"]["code"], "not_found", "{response}");

    let sides = fixture.result(&json!({"op": "explain_pair", "pair": read_b}));
    let sides = sides.as_array().unwrap();
    let directions: Vec<_> = sides.iter().map(|side| side["input"]["direction"].as_str().unwrap()).collect();
    assert_eq!(directions, ["egress", "ingress"]);
    for side in sides {
        let explained = &side["explanation"];
        assert_eq!((&explained["verdict"], &explained["rule"]), (&json!("allow"), &json!("x-to-b")), "{side}");
        assert_eq!(explained["revision"], "node-1@6", "{side}");
    }
    let before = fixture.result(&json!({"op": "explain_pair", "pair": read_b, "revision": "node-1@5"}));
    for side in before.as_array().unwrap() {
        let explained = &side["explanation"];
        assert_eq!((&explained["verdict"], &explained["reason"]), (&json!("deny"), &json!("no_grant")), "{side}");
        assert!(!explained["hint"].as_str().unwrap_or_default().is_empty(), "a denial should carry a hint: {side}");
    }
    let denied = fixture.result(&json!({"op": "explain_pair", "pair": "x -> service-a DELETE /v1/orders/1"}));
    for side in denied.as_array().unwrap() {
        let rule = &side["explanation"]["rules"][0];
        let failed: Vec<_> = rule["tests"].as_array().unwrap().iter().filter(|test| test["ok"] == false).collect();
        assert!(rule["rule"] == "x-to-a" && failed.len() == 1 && failed[0]["test"] == "method", "{side}");
    }
}

#[test]
fn cli_explains_pair_as_text_or_json() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    fixture.publish(6, ALSO_B);
    let output = fixture.cli(&["explain", "x -> b GET /v1/things"]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr_text(&output));

    let stdout = stdout_text(&output);
    assert_eq!(stdout.matches("allow (rule x-to-b) on node-1@6").count(), 2, "{stdout}");
    assert!(stdout.contains("egress") && stdout.contains("ingress") && stdout.is_ascii(), "{stdout}");

    let output = fixture.cli(&["explain", "--json", "--revision", "node-1@5", "x -> b GET /v1/things"]);
    let sides: Value = serde_json::from_str(&stdout_text(&output)).unwrap();
    let verdicts: Vec<_> = sides.as_array().unwrap().iter().map(|side| &side["explanation"]["verdict"]).collect();
    assert_eq!(verdicts, [&json!("deny"), &json!("deny")], "{sides}");

    let output = fixture.cli(&["explain", "x b"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr_text(&output).contains("remedy"), "{}", stderr_text(&output));
}

#[test]
fn replay_shows_changed_verdict() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    fixture.append_record("00aa-1", "node-1@5", "deny", "no_grant", X_READS_B);
    fixture.publish(6, ALSO_B);
    let response = fixture.replay("00aa-1");
    let result = &response["result"];
    assert_eq!(result["then"]["verdict"], "deny", "{response}");
    assert_eq!(result["now"]["verdict"], "allow", "{response}");
    assert_eq!((&result["then"]["revision"], &result["now"]["rule"]), (&json!("node-1@5"), &json!("x-to-b")));
    assert_eq!(result["notes"], json!([]));

    let output = fixture.cli(&["replay", "00aa-1"]);
    let out = stdout_text(&output);
    let first_line = out.lines().next().unwrap_or_default();
    assert_eq!(first_line, "then: deny (no_grant) on node-1@5; now: allow (rule x-to-b) on node-1@6");
    assert!(out.lines().any(|line| line.starts_with("cause: ") && line.contains("no grant")), "{out}");

    for column in ["rule", "check", "expected", "actual", "ok"] {
        assert!(out.lines().any(|line| line.split_whitespace().any(|word| word == column)), "{column}: {out}");
    }

    // In the recorded revision, x's only rule had a different destination.
    let mismatch = |line: &&str| line.contains("x-to-a") && line.contains("destination") && line.ends_with("NO");
    assert!(out.lines().any(|line| mismatch(&line)), "{out}");
    assert!(out.is_ascii() && !out.contains('|'), "piped output should be plain ASCII: {out}");
}

#[test]
fn replay_finds_recent_record_in_huge_log() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);

    // A sparse 1 TiB file uses no disk space, but a full scan of it would time out.
    fs::OpenOptions::new().write(true).open(&fixture.audit).and_then(|log| log.set_len(1 << 40)).unwrap();
    fs::OpenOptions::new().append(true).open(&fixture.audit).and_then(|mut log| log.write_all(b"\n")).unwrap();
    fixture.append_record("00aa-8", "node-1@5", "deny", "no_grant", X_READS_B);
    let response = fixture.replay("00aa-8");
    assert_eq!(response["result"]["then"]["verdict"], "deny", "{response}");
}

#[test]
fn replay_finds_rotated_record() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    fixture.append_record("00aa-9", "node-1@5", "deny", "no_grant", X_READS_B);
    fs::rename(&fixture.audit, format!("{}.1", fixture.audit.display())).unwrap();
    let response = fixture.replay("00aa-9");
    assert_eq!(response["result"]["then"]["verdict"], "deny", "{response}");
}

#[test]
fn replay_rebuilds_input_and_checks_hash() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);

    let input: Value = serde_json::from_str(X_READS_B).unwrap();
    let hash = Input::deserialize(&input).unwrap().audit_hash();
    let write = |id: &str, path: &Value| {
        let mut file = fs::OpenOptions::new().append(true).open(&fixture.audit).unwrap();
        let record = json!({"decision_id": id, "revision": "node-1@5", "direction": "egress", "phase": "request",
            "workload": "x", "dest_host": input["dest_host"], "dest_port": input["dest_port"], "method": input["method"],
            "path": path, "verdict": "deny", "reason": "no_grant", "input_hash": hash});
        writeln!(file, "{record}").unwrap();
    };

    write("00ab-1", &input["path"]);
    write("00ab-2", &json!("/another"));
    let response = fixture.replay("00ab-1");
    assert_eq!(response["result"]["input"], input, "{response}");
    assert_eq!(response["result"]["then"]["verdict"], "deny", "{response}");

    let response = fixture.replay("00ab-2");
    let message = response["error"]["message"].as_str().unwrap();
    assert!(message.contains("does not match its input_hash"), "{response}");
}

#[test]
fn replay_notes_pruned_revision() {
    let fixture = AdminFixture::start();
    fixture.append_record("00aa-2", "node-1@1", "deny", "no_grant", X_READS_B);
    fixture.publish(6, ALSO_B);
    let result = fixture.result(&json!({"op": "replay", "decision_id": "00aa-2"}));
    assert!(result["then"].is_null() && result["now"]["verdict"] == "allow", "{result}");
    assert!(result["notes"][0].as_str().unwrap_or_default().contains("no longer in the store"), "{result}");

    let output = fixture.cli(&["replay", "00aa-2"]);
    assert!(stdout_text(&output).contains("only the current verdict is shown"), "{}", stdout_text(&output));
}

#[test]
fn replay_notes_non_policy_denial() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    fixture.append_record("00aa-3", "node-1@5", "deny", "address_forbidden", X_READS_A);
    let result = fixture.result(&json!({"op": "replay", "decision_id": "00aa-3"}));
    assert!(result["notes"][0].as_str().unwrap_or_default().contains("address_forbidden"), "{result}");

    for (id, verdict, reason) in [("00aa-3", "deny", "address_forbidden"), ("00aa-6", "error", "name_forbidden")] {
        fixture.append_record(id, "node-1@5", verdict, reason, X_READS_A);
        let out = stdout_text(&fixture.cli(&["replay", id]));
        let first_line = out.lines().next().unwrap_or_default();
        let expected = format!("then: {verdict} ({reason}); policy verdict then: allow");
        assert!(!first_line.contains("now: allow") && out.contains("hint: "), "{out}");
        assert!(first_line.starts_with(&expected) && out.contains(&format!("for another reason: {reason}")), "{out}");
    }
}

#[test]
fn explain_rejects_forbidden_methods() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);

    let output = fixture.cli(&["explain", "x -> service-a TRACE /v1/orders/1"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr_text(&output).contains("regardless of the rules"), "{}", stderr_text(&output));

    let output = fixture.cli(&["explain", "x -> service-a GET /v1/orders/1?_method=TRACE"]);
    assert!(stdout_text(&output).contains("deny (malformed)"), "{}", stdout_text(&output));

    let options = ["--direction", "egress", "--source", "x", "--dest-host", "service-a.t.nova", "--dest-port", "443"];
    let output = fixture.cli(&[&["explain"][..], &options, &["--method", "TRACE", "--path", "/v1/orders/1"]].concat());
    assert_eq!(output.status.code(), Some(2), "{}", stdout_text(&output));
}

#[test]
fn replay_rejects_ids_without_decision() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    let mut file = fs::OpenOptions::new().append(true).open(&fixture.audit).unwrap();
    writeln!(file, r#"{{"decision_id":"00aa-4","verdict":"deny","reason":"bad_hello"}}"#).unwrap();
    let response = fixture.replay("00aa-4");
    assert_eq!(response["error"]["code"], "no_decision", "{response}");

    let response = fixture.replay("00aa-5");
    assert_eq!(response["error"]["code"], "not_found", "{response}");

    for bad in ["", "a b", "\"", "../x", &"a".repeat(65)] {
        let response = fixture.replay(bad);
        assert_eq!(response["error"]["code"], "bad_input", "{bad:?}: {response}");
    }

    let output = fixture.cli(&["replay", "00aa-5"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_text(&output).contains("remedy"), "{}", stderr_text(&output));
}

#[test]
fn ready_requires_policy_and_audit_log() {
    let fixture = AdminFixture::start();
    let output = fixture.cli(&["ready"]);
    assert_eq!(output.status.code(), Some(1));

    let out = stdout_text(&output);
    assert!(out.starts_with("not ready: node-1\n") && out.contains("no policy is active"), "{out}");

    fixture.publish(5, ONLY_A);
    let output = fixture.cli(&["ready"]);
    assert_eq!(output.status.code(), Some(0), "{}", stdout_text(&output));
    assert!(stdout_text(&output).contains("warning: the dev identity source is in use"), "{}", stdout_text(&output));

    *fixture.audit_is_writable.lock().unwrap() = false;
    let output = fixture.cli(&["ready", "--json"]);
    assert_eq!(output.status.code(), Some(1));

    let object: Value = serde_json::from_str(&stdout_text(&output)).unwrap();
    assert_eq!(object["checks"][1]["ok"], false, "{object}");
}

#[test]
fn policy_reports_last_bundle_error() {
    let fixture = AdminFixture::start();
    fixture.publish(5, ONLY_A);
    fixture.node.publish(b"nonsense");
    fixture.feed.poll(SystemTime::now());
    let out = stdout_text(&fixture.cli(&["policy"]));
    assert!(out.contains("node-1@5") && out.contains("bad_archive"), "{out}");
}

#[test]
fn lists_open_connections() {
    let fixture = AdminFixture::start();
    assert_eq!(stdout_text(&fixture.cli(&["connections"])), "no open connections\n");

    let info = ConnectionInfo {
        decision_id: "00aa-6".into(),
        direction: nova_audit::Direction::Egress,
        workload: "t/x".parse().unwrap(),
        peer: "\u{1b}[2Jdb.example".into(),
        target: "db.example:5432".into(),
        opened_at: std::time::Instant::now(),
    };

    let guard = fixture.registry.register(info);
    let out = stdout_text(&fixture.cli(&["connections"]));
    assert!(out.contains("00aa-6") && out.contains("db.example:5432"), "{out}");
    assert!(!out.contains('\u{1b}'), "terminal escapes should be stripped: {out:?}");

    drop(guard);
    assert_eq!(fixture.result(&json!({"op": "connections"})), json!([]));
}

#[test]
fn reports_missing_supervisor_with_remedy() {
    let mut command = Command::new(supervisor_binary());
    let output = command.args(["endpoints", "--socket", "/nonexistent/admin.sock"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_text(&output).contains("check that the daemon is running"), "{}", stderr_text(&output));
}
