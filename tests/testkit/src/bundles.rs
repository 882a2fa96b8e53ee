//! Fixture for bundle tests: a directory with verification keys, a bundle file and a store.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::{KeyPair, SigningKey, VerifyKeys};
use nova_engine::data::NodeData;
use nova_engine::engine::Evaluator;
use nova_engine::input::Input;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::publish::{self, PublishOptions};
use nova_supervisor::policy::active::PolicyCell;
use nova_supervisor::policy::bundles::{BundleFeed, FetchTiming, StoreError};
use nova_supervisor_config::{BundleSource, PolicyConfig};

pub const NODE: &str = "node-1";
pub const KEY_ID: &str = "release";
pub const HOUR: u64 = 3600;

pub const WORKLOADS: &str = "
endpoints:
  - {workload_id: x, tenant: t, pod_uid: pod-x, generation: 1, workload_ip: 10.64.3.11, state: ready,
     boot_token: 00112233445566778899aabbccddeeff, backend: {hybrid: {file: v.sock, half_close: false}}, ports: []}
  - {workload_id: service-a, tenant: t, pod_uid: pod-a, generation: 1, workload_ip: 10.64.3.21, state: ready,
     boot_token: 10112233445566778899aabbccddeeff, backend: {hybrid: {file: v.sock, half_close: false}},
     ports: [{name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}]}
  - {workload_id: b, tenant: t, pod_uid: pod-b, generation: 1, workload_ip: 10.64.3.31, state: ready,
     boot_token: 20112233445566778899aabbccddeeff, backend: {hybrid: {file: v.sock, half_close: false}},
     ports: [{name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}]}
";

