//! A node whose supervisor is the real program and whose guests, callers and destinations are this test: each as hostile as
//! the test wants. Every node has loopback addresses of its own, so tests run side by side.

#![allow(missing_docs, reason = "what a test reads says what it does")]
#![allow(clippy::panic, reason = "a test that cannot go on fails")]

pub mod agent;
pub mod any_server;
mod audit_log;
pub mod bundles;
mod client;
pub mod endpoint;
mod file_agent;
mod free_port;
mod guest;
pub mod h2;
mod hpack;
mod http;
pub mod kernel;
pub mod latency;
pub mod muxer;
pub mod novalet;
mod operators;
pub mod pair;
mod places;
mod plan;
pub mod programs;
pub mod relay;
mod reserve;
pub mod rows;
pub mod secure;
pub mod spire;
pub mod svids;
pub mod tokens;
pub mod unshared;
mod upstream;
pub mod vault;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nova_bundle::{KeyPair, SigningKey, VerifyKeys};
use nova_engine::data::NodeData;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::publish::{self, PublishOptions};
use nova_proto::ids::SpiffeId;
use nova_supervisor::identity::{DevCa, IssuedCertificate};
use serde_json::{Value, json};

use self::audit_log::AuditLog;

pub use client::{TlsClient, TlsError, client_config, client_config_with_versions, client_config_with_cert, dial};
pub use free_port::free_port;
pub use guest::{AppLog, FakeGuest, GuestStream, encode_hello, serve_ok};
pub use hpack::encode as hpack_of;
pub use http::{HttpResponse, header, read_response, read_response_with, read_head, read_raw_head, read_request};
pub use places::{supervisor_binary, workspace_binary};
use plan::render_config;
pub use plan::{NodeOptions, RULES, EndpointSource};
pub use reserve::{free_net, free_uids};
pub use upstream::{Upstream, server_config};

/// Longer than anything here takes on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const POD_X: &str = "pod-x";
pub const POD_A: &str = "pod-a";
pub const POD_B: &str = "pod-b";
pub const HTTPS_PORT: u16 = 8443;
pub const RAW_PORT: u16 = 5432;

pub struct Node {
    pub dir: tempfile::TempDir,
    pub ca: DevCa,
    pub partner_ca: DevCa,
    pub web_ca: DevCa,
    child: Mutex<Child>,
    pub pid: u32,
    net: String,
    key: SigningKey,
    serial: AtomicU64,
    endpoints: Mutex<String>,
    guests: Vec<FakeGuest>,
    options: NodeOptions,
    audit: Mutex<AuditLog>,
}

/// While a descriptor without CLOEXEC is open, no other test of this process may start a program.
static SPAWN_LOCK: Mutex<()> = Mutex::new(());

impl Node {
    pub fn start() -> Self {
        Self::start_with(NodeOptions::default())
    }

    /// Starts guests and supervisor and waits until service-a and b serve, if the plan has them for this supervisor.
    pub fn start_with(options: NodeOptions) -> Self {
        let net = free_net();
        let dir = tempfile::tempdir().expect("a temporary folder");
        let half_close = json!({"backend": {"hybrid": {"half_close": options.half_close}}});
        let endpoints = rows::edit_endpoint(&options.endpoints, "*", half_close).replace("NET", &net);
        let guests = [POD_X, POD_A, POD_B].map(|pod| FakeGuest::start(&dir.path().join("guests").join(pod), !options.half_close)).into();
        let pair = KeyPair::es256().expect("a key");
        let ca = DevCa::generate().expect("a CA");
        fs::write(dir.path().join("keys.json"), {
            let mut keys = VerifyKeys::default();
            keys.insert("release", pair.algorithm, &pair.public_pem);
            keys.to_json()
        })
        .expect("written");
        fs::write(dir.path().join("endpoints.yaml"), &endpoints).expect("written");
        (options.prepare)(dir.path(), &ca);
        let (child, pid) = spawn_supervisor(dir.path(), &net, &options, &ca, 0);
        let node = Self {
            dir,
            ca,
            partner_ca: DevCa::generate().expect("a CA"),
            web_ca: DevCa::generate().expect("a CA"),
            child: Mutex::new(child),
            pid,
            net,
            key: SigningKey::from_pem(pair.private_pem.as_bytes()).expect("a signing key"),
            serial: AtomicU64::new(0),
            endpoints: Mutex::new(endpoints),
            guests,
            options,
            audit: Mutex::default(),
        };
        node.publish(&node.options.rules);
        let serves = |workload: &&str| node.options.source != EndpointSource::Test && node.options.serves(workload);
        node.wait_serving(&["service-a", "b"].into_iter().filter(serves).collect::<Vec<_>>());
        wait_until("x may call out", || !serves(&"x") || node.stage("x").is_some_and(|stage| stage != "waiting"));
        node
    }

