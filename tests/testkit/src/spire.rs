//! Runs a real SPIRE server, and optionally an agent, in a temporary directory.
//!
//! The processes are killed on drop, or when the thread that spawned them exits.

use std::fs::{self, OpenOptions};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_supervisor::identity::{CertUsage, RootSet, TrustBundles, TrustDomain, identify};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use serde_json::Value;
use tempfile::TempDir;

use crate::programs::{KillOnDrop, installed, server_command, try_run};
use crate::{client_config_with_cert, workspace_root};

/// Startup timeout. Two 100 MB binaries have to load, create a database and complete node attestation.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// SPIFFE ID path of the agent, used as the parent of registration entries.
const NODE_PATH: &str = "/node";
/// SPIFFE ID path allowed to use the Delegated Identity API. Must match `agent.conf`.
const DELEGATE_PATH: &str = "/nova/supervisor";

pub struct Spire {
    pub trust_domain: String,
    dir: TempDir,
    /// A unique loopback address, so that concurrent servers never compete for a port.
    address: String,
    server: Option<KillOnDrop>,
    agent: Option<KillOnDrop>,
}

impl Spire {
    /// Starts a server and an agent with only the supervisor registered. Panics if SPIRE is not installed.
    pub fn start(trust_domain: &str) -> Self {
        let mut spire = Self::start_server_only(trust_domain);
        fs::write(spire.file("bundle.pem"), spire.bundle()).unwrap();
        spire.start_agent();
        let selector = format!("unix:uid:{}", nix::unistd::geteuid());
        spire.register("create", "delegate", (DELEGATE_PATH, &selector), 3600, &[]);
        spire
    }

    /// Starts a server without an agent, for use as a foreign trust domain.
    pub fn start_server_only(trust_domain: &str) -> Self {
        let address = format!("{}.1", crate::free_net());
        let dir = tempfile::tempdir().unwrap();

        let trust_domain = trust_domain.to_owned();
        let mut spire = Self { trust_domain, dir, address, server: None, agent: None };
        for dir in ["server", "agent", "minted"] {
            fs::create_dir(spire.file(dir)).unwrap();
        }

        spire.start_server();
        spire
    }

    /// Returns the body of the supervisor's `[identity]` section.
    pub fn identity_config(&self) -> String {
        let domain = &self.trust_domain;
        let socket = self.file("private/admin.sock");
        let uid = nix::unistd::geteuid();
        format!(
            "source = \"spire\"\ntrust_domain = \"{domain}\"\nsocket = \"{}\"\nagent_uid = {uid}\n",
            socket.display()
        )
    }

    /// Starts the server, reusing the state of any previous run.
    pub fn start_server(&mut self) {
        self.server = Some(self.spawn("spire-server", &[]));
        self.wait_ready("server", |spire| spire.try_cli(&["healthcheck"]).is_ok());
    }

    pub fn stop_server(&mut self) {
        self.server = None;
    }

    /// Starts the agent. Only the first start needs a join token; later ones reuse the stored identity.
    pub fn start_agent(&mut self) {
        let is_attested = self.file("agent/agent-data.json").exists();
        let token = if is_attested { Vec::new() } else { vec!["-joinToken".to_owned(), self.join_token()] };
        self.agent = Some(self.spawn("spire-agent", &token));
        self.wait_ready("agent", |spire| UnixStream::connect(spire.file("private/admin.sock")).is_ok());
    }

    pub fn kill_agent(&mut self) {
        self.agent = None;
    }

    /// Registers a workload, with an SVID lifetime of `ttl` seconds.
    pub fn register_workload(&self, workload: &str, pod: &str, ttl: u32) {
        self.register("create", workload, (&format!("/t/t/w/{workload}"), &format!("nova:pod_uid:{pod}")), ttl, &[]);
    }

    pub fn delete_entry(&self, entry: &str) {
        self.cli(&["entry", "delete", "-entryID", entry]);
    }

    /// Imports the bundle of `other` and federates the workload's entry with it. The agent only fetches bundles that an
    /// entry references.
    pub fn federate(&self, other: &Self, workload: &str, pod: &str, ttl: u32) {
        let file = self.file("federated.pem");
        fs::write(&file, other.bundle()).unwrap();
        let id = other.id("");
        self.cli(&["bundle", "set", "-id", &id, "-path", &file.display().to_string()]);
        let entry = (format!("/t/t/w/{workload}"), format!("nova:pod_uid:{pod}"));
        self.register("update", workload, (&entry.0, &entry.1), ttl, &["-federatesWith", &id]);
    }

