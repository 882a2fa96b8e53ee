//! Runs a real SPIRE server, and optionally an agent, in a temporary directory.
//!
//! The processes are killed on drop, or when the thread that spawned them exits.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_identity::{CertUsage, RootSet, TrustBundles, TrustDomain, identify};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use serde_json::Value;
use tempfile::TempDir;

use crate::pki::PemIdentity;
use crate::programs::{KillOnDrop, installed, log_tail, try_run};
use crate::{client_config_with_cert, workspace_root};

/// Startup timeout. Two 100 MB binaries have to load, create a database and complete node attestation.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// SPIFFE ID path of the agent, used as the parent of registration entries.
const NODE_PATH: &str = "/node";
/// SPIFFE ID path allowed to use the Delegated Identity API. Must match `agent.conf`.
const DELEGATE_PATH: &str = "/nova/supervisor";

/// Options for running SPIRE beside a supervisor that does not share the test's user or network.
#[derive(Default)]
pub struct SpireOptions {
    /// Parent of the state directory, instead of the system's temporary directory.
    pub parent_dir: Option<PathBuf>,
    /// Directory for the logs, instead of the state directory.
    pub log_dir: Option<PathBuf>,
    /// A process whose private network namespace the server and agent join.
    pub netns_pid: Option<u32>,
    /// The supervisor's UID and GID, if it runs as another user. Needs root.
    pub supervisor_id: Option<u32>,
}

pub struct Spire {
    pub trust_domain: String,
    options: SpireOptions,
    dir: TempDir,
    /// A unique loopback address, so that concurrent servers never compete for a port.
    address: String,
    server: Option<KillOnDrop>,
    agent: Option<KillOnDrop>,
}

impl Spire {
    /// Starts a server and an agent with only the supervisor registered. Panics if SPIRE is not installed.
    pub fn start(trust_domain: &str) -> Self {
        Self::start_with(trust_domain, SpireOptions::default())
    }

    /// Like [`Self::start`], with custom options.
    pub fn start_with(trust_domain: &str, options: SpireOptions) -> Self {
        let mut spire = Self::with_server(trust_domain, options);
        fs::write(spire.file("bundle.pem"), spire.bundle()).unwrap();
        spire.start_agent();

        let uid = spire.options.supervisor_id.unwrap_or_else(|| nix::unistd::geteuid().as_raw());
        let selector = format!("unix:uid:{uid}");
        spire.register("create", "delegate", DELEGATE_PATH, &selector, 3600, &[]);
        spire
    }

    /// Starts a server without an agent, for use as a foreign trust domain.
    pub fn start_server_only(trust_domain: &str) -> Self {
        Self::with_server(trust_domain, SpireOptions::default())
    }

    fn with_server(trust_domain: &str, options: SpireOptions) -> Self {
        let address = match options.netns_pid {
            Some(_) => "127.0.0.1".to_owned(),
            None => format!("{}.1", crate::free_net()),
        };

        let parent_dir = options.parent_dir.clone().unwrap_or_else(std::env::temp_dir);
        let dir = TempDir::with_prefix_in("spire-", parent_dir).unwrap();
        if options.supervisor_id.is_some() {
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        }

        let trust_domain = trust_domain.to_owned();
        let mut spire = Self { trust_domain, options, dir, address, server: None, agent: None };
        for dir in ["server", "agent", "minted"] {
            fs::create_dir(spire.file(dir)).unwrap();
        }

        spire.start_server();
        spire
    }

    /// Returns the body of the supervisor's `[identity]` section.
    pub fn identity_config(&self) -> String {
        let domain = &self.trust_domain;
        let socket = self.admin_socket();
        let uid = nix::unistd::geteuid();
        format!(
            "source = \"spire\"\ntrust_domain = \"{domain}\"\nsocket = \"{}\"\nagent_uid = {uid}\n",
            socket.display()
        )
    }

    /// Returns the path of the agent's admin socket, which serves the Delegated Identity API.
    pub fn admin_socket(&self) -> PathBuf {
        self.file("private/admin.sock")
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
        self.wait_ready("agent", |spire| UnixStream::connect(spire.admin_socket()).is_ok());
    }

    pub fn kill_agent(&mut self) {
        self.agent = None;
    }

    /// Registers a workload, with an SVID lifetime of `ttl` seconds.
    pub fn register_workload(&self, workload: &str, pod: &str, ttl: u32) {
        self.register_workload_with("t", workload, pod, ttl, &[]);
    }

    /// Like [`Self::register_workload`], with a tenant and more arguments for `spire-server entry create`.
    pub fn register_workload_with(&self, tenant: &str, workload: &str, pod: &str, ttl: u32, extra_args: &[&str]) {
        let path = format!("/t/{tenant}/w/{workload}");
        let selector = format!("nova:pod_uid:{pod}");
        self.register("create", workload, &path, &selector, ttl, extra_args);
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
        let path = format!("/t/t/w/{workload}");
        let selector = format!("nova:pod_uid:{pod}");
        self.register("update", workload, &path, &selector, ttl, &["-federatesWith", &id]);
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
        let svid = self.mint_x509(path);
        let chain = CertificateDer::pem_slice_iter(svid.chain.as_bytes()).map(|der| der.unwrap());
        client_config_with_cert(chain.collect(), PrivateKeyDer::from_pem_slice(svid.key.as_bytes()).unwrap())
    }

    /// Mints an X.509-SVID that is valid for one hour.
    pub fn mint_x509(&self, path: &str) -> PemIdentity {
        let dir = self.file("minted");
        self.cli(&["x509", "mint", "-spiffeID", &self.id(path), "-ttl", "1h", "-write", &dir.display().to_string()]);

        let chain = fs::read_to_string(dir.join("svid.pem")).unwrap();
        let key = fs::read_to_string(dir.join("key.pem")).unwrap();
        PemIdentity { chain, key }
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
    fn register(&self, verb: &str, name: &str, path: &str, selector: &str, ttl: u32, extra_args: &[&str]) {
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

        let mut command = Command::new(installed("setpriv"));
        command.args(["--pdeathsig", "KILL"]);
        if let Some(gid) = self.options.supervisor_id {
            // The agent's admin socket is accessible only to the agent's group.
            command.arg(format!("--regid={gid}")).arg("--clear-groups");
        }
        if let Some(pid) = self.options.netns_pid {
            command.arg("nsenter").arg(format!("--net=/proc/{pid}/ns/net"));
        }

        command.arg(installed(program));
        command.args(["run", "-expandEnv", "-config"]).arg(config).args(arguments).env("DIR", self.dir.path());
        command.env("ADDRESS", &self.address).env("TRUST_DOMAIN", &self.trust_domain);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        KillOnDrop(command.spawn().expect("failed to spawn setpriv (util-linux)"))
    }

    fn log_path(&self, program: &str) -> PathBuf {
        let dir = self.options.log_dir.as_deref().unwrap_or(self.dir.path());
        dir.join(program).with_extension("log")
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
        let tail = |program| format!("--- {program}\n{}\n", log_tail(&self.log_path(program)));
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
