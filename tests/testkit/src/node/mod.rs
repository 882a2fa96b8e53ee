//! A real supervisor process with fake guests.

pub mod admin;
mod audit_log;
pub(crate) mod config;
pub mod endpoint;
pub mod fake_agent;
mod file_agent;
pub(crate) mod guest;
mod metrics;
pub mod muxer;
pub(crate) mod options;
pub mod pair;
pub mod relay;
pub mod svids;
mod traffic;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use nova_engine::data::NodeData;
use nova_identity::{DevCa, IssuedCertificate};
use nova_policy::compile::{CompileOptions, Compiled, SourceText, compile_texts};
use nova_policy::publish::{self, EngineKind};
use serde_json::{Value, json};

use self::audit_log::AuditLog;
use self::options::render_config;
use crate::bundles::{KEY_ID, Signer, write_atomic};
use crate::http::h2;
use crate::programs::SecretPipe;
use crate::{
    EndpointSource, FakeGuest, GuestStream, HttpResponse, NodeOptions, TIMEOUT, TlsClient, client_config, dial,
    free_net, supervisor_binary, wait_for, wait_until, yaml_patch,
};

pub const POD_X: &str = "pod-x";
pub const POD_A: &str = "pod-a";
pub const POD_B: &str = "pod-b";
pub const HTTPS_PORT: u16 = 8443;
pub const RAW_PORT: u16 = 5432;

/// A supervisor process with fake guests for the workloads `x`, `service-a` and `b`.
pub struct Node {
    pub dir: tempfile::TempDir,
    pub ca: DevCa,
    pub partner_ca: DevCa,
    pub web_ca: DevCa,
    pub(crate) child: Mutex<Child>,
    pub pid: u32,
    pub(crate) net: String,
    signer: Signer,
    serial: AtomicU64,
    endpoints: Mutex<String>,
    guests: Vec<FakeGuest>,
    pub(crate) options: NodeOptions,
    pub(crate) audit: Mutex<AuditLog>,
}

/// Serializes process spawning, so that a descriptor without `O_CLOEXEC` does not leak into another test's child.
static SPAWN_LOCK: Mutex<()> = Mutex::new(());

impl Node {
    pub fn start() -> Self {
        Self::start_with(NodeOptions::default())
    }

    /// Starts the guests and the supervisor, and waits until the workloads that `options` assigns to it are ready.
    pub fn start_with(options: NodeOptions) -> Self {
        let net = free_net();
        let dir = tempfile::tempdir().unwrap();
        let half_close = json!({"backend": {"hybrid": {"half_close": options.half_close}}});
        let endpoints = yaml_patch::edit_endpoint(&options.endpoints, "*", half_close).replace("NET", &net);
        let guests = [POD_X, POD_A, POD_B]
            .map(|pod| FakeGuest::start(&dir.path().join("guests").join(pod), !options.half_close))
            .into();
        let signer = Signer::new(KEY_ID);
        let ca = DevCa::generate().unwrap();
        fs::write(dir.path().join("keys.json"), signer.public.to_json()).unwrap();
        fs::write(dir.path().join("endpoints.yaml"), &endpoints).unwrap();
        (options.prepare)(dir.path(), &ca);

        // The bundle comes first, so that the supervisor does not have to poll for it.
        let partner_ca = DevCa::generate().unwrap();
        let web_ca = DevCa::generate().unwrap();
        let data = compile_rules(&options.rules.replace("NET", &net), &endpoints, &partner_ca, &web_ca, options.lint);
        let bundle = publish::build_bundle(&data, &signer.options(1, 3600)).unwrap();
        write_atomic(&dir.path().join("bundle.tar.gz"), &bundle);

        let (child, pid) = spawn_supervisor(dir.path(), &net, &options, &ca, 0);
        let node = Self {
            dir,
            ca,
            partner_ca,
            web_ca,
            child: Mutex::new(child),
            pid,
            net,
            signer,
            serial: AtomicU64::new(1),
            endpoints: Mutex::new(endpoints),
            guests,
            options,
            audit: Mutex::default(),
        };

        node.wait_active(1);
        let serves = |workload: &&str| node.options.source != EndpointSource::Test && node.options.serves(workload);
        node.wait_serving(&["service-a", "b"].into_iter().filter(serves).collect::<Vec<_>>());
        wait_until("x can make outbound calls", || {
            !serves(&"x") || node.stage("x").is_some_and(|stage| stage != "waiting")
        });
        node
    }