    /// Kills the supervisor, as the kernel would, and starts another one on what is on disk.
    pub fn restart(&mut self) {
        self.kill();
        let (child, pid) = spawn_supervisor(self.dir.path(), &self.net, &self.options, &self.ca, 0);
        (self.child, self.pid) = (Mutex::new(child), pid);
        self.wait_serving(&["service-a", "b"]);
        wait_until("x may call out", || self.stage("x").is_some_and(|stage| stage != "waiting"));
    }

    /// `NET.n`
    pub fn ip(&self, n: u8) -> String {
        format!("{}.{n}", self.net)
    }

    pub fn template(&self, text: &str) -> String {
        text.replace("NET", &self.net)
    }

    pub fn guest(&self, pod: &str) -> &FakeGuest {
        let index = [POD_X, POD_A, POD_B].iter().position(|name| *name == pod).expect("a pod of the plan");
        &self.guests[index]
    }

    /// What guest `pod` opens towards the supervisor: a proxy connection with the right token.
    pub fn connect_proxy(&self, pod: &str) -> GuestStream {
        self.guest(pod).dial(1, boot_token(pod), "")
    }

    pub fn svid(&self, workload: &str) -> IssuedCertificate {
        issue_cert(&self.ca, &format!("spiffe://dev.invalid/t/t/w/{workload}"), &format!("{workload}.t.nova"))
    }

    /// mTLS to `service-a`'s port as `who`, from `NET.99`.
    pub fn connect_mtls(&self, identity: Option<&IssuedCertificate>, port: u16) -> Result<TlsClient, TlsError> {
        TlsClient::connect(&self.ip(99), &format!("{}:{port}", self.ip(21)), identity)
    }

    /// HTTP/2 to `service-a`'s port as `who`, from `NET.99`.
    pub fn connect_h2(&self, identity: &IssuedCertificate, port: u16) -> h2::H2Conn<TlsClient> {
        let tls = self.connect_alpn(identity, port, &["h2"]).expect("connected");
        assert_eq!(tls.alpn().as_deref(), Some("h2"));
        h2::H2Conn::client(tls)
    }

    /// mTLS with these protocols on offer.
    pub fn connect_alpn(&self, identity: &IssuedCertificate, port: u16, protocols: &[&str]) -> Result<TlsClient, TlsError> {
        let mut config = rustls::ClientConfig::clone(&client_config(Some(identity)));
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let tcp = dial(&self.ip(99), &format!("{}:{port}", self.ip(21)))?;
        TlsClient::handshake(tcp, Arc::new(config), "service-a.t.nova")
    }

    /// Compiles, signs and puts a bundle in place; returns when it decides.
    pub fn publish(&self, rules: &str) -> u64 {
        self.publish_with_ttl(rules, 3600)
    }

    pub fn publish_with_ttl(&self, rules: &str, expires_in: u64) -> u64 {
        let serial = self.next_serial();
        self.write_bundle(&self.bundle_with_ttl(serial, rules, expires_in));
        self.wait_active(serial);
        serial
    }

    /// The same with other data than the compiler makes of the rules.
    pub fn publish_modified(&self, rules: &str, modify: impl Fn(&mut NodeData)) {
        let serial = self.next_serial();
        let (mut data, options) = (self.compile(rules), self.publish_options(serial, 3600));
        modify(&mut data);
        self.write_bundle(&publish::build_bundle(&data, &options).expect("a bundle"));
        self.wait_active(serial);
    }

    fn next_serial(&self) -> u64 {
        self.serial.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn wait_active(&self, serial: u64) {
        wait_until("the bundle is active", || {
            self.admin(&json!({"op": "policy"}))
                .is_some_and(|response| response.to_string().contains(&format!("node-1@{serial}\"")))
        });
    }

    pub fn bundle(&self, serial: u64, rules: &str) -> Vec<u8> {
        self.bundle_with_ttl(serial, rules, 3600)
    }

    /// A bundle that is good for so many seconds.
    pub fn bundle_with_ttl(&self, serial: u64, rules: &str, expires_in: u64) -> Vec<u8> {
        publish::build_bundle(&self.compile(rules), &self.publish_options(serial, expires_in)).expect("a bundle")
    }

    fn compile(&self, rules: &str) -> NodeData {
        let load = |name: &str| match name {
            "partner-ca.pem" => Ok(self.partner_ca.certificate_pem().into_bytes()),
            "web-ca.pem" => Ok(self.web_ca.certificate_pem().into_bytes()),
            other => Err(std::io::Error::other(other.to_owned())),
        };
        compile_texts(
            SourceText { file: "rules.yaml", text: &self.template(rules) },
            SourceText { file: "endpoints.yaml", text: &self.endpoints.lock().expect("no panic") },
            &CompileOptions { node: "node-1".to_owned(), lab: true },
            &load,
        )
        .unwrap_or_else(|error| panic!("the rules of a test compile: {error}"))
    }

    fn publish_options(&self, serial: u64, expires_in: u64) -> PublishOptions<'_> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
        PublishOptions { key: &self.key, key_id: "release", serial, now, expires_in }
    }