/// Rules that let `x` read the orders of `service-a`, and allow no calls to `b`.
pub const ONLY_A: &str = "
rules:
  - id: x-to-a
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: https}
    http: {methods: [GET], paths: [\"/v1/orders/**\"]}
";

/// Like [`ONLY_A`], and `x` may also read any path of `b`.
pub const ALSO_B: &str = "
rules:
  - id: x-to-a
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: https}
    http: {methods: [GET], paths: [\"/v1/orders/**\"]}
  - id: x-to-b
    tenant: t
    from: {workload: x}
    to: {workload: b, port: https}
    http: {methods: [GET], paths: [\"/**\"]}
";

pub struct BundleFixture {
    pub dir: tempfile::TempDir,
    pub config: PolicyConfig,
    /// Path of the published bundle.
    pub file: PathBuf,
    pub cell: Arc<PolicyCell>,
    /// Revisions passed to the activation hook, in order.
    pub activated: Arc<Mutex<Vec<String>>>,
    key: SigningKey,
    /// Signing time of the bundles.
    clock: SystemTime,
}

impl BundleFixture {
    /// Creates a fixture that signs bundles at [`now`].
    pub fn start() -> Self {
        Self::with_clock(now())
    }

    pub fn with_clock(clock: SystemTime) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let pair = KeyPair::es256().unwrap();
        let config = config_in(dir.path());
        let fixture = Self {
            file: dir.path().join("bundle.tar.gz"),
            key: SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap(),
            dir,
            config,
            cell: Arc::default(),
            activated: Arc::default(),
            clock,
        };

        fixture.trust(&pair);
        fixture
    }

    pub fn trust(&self, pair: &KeyPair) {
        let mut keys = VerifyKeys::default();
        keys.insert(KEY_ID, pair.algorithm, &pair.public_pem);
        write_atomic(&self.config.keys, keys.to_json().as_bytes());
    }

    /// Opens a feed without starting it.
    pub fn feed(&self) -> BundleFeed {
        // A child forked by another test can hold the lock of a closed feed until it calls `exec`.
        crate::wait_for("store is unlocked", || match self.open() {
            Err(StoreError::InUse { .. }) => None,
            feed => Some(feed.unwrap()),
        })
    }

    fn open(&self) -> Result<BundleFeed, StoreError> {
        let activated = Arc::clone(&self.activated);
        let hook = Box::new(move |policy: &nova_engine::engine::Policy| {
            activated.lock().unwrap().push(policy.revision().to_owned());
        });
        BundleFeed::open(&self.config, NODE, Arc::clone(&self.cell), hook)
    }

    /// Builds a bundle for this node that is valid for one day.
    pub fn bundle(&self, serial: u64, rules: &str) -> Vec<u8> {
        self.bundle_with_ttl(serial, rules, 24 * HOUR)
    }

    pub fn bundle_with_ttl(&self, serial: u64, rules: &str, expires_in: u64) -> Vec<u8> {
        signed_bundle_at(self.clock, &self.key, NODE, serial, rules, expires_in)
    }

    /// Signs arbitrary compiled data as a bundle.
    pub fn sign(&self, serial: u64, data: &NodeData) -> Vec<u8> {
        let now = unix_seconds(self.clock);
        let options = PublishOptions { key: &self.key, key_id: KEY_ID, serial, now, expires_in: 24 * HOUR };
        publish::build_bundle(data, &options).unwrap()
    }

    /// Atomically writes the bundle file, as a publisher does.
    pub fn publish(&self, bytes: &[u8]) {
        write_atomic(&self.file, bytes);
    }

    /// Returns the serial of the active policy.
    pub fn active_serial(&self) -> Option<u64> {
        self.cell.load().map(|policy| policy.serial())
    }

    /// Returns whether the active policy allows `input`. Without a policy, everything is denied.
    pub fn allows(&self, input: &str) -> bool {
        let input: Input = serde_json::from_str(input).unwrap();
        self.cell.load().is_some_and(|policy| Evaluator::new().decide(&policy, &input).allow)
    }

    pub fn stored_files(&self) -> Vec<String> {
        let entries = std::fs::read_dir(&self.config.store).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.retain(|name| name != "lock");
        names.sort();
        names
    }

    pub fn stored_path(&self, serial: u64) -> PathBuf {
        self.config.store.join(format!("bundle-{serial}.tar.gz"))
    }
}

/// A fresh signing key and the key set that verifies its signatures.
pub struct Signer {
    pub signing: SigningKey,
    pub public: VerifyKeys,
    id: &'static str,
}

impl Signer {
    pub fn new(id: &'static str) -> Self {
        let pair = KeyPair::es256().unwrap();
        let mut public = VerifyKeys::default();
        public.insert(id, pair.algorithm, &pair.public_pem);
        Self { signing: SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap(), public, id }
    }

    /// Returns the options for signing a bundle at the current time.
    pub fn options(&self, serial: u64, expires_in: u64) -> PublishOptions<'_> {
        PublishOptions { key: &self.signing, key_id: self.id, serial, now: unix_seconds(SystemTime::now()), expires_in }
    }

    /// Compiles and signs a lab bundle for [`NODE`] that is valid for one hour.
    pub fn bundle(&self, serial: u64, rules: &str, endpoints: &str) -> Vec<u8> {
        publish::build_bundle(&compile(NODE, rules, endpoints, true), &self.options(serial, HOUR)).unwrap()
    }
}

/// Returns a policy configuration whose files are in `dir`.
pub fn config_in(dir: &Path) -> PolicyConfig {
    PolicyConfig {
        source: BundleSource::File(dir.join("bundle.tar.gz")),
        keys: dir.join("keys.json"),
        key_id: None,
        store: dir.join("store"),
        stale_grace: Duration::from_secs(HOUR),
        min_serial: 0,
    }
}

/// Opens a feed for the files in `dir`, without starting it and with a no-op activation hook.
pub fn feed_in(dir: &Path, cell: Arc<PolicyCell>) -> BundleFeed {
    BundleFeed::open(&config_in(dir), NODE, cell, Box::new(|_| {})).unwrap()
}

pub fn signed_bundle(key: &SigningKey, node: &str, serial: u64, rules: &str, expires_in: u64) -> Vec<u8> {
    signed_bundle_at(now(), key, node, serial, rules, expires_in)
}

fn signed_bundle_at(
    time: SystemTime,
    key: &SigningKey,
    node: &str,
    serial: u64,
    rules: &str,
    expires_in: u64,
) -> Vec<u8> {
    let options = PublishOptions { key, key_id: KEY_ID, serial, now: unix_seconds(time), expires_in };
    publish::build_bundle(&compile_rules(node, rules), &options).unwrap()
}

/// Compiles `rules` for `node`.
pub fn compile_rules(node: &str, rules: &str) -> NodeData {
    compile(node, rules, WORKLOADS, false)
}

fn compile(node: &str, rules: &str, endpoints: &str, lab: bool) -> NodeData {
    compile_texts(
        SourceText { file: "rules.yaml", text: rules },
        SourceText { file: "endpoints.yaml", text: endpoints },
        &CompileOptions { node: node.to_owned(), lab },
        &|name| Err(std::io::Error::other(name.to_owned())),
    )
    .unwrap()
}

/// Returns the fixed time used by tests that inject a clock.
pub fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

pub fn later(seconds: u64) -> SystemTime {
    now() + Duration::from_secs(seconds)
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// Returns fetch timing with frequent polls, and the shortest timeout that a loaded machine tolerates.
pub fn fast_timing() -> FetchTiming {
    FetchTiming {
        initial_backoff: Duration::from_millis(20),
        max_backoff: Duration::from_millis(200),
        interval: Duration::from_millis(30),
        min_interval: Duration::from_millis(30),
        timeout: Duration::from_secs(3),
    }
}

/// Writes to a temporary file and renames it to `path`.
pub fn write_atomic(path: &Path, bytes: &[u8]) {
    let tmp_path = path.with_added_extension("new");
    std::fs::write(&tmp_path, bytes).unwrap();
    std::fs::rename(&tmp_path, path).unwrap();
}

pub const X_READS_B: &str = r#"{"direction":"egress","phase":"request","source":"x","dest_host":"b.t.nova","dest_port":443,"method":"GET","path":"/v1/things"}"#;
pub const X_READS_A: &str = r#"{"direction":"egress","phase":"request","source":"x","dest_host":"service-a.t.nova","dest_port":443,"method":"GET","path":"/v1/orders/42"}"#;
pub const X_DELETES_A: &str = r#"{"direction":"egress","phase":"request","source":"x","dest_host":"service-a.t.nova","dest_port":443,"method":"DELETE","path":"/v1/orders/42"}"#;