    /// Kills the supervisor with `SIGKILL` and starts a new one from the state on disk.
    pub fn restart(&mut self) {
        self.kill();
        let (child, pid) = spawn_supervisor(self.dir.path(), &self.net, &self.options, &self.ca, 0);
        self.child = Mutex::new(child);
        self.pid = pid;
        self.wait_serving(&["service-a", "b"]);
        wait_until("x can make outbound calls", || self.stage("x").is_some_and(|stage| stage != "waiting"));
    }

    /// Returns the address `NET.n` in this node's subnet.
    pub fn ip(&self, n: u8) -> String {
        format!("{}.{n}", self.net)
    }

    /// Returns the socket address `NET.n:port`.
    pub fn addr(&self, n: u8, port: u16) -> String {
        format!("{}:{port}", self.ip(n))
    }

    /// Replaces `NET` with the first three octets of this node's subnet.
    pub fn template(&self, text: &str) -> String {
        text.replace("NET", &self.net)
    }

    pub fn guest(&self, pod: &str) -> &FakeGuest {
        let index = [POD_X, POD_A, POD_B].iter().position(|name| *name == pod).unwrap();
        &self.guests[index]
    }

    /// Opens a proxy connection from the guest of `pod` to the supervisor, with a valid boot token.
    pub fn connect_proxy(&self, pod: &str) -> GuestStream {
        self.guest(pod).dial(1, boot_token(pod), "")
    }