    pub fn write_bundle(&self, bytes: &[u8]) {
        self.write_file("bundle.tar.gz", bytes);
    }

    /// Changes the row of an endpoint in endpoints.yaml, as [`rows::edit`] says.
    pub fn edit_endpoint(&self, workload: &str, patch: Value) {
        let mut text = self.endpoints.lock().expect("no panic");
        *text = rows::edit_endpoint(&text, workload, patch);
        self.write_file("endpoints.yaml", text.as_bytes());
    }

    pub fn drain(&self, workload: &str) {
        self.edit_endpoint(workload, json!({"state": "draining"}));
    }

    pub fn remove_endpoint(&self, workload: &str) {
        self.edit_endpoint(workload, Value::Null);
    }

    /// What `ready` warns of.
    pub fn warnings(&self) -> String {
        self.admin(&json!({"op": "ready"})).map(|ready| ready["warnings"].to_string()).unwrap_or_default()
    }

    /// Puts a file in the node's folder in one step.
    pub fn write_file(&self, name: &str, bytes: &[u8]) {
        let tmp_path = self.dir.path().join(format!("{name}.new"));
        fs::write(&tmp_path, bytes).expect("written");
        fs::rename(tmp_path, self.dir.path().join(name)).expect("renamed");
    }

    /// One question to the operator's socket.
    pub fn admin(&self, request: &Value) -> Option<Value> {
        operators::send_request(&self.dir.path().join("admin.sock"), request)
    }

    pub fn endpoint(&self, workload: &str) -> Option<Value> {
        operators::endpoint(&self.dir.path().join("admin.sock"), workload)
    }

    pub fn stage(&self, workload: &str) -> Option<String> {
        Some(self.endpoint(workload)?["stage"].as_str()?.to_owned())
    }

    pub fn wait_serving(&self, workloads: &[&str]) {
        for workload in workloads {
            wait_until(&format!("{workload} serves"), || self.stage(workload).as_deref() == Some("serving"));
        }
    }

    /// Connections of an endpoint that count against its cap.
    pub fn open_connections(&self, workload: &str) -> u64 {
        self.endpoint(workload).and_then(|endpoint| endpoint["connections"].as_u64()).expect("an endpoint")
    }

    /// All listed connections.
    pub fn connections(&self) -> Vec<Value> {
        self.admin(&json!({"op": "connections"})).and_then(|list| list.as_array().cloned()).expect("a list")
    }

    /// The audit log as of now.
    pub fn audit_records(&self) -> Vec<Value> {
        self.audit_matching(|_| true)
    }

    /// Lines of the audit log that fit.
    pub fn audit_matching(&self, filter: impl Fn(&Value) -> bool) -> Vec<Value> {
        // A test whose `fits` panics has failed.
        let mut log = self.audit.lock().unwrap_or_else(PoisonError::into_inner);
        log.read(&self.dir.path().join("audit.jsonl")).iter().filter(|record| filter(record)).cloned().collect()
    }

    /// How many lines of the log have which verdict, reason, detail and end.
    fn audit_summary(&self) -> BTreeMap<String, usize> {
        let mut summary = BTreeMap::new();
        for record in self.audit_records() {
            let fields = ["direction", "kind", "verdict", "reason", "detail", "close"];
            let text: Vec<_> = fields.iter().filter_map(|field| record[*field].as_str()).collect();
            *summary.entry(text.join(" ")).or_default() += 1;
        }
        summary
    }

    /// Waits until `count` lines of the log fit, and says which; more than `count` fail the test.
    pub fn wait_for_records(&self, count: usize, filter: impl Fn(&Value) -> bool) -> Vec<Value> {
        let matching = || self.audit_matching(&filter);
        let deadline = Instant::now() + TIMEOUT;
        while matching().len() < count && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        let found = matching();
        assert_eq!(found.len(), count, "lines that fit: {found:#?}\nof {:#?}", self.audit_records());
        found
    }