    /// Deletes the bundle of `other` and removes it from all entries that federate with it.
    pub fn unfederate(&self, other: &Self) {
        self.cli(&["bundle", "delete", "-id", &other.id(""), "-mode", "dissociate"]);
    }

    /// Returns the trust bundle as PEM.
    pub fn bundle(&self) -> String {
        self.cli(&["bundle", "show"])
    }

    /// Returns a TLS client configuration with an SVID that outlives the test.
    pub fn client_config(&self, path: &str) -> Arc<ClientConfig> {
        let dir = self.file("minted");
        self.cli(&["x509", "mint", "-spiffeID", &self.id(path), "-ttl", "1h", "-write", &dir.display().to_string()]);
        let chain = CertificateDer::pem_file_iter(dir.join("svid.pem")).unwrap().map(|der| der.unwrap());
        client_config_with_cert(chain.collect(), PrivateKeyDer::from_pem_file(dir.join("key.pem")).unwrap())
    }

    /// Mints a JWT-SVID for `audience`.
    pub fn mint_jwt(&self, path: &str, audience: &str) -> String {
        self.cli(&["jwt", "mint", "-spiffeID", &self.id(path), "-audience", audience]).trim().to_owned()
    }

    /// Returns the trust bundles for verifying server certificates.
    pub fn trust_bundles(&self) -> TrustBundles {
        let roots = RootSet::from_pem("SPIRE bundle", self.bundle().as_bytes()).unwrap();
        TrustBundles::new(TrustDomain::new(&self.trust_domain).unwrap(), Arc::new(roots))
    }

    /// Creates or updates the entry `name`, which issues SVIDs for `path` to workloads that match `selector`.
    fn register(&self, verb: &str, name: &str, (path, selector): (&str, &str), ttl: u32, extra_args: &[&str]) {
        let parent = self.id(NODE_PATH);
        let id = self.id(path);
        let ttl = ttl.to_string();
        let entry = ["entry", verb, "-entryID", name, "-parentID", &parent, "-spiffeID", &id];
        self.cli(&[&entry[..], &["-selector", selector, "-x509SVIDTTL", &ttl], extra_args].concat());
    }

    fn join_token(&self) -> String {
        let output = self.cli(&["token", "generate", "-spiffeID", &self.id(NODE_PATH), "-output", "json"]);
        let output: Value = serde_json::from_str(&output).unwrap();
        output["value"].as_str().unwrap().to_owned()
    }

    fn id(&self, path: &str) -> String {
        format!("spiffe://{}{path}", self.trust_domain)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a `spire-server` CLI command and returns its stdout.
    fn cli(&self, arguments: &[&str]) -> String {
        self.try_cli(arguments).unwrap_or_else(|error| panic!("spire-server {arguments:?}: {error}"))
    }

    fn try_cli(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(installed("spire-server"));
        try_run(command.args(arguments).arg("-socketPath").arg(self.file("server.sock")))
    }

    /// Spawns a SPIRE binary with its checked-in test configuration.
    fn spawn(&self, program: &str, arguments: &[String]) -> KillOnDrop {
        let config =
            workspace_root().join("tests/e2e/spire").join(program.replace("spire-", "")).with_extension("conf");
        let log = OpenOptions::new().create(true).append(true).open(self.log_path(program)).unwrap();
        let mut command = server_command(&installed(program));
        command.args(["run", "-expandEnv", "-config"]).arg(config).args(arguments).env("DIR", self.dir.path());
        command.env("ADDRESS", &self.address).env("TRUST_DOMAIN", &self.trust_domain);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        KillOnDrop(command.spawn().expect("failed to spawn setpriv (util-linux)"))
    }

    fn log_path(&self, program: &str) -> PathBuf {
        self.file(program).with_extension("log")
    }

    fn wait_ready(&self, component: &str, is_ready: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while !is_ready(self) {
            assert!(Instant::now() < deadline, "SPIRE {component} did not become ready:\n{}", self.log_tails());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns the last lines of the server and agent logs.
    fn log_tails(&self) -> String {
        let tail = |program| {
            let text = fs::read_to_string(self.log_path(program)).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            format!("--- {program}\n{}\n", lines[lines.len().saturating_sub(40)..].join("\n"))
        };
        ["spire-server", "spire-agent"].map(tail).concat()
    }
}

impl Drop for Spire {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tails());
        }
    }
}

/// Verifies a server certificate against `trust` and returns its SPIFFE ID.
pub fn verify_server(trust: &TrustBundles, certificate: &CertificateDer<'_>) -> Result<String, String> {
    let peer =
        identify(certificate, &[], trust, CertUsage::Server, UnixTime::now()).map_err(|error| error.to_string())?;
    Ok(peer.label())
}