    /// Opens a CONNECT tunnel from the guest of `pod`. Panics unless the response is 200.
    #[track_caller]
    pub fn open_tunnel(&self, pod: &str, authority: &str) -> GuestStream {
        let mut link = self.connect_proxy(pod);
        link.send(format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n\r\n"));
        let head = crate::read_head(&mut link).unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        link
    }

    /// Issues an SVID for `TENANT/NAME`, or for a name in tenant `t`.
    pub fn svid(&self, workload: &str) -> IssuedCertificate {
        let (tenant, name) = workload.split_once('/').unwrap_or(("t", workload));
        crate::issue_cert(
            &self.ca,
            &format!("spiffe://dev.invalid/t/{tenant}/w/{name}"),
            &format!("{name}.{tenant}.nova"),
        )
    }

    /// Opens an mTLS connection from `NET.99` to a port of `service-a`.
    pub fn connect_mtls(&self, identity: Option<&IssuedCertificate>, port: u16) -> io::Result<TlsClient> {
        TlsClient::connect(&self.ip(99), &self.addr(21, port), identity)
    }

    /// Opens an HTTP/2 connection over mTLS from `NET.99` to a port of `service-a`.
    pub fn connect_h2(&self, identity: &IssuedCertificate, port: u16) -> h2::H2Conn<TlsClient> {
        let tls = self.connect_alpn(identity, port, &["h2"]).unwrap();
        assert_eq!(tls.alpn().as_deref(), Some("h2"));
        h2::H2Conn::client(tls)
    }

    /// Opens an mTLS connection to a port of `service-a`, offering these ALPN protocols.
    pub fn connect_alpn(&self, identity: &IssuedCertificate, port: u16, protocols: &[&str]) -> io::Result<TlsClient> {
        let mut config = rustls::ClientConfig::clone(&client_config(Some(identity)));
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let tcp = dial(&self.ip(99), &self.addr(21, port))?;
        TlsClient::handshake(tcp, Arc::new(config), "service-a.t.nova")
    }

    /// Compiles, signs and writes a bundle, and waits until it is active. Returns its serial.
    pub fn publish(&self, rules: &str) -> u64 {
        self.publish_with_ttl(rules, 3600)
    }

    pub fn publish_with_ttl(&self, rules: &str, expires_in: u64) -> u64 {
        let serial = self.next_serial();
        self.write_bundle(&self.bundle_with_ttl(serial, rules, expires_in));
        self.wait_active(serial);
        serial
    }

    /// Like [`Self::publish`], but lets `modify` change the compiled data before signing.
    pub fn publish_modified(&self, rules: &str, modify: impl Fn(&mut NodeData)) {
        let serial = self.next_serial();
        let mut data = self.compile(rules);
        let options = self.signer.options(serial, 3600);
        modify(&mut data);
        self.write_bundle(&publish::build_bundle(&data, &options).unwrap());
        self.wait_active(serial);
    }

    fn next_serial(&self) -> u64 {
        self.serial.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn wait_active(&self, serial: u64) {
        wait_until("bundle is active", || {
            self.admin(&json!({"op": "policy"}))
                .is_some_and(|response| response.to_string().contains(&format!("node-1@{serial}\"")))
        });
    }

    pub fn bundle(&self, serial: u64, rules: &str) -> Vec<u8> {
        self.bundle_with_ttl(serial, rules, 3600)
    }

    /// Builds a signed bundle that expires in `expires_in` seconds.
    pub fn bundle_with_ttl(&self, serial: u64, rules: &str, expires_in: u64) -> Vec<u8> {
        publish::build_bundle(&self.compile(rules), &self.signer.options(serial, expires_in)).unwrap()
    }

    /// Builds a signed bundle as `nova-policy bundle build --engine wasm` does.
    pub fn wasm_bundle(&self, serial: u64, rules: &str) -> Vec<u8> {
        let options = self.signer.options(serial, 3600);
        publish::build_bundle_with_engine(&self.compile(rules), EngineKind::Wasm, &options).unwrap()
    }

    /// Compiles `rules` for this node.
    pub fn compile(&self, rules: &str) -> NodeData {
        compile_rules(
            &self.template(rules),
            &self.endpoints.lock().unwrap(),
            &self.partner_ca,
            &self.web_ca,
            self.options.lint,
        )
    }

    pub fn write_bundle(&self, bytes: &[u8]) {
        self.write_file("bundle.tar.gz", bytes);
    }

    /// Applies a merge patch (RFC 7396) to one endpoint in `endpoints.yaml`.
    pub fn edit_endpoint(&self, workload: &str, patch: Value) {
        let mut text = self.endpoints.lock().unwrap();
        *text = yaml_patch::edit_endpoint(&text, workload, patch);
        self.write_file("endpoints.yaml", text.as_bytes());
    }

    pub fn drain(&self, workload: &str) {
        self.edit_endpoint(workload, json!({"state": "draining"}));
    }

    pub fn remove_endpoint(&self, workload: &str) {
        self.edit_endpoint(workload, Value::Null);
    }

    /// Returns the result of the `ready` admin request.
    pub fn ready(&self) -> Value {
        self.admin(&json!({"op": "ready"})).unwrap()
    }

    /// Runs a subcommand against the admin socket.
    pub fn cli(&self, args: &[&str]) -> Output {
        let socket = self.dir.path().join("admin.sock");
        Command::new(supervisor_binary()).args(args).arg("--socket").arg(socket).output().unwrap()
    }

    #[track_caller]
    pub fn wait_for_warning(&self, text: &str) {
        wait_until(&format!("the node warns: {text}"), || self.warnings().contains(text));
    }

    /// Returns the warnings from the `ready` admin request.
    pub fn warnings(&self) -> String {
        self.admin(&json!({"op": "ready"})).map(|ready| ready["warnings"].to_string()).unwrap_or_default()
    }

    /// Atomically writes a file in the node's directory.
    pub fn write_file(&self, name: &str, bytes: &[u8]) {
        write_atomic(&self.dir.path().join(name), bytes);
    }

    /// Sends one request to the admin socket and returns its result.
    pub fn admin(&self, request: &Value) -> Option<Value> {
        admin::send_request(&self.dir.path().join("admin.sock"), request)
    }

    /// Returns the admin socket's entry for `workload`, which is a name, `TENANT/NAME` or a pod UID.
    pub fn endpoint(&self, workload: &str) -> Option<Value> {
        admin::endpoint(&self.dir.path().join("admin.sock"), workload)
    }

    pub fn stage(&self, workload: &str) -> Option<String> {
        Some(self.endpoint(workload)?["stage"].as_str()?.to_owned())
    }

    /// Waits until the endpoint list has an entry for `workload` that matches `filter`, and returns it.
    #[track_caller]
    pub fn wait_for_endpoint(&self, workload: &str, filter: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("{workload} reaches the expected state"), || self.endpoint(workload).filter(&filter))
    }

    /// Waits until none of `workloads` has an open connection.
    #[track_caller]
    pub fn wait_idle(&self, workloads: &[&str]) {
        let is_idle = |workload: &&str| self.open_connections(workload) == 0;
        wait_until("all connections are closed", || workloads.iter().all(is_idle));
    }

    pub fn wait_serving(&self, workloads: &[&str]) {
        for workload in workloads {
            wait_until(&format!("{workload} is serving"), || self.stage(workload).as_deref() == Some("serving"));
        }
    }

    /// Returns the number of connections that count against the endpoint's limit.
    pub fn open_connections(&self, workload: &str) -> u64 {
        self.endpoint(workload).and_then(|endpoint| endpoint["connections"].as_u64()).unwrap()
    }

    /// Returns the connections listed by the admin socket.
    pub fn connections(&self) -> Vec<Value> {
        self.admin(&json!({"op": "connections"})).and_then(|list| list.as_array().cloned()).unwrap()
    }

    /// Returns the audit records written so far, as [`Self::audit_matching`] does.
    pub fn audit_records(&self) -> Vec<Value> {
        self.audit_matching(|_| true)
    }

    /// Returns the audit records that match `filter`, except the `open` records of requests. On a busy machine, any
    /// request can have one.
    pub fn audit_matching(&self, filter: impl Fn(&Value) -> bool) -> Vec<Value> {
        self.read_audit_log(|record| !is_in_progress(record) && filter(record))
    }

    /// Returns the `open` records of requests that have lasted for a second.
    pub fn in_progress_records(&self) -> Vec<Value> {
        self.read_audit_log(is_in_progress)
    }

    fn read_audit_log(&self, filter: impl Fn(&Value) -> bool) -> Vec<Value> {
        // Poisoning is harmless: if `filter` panicked, the test has already failed.
        let mut log = self.audit.lock().unwrap_or_else(PoisonError::into_inner);
        log.read(&self.dir.path().join("audit.jsonl")).iter().filter(|record| filter(record)).cloned().collect()
    }

    /// Counts audit records by direction, kind, verdict, reason, detail and close cause.
    fn audit_summary(&self) -> BTreeMap<String, usize> {
        let mut summary = BTreeMap::new();
        for record in self.audit_records() {
            let fields = ["direction", "kind", "verdict", "reason", "detail", "close"];
            let text: Vec<_> = fields.iter().filter_map(|field| record[*field].as_str()).collect();
            *summary.entry(text.join(" ")).or_default() += 1;
        }
        summary
    }

    /// Waits for `count` audit records that match `filter` and returns them. Panics if there are more.
    pub fn wait_for_records(&self, count: usize, filter: impl Fn(&Value) -> bool) -> Vec<Value> {
        let matching = || self.audit_matching(&filter);
        let deadline = Instant::now() + TIMEOUT;
        while matching().len() < count && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }

        let found = matching();
        assert_eq!(found.len(), count, "matching audit records: {found:#?}\nall records: {:#?}", self.audit_records());
        found
    }