    /// The only line that fits.
    pub fn wait_for_record(&self, filter: impl Fn(&Value) -> bool) -> Value {
        self.wait_for_records(1, filter).remove(0)
    }

    /// Counts the supervisor's open file descriptors. Needs root, because the supervisor is not dumpable.
    pub fn fd_count(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.pid)).expect("needs root and a running supervisor").count()
    }

    pub fn terminate(&self) {
        self.signal(nix::sys::signal::SIGTERM);
    }

    /// Waits for the end, and says with which code.
    pub fn wait_exit(&self) -> Option<i32> {
        wait_until("the supervisor ends", || !self.is_running());
        self.child.lock().expect("no panic").wait().expect("a child").code()
    }

    pub fn is_running(&self) -> bool {
        self.child.lock().expect("no panic").try_wait().expect("a child").is_none()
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
            eprintln!("--- supervisor's log\n{log}\n--- lines of the audit log\n{:#?}", self.audit_summary());
        } else {
            assert!(!log.contains("panicked"), "the supervisor panicked:\n{log}");
        }
    }
}

/// Starts the supervisor of a slot in its folder.
fn spawn_supervisor(dir: &Path, net: &str, options: &NodeOptions, ca: &DevCa, slot: u8) -> (Child, u32) {
    let _guard = SPAWN_LOCK.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let (read, write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).expect("a pipe");
    File::from(write).write_all(ca.to_pem().expect("a CA").as_bytes()).expect("fits");
    let inherited: OwnedFd = nix::unistd::dup(&read).expect("a descriptor");
    let config = dir.join("supervisor.toml");
    fs::write(&config, render_config(net, options, inherited.as_raw_fd(), slot)).expect("written");
    let program = supervisor_binary();
    let limits: String = [("n", options.max_fds), ("v", options.max_address_space.map(|bytes| bytes / 1024))]
        .iter()
        .filter_map(|(flag, limit)| Some(format!("ulimit -{flag} {} && ", (*limit)?)))
        .collect();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{limits}exec \"$0\" \"$@\"")]).arg(program);
    let child = command
        .args(["run", "--config"])
        .arg(config)
        .env("RUST_LOG", options.log)
        .env("NO_COLOR", "1")
        .env_remove("SSL_CERT_FILE")
        .env_remove("SSL_CERT_DIR")
        .envs(options.env.iter().map(|(name, value)| (name, value.replace("DIR", &dir.display().to_string()))))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(dir.join("stderr")).expect("a file"))
        .spawn()
        .expect("the supervisor starts");
    let pid = child.id();
    (child, pid)
}

pub fn issue_cert(ca: &DevCa, id: &str, dns: &str) -> IssuedCertificate {
    ca.issue(&SpiffeId::new(id).expect("a SPIFFE ID"), dns, Duration::from_secs(3600)).expect("issued")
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

/// Polls until `holds`, and fails the test after [`PATIENCE`].
pub fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait_until_within(TIMEOUT, description, condition);
}

/// The same for what other programs do in their own time.
pub fn wait_until_within(timeout: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Runs something that may hang and fails the test if it does.
pub fn with_timeout<T: Send + 'static>(description: &str, run: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(run()));
    receiver.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("not in time or failed: {description}"))
}

/// Descriptors after everything that was open has been noticed as closed.
pub fn wait_for_cleanup(node: &Node, baseline: usize) {
    wait_until("descriptors come back", || node.fd_count() <= baseline + 8);
    wait_until("nothing is listed", || node.connections().is_empty() && node.open_connections("x") == 0);
}

/// A thousand connections and who makes them need more descriptors than a shell gives.
pub fn raise_fd_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("up to the hard limit");
}

pub type Shared<T> = Arc<Mutex<T>>;

pub fn has_fields(record: &Value, fields: &[(&str, &str)]) -> bool {
    fields.iter().all(|(name, value)| record[*name] == *value)
}

/// The whole input of the decision that a line is about.
pub fn decision_input(record: &Value) -> Value {
    let input = nova_engine::input::Input::from_audit_record(record).unwrap_or_else(|error| panic!("{error}: {record}"));
    input.map_or(Value::Null, |input| serde_json::to_value(&input).expect("JSON"))
}

pub fn guest_socket(dir: &tempfile::TempDir, pod: &str) -> PathBuf {
    dir.path().join("guests").join(pod).join("v.sock")
}