    /// Waits for exactly one audit record that matches `filter`.
    pub fn wait_for_record(&self, filter: impl Fn(&Value) -> bool) -> Value {
        self.wait_for_records(1, filter).remove(0)
    }

    /// Waits for exactly one audit record that has all of these field values.
    pub fn expect_record(&self, fields: &[(&str, &str)]) -> Value {
        self.expect_records(1, fields).remove(0)
    }

    /// Waits for exactly `count` audit records that have all of these field values.
    pub fn expect_records(&self, count: usize, fields: &[(&str, &str)]) -> Vec<Value> {
        self.wait_for_records(count, |record| has_fields(record, fields))
    }

    /// Waits for the audit record of the egress request that got `response`.
    pub fn egress_record(&self, response: &HttpResponse) -> Value {
        self.expect_record(&[("direction", "egress"), ("kind", "request"), ("decision_id", &response.decision_id())])
    }

    /// Counts the supervisor's open file descriptors. Needs root, because the supervisor is not dumpable.
    pub fn fd_count(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.pid)).expect("requires root and a running supervisor").count()
    }

    pub fn terminate(&self) {
        self.signal(nix::sys::signal::SIGTERM);
    }

    /// Waits for the supervisor to exit and returns its exit code.
    pub fn wait_exit(&self) -> Option<i32> {
        wait_until("supervisor exits", || !self.is_running());
        self.child.lock().unwrap().wait().unwrap().code()
    }

    pub fn is_running(&self) -> bool {
        self.child.lock().unwrap().try_wait().unwrap().is_none()
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("stderr")).unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = child.kill();
        let _ = child.wait();

        let log = self.log();
        if std::thread::panicking() {
            eprintln!("--- supervisor log\n{log}\n--- audit record summary\n{:#?}", self.audit_summary());
        } else {
            assert!(!log.contains("panicked"), "the supervisor panicked:\n{log}");
        }
    }
}

fn compile_rules(rules: &str, endpoints: &str, partner_ca: &DevCa, web_ca: &DevCa, lint: bool) -> NodeData {
    let load = |name: &str| match name {
        "partner-ca.pem" => Ok(partner_ca.certificate_pem().into_bytes()),
        "web-ca.pem" => Ok(web_ca.certificate_pem().into_bytes()),
        other => Err(std::io::Error::other(other.to_owned())),
    };

    if !lint {
        let (table, report) = nova_model::parse_all("endpoints.yaml", endpoints, nova_model::DEV_TRUST_DOMAIN);
        assert!(report.is_empty(), "failed to parse test endpoints: {report}");

        let rules = nova_policy::rules::parse("rules.yaml", rules, true, &load).unwrap();
        return Compiled::new(&rules, &table).node_data("node-1");
    }

    compile_texts(
        SourceText { file: "rules.yaml", text: rules },
        SourceText { file: "endpoints.yaml", text: endpoints },
        &CompileOptions { node: "node-1".to_owned(), lab: true },
        &load,
    )
    .unwrap_or_else(|error| panic!("failed to compile test rules: {error}"))
}

/// Spawns the supervisor for `slot`, with its configuration and log in `dir`.
pub(crate) fn spawn_supervisor(dir: &Path, net: &str, options: &NodeOptions, ca: &DevCa, slot: u8) -> (Child, u32) {
    let _guard = SPAWN_LOCK.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let ca_pipe = SecretPipe::new(&ca.to_pem().unwrap()).unwrap();
    let config = dir.join("supervisor.toml");
    fs::write(&config, render_config(net, options, ca_pipe.fd(), slot)).unwrap();
    let program = supervisor_binary();

    // In a debug build, parsing the host's root certificates is about half of a supervisor's startup.
    let system_roots = dir.join("system-roots.pem");
    fs::write(&system_roots, crate::pki::Ca::new("system root").pem()).unwrap();

    let limits: String = [("n", options.max_fds), ("v", options.max_address_space.map(|bytes| bytes / 1024))]
        .iter()
        .filter_map(|(flag, limit)| Some(format!("ulimit -{flag} {} && ", (*limit)?)))
        .collect();

    let mut command = Command::new("sh");
    command.args(["-c", &format!("{limits}exec \"$0\" \"$@\"")]);
    command.args(crate::memcheck::command_prefix()).arg(program);

    let child = command
        .args(["run", "--config"])
        .arg(config)
        .env("RUST_LOG", options.log)
        .env("SSL_CERT_FILE", system_roots)
        .env_remove("SSL_CERT_DIR")
        .envs(options.env.iter().map(|(name, value)| (name, value.replace("DIR", &dir.display().to_string()))))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(dir.join("stderr")).unwrap())
        .spawn()
        .expect("failed to spawn the supervisor");

    let pid = child.id();
    (child, pid)
}

pub fn boot_token(pod: &str) -> [u8; 16] {
    let mut token = [0; 16];
    token[15] = match pod {
        POD_X => 0x11,
        POD_A => 0x21,
        _ => 0x31,
    };
    token
}

/// Waits until the supervisor has no connections and its descriptor count is back near `baseline`.
pub fn wait_for_cleanup(node: &Node, baseline: usize) {
    wait_until("descriptors are released", || node.fd_count() <= baseline + 8);
    wait_until("connection list is empty", || node.connections().is_empty() && node.open_connections("x") == 0);
}

fn is_in_progress(record: &Value) -> bool {
    has_fields(record, &[("kind", "open"), ("phase", "request")]) && record["status"] != 101
}

/// Returns whether an audit record has all of these field values.
pub fn has_fields(record: &Value, fields: &[(&str, &str)]) -> bool {
    fields.iter().all(|(name, value)| record[*name] == *value)
}

/// Asserts that an audit record has all of these field values.
#[track_caller]
pub fn assert_fields(record: &Value, fields: &[(&str, &str)]) {
    assert!(has_fields(record, fields), "expected {fields:?} in {record}");
}

#[track_caller]
pub fn assert_all_fields(records: &[Value], fields: &[(&str, &str)]) {
    assert!(records.iter().all(|record| has_fields(record, fields)), "expected {fields:?} in all of {records:#?}");
}

/// Reconstructs the policy input of the decision in an audit record.
pub fn decision_input(record: &Value) -> Value {
    crate::audit_schema::assert_parses_without_loss(&record.to_string());

    let typed = serde_json::from_value(record.clone()).unwrap();
    let input =
        nova_engine::input::Input::from_audit_record(&typed).unwrap_or_else(|error| panic!("{error}: {record}"));
    input.map_or(Value::Null, |input| serde_json::to_value(&input).unwrap())
}

pub fn guest_socket(dir: &tempfile::TempDir, pod: &str) -> PathBuf {
    dir.path().join("guests").join(pod).join("v.sock")
}
