//! Shared setup for the proxy benchmarks: a temporary directory, child processes, identities and signed bundles.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use nova_programs::block_on;
use nova_proto::link::{GUEST_SOCKET_DIR, HOST_SOCKET_DIR};
use nova_testkit::SupervisorConfig;
use nova_testkit::node::svids;
use nova_testkit::pki::Ca;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::Args;
use super::audit_log::AuditLog;
use super::client::Client;
use super::target::{Target, Transport};
use crate::lab::files::{write_secret, write_signing_key};
use crate::lab::spawn::{LabProcess, run, stdout};
use crate::lab::wait_for;

/// Worker threads per proxy.
pub(super) const WORKERS: usize = 2;
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const TRUST_DOMAIN: &str = "bench.test";
/// Boot token shared by all guests.
const TOKEN: [u8; 16] = [0xab; 16];

/// A proxy's processes, as used by one route.
#[derive(Clone, Default)]
pub(super) struct Proxy {
    pub(super) pids: Vec<u32>,
    /// The other processes on the route, such as relays, but not the apps.
    pub(super) other_pids: Vec<u32>,
    pub(super) version: String,
    pub(super) audit_logs: Vec<AuditLog>,
    pub(super) access_logs: Vec<PathBuf>,
}

/// The link between a guest and its supervisor.
#[derive(Clone, Copy)]
pub(super) enum Link {
    /// A direct link. Like vsock, it is one framed socket for each connection.
    Framed,
    /// A hybrid vsock socket that preserves half-close.
    Unframed,
}

/// One supervisor's files and the processes around it, which are killed on drop.
pub(super) struct Testbed {
    /// The CA of all workloads.
    pub(super) ca: Arc<Ca>,
    bins: PathBuf,
    /// A replacement for the supervisor in `bins`.
    supervisor: Option<PathBuf>,
    engine: Option<String>,
    processes: Vec<LabProcess>,
    dir: TempDir,
}

impl Proxy {
    /// Returns the processes and logs of both proxies, which must be the same program.
    pub(super) fn join(&self, other: &Self) -> Self {
        Self {
            pids: [self.pids.as_slice(), &other.pids].concat(),
            other_pids: [self.other_pids.as_slice(), &other.other_pids].concat(),
            version: self.version.clone(),
            audit_logs: [self.audit_logs.as_slice(), &other.audit_logs].concat(),
            access_logs: [self.access_logs.as_slice(), &other.access_logs].concat(),
        }
    }

    /// Checks that each audit log has `count` full records of `kind`, and empties the logs.
    pub(super) fn finish_log(&self, kind: Option<&str>, count: usize) -> anyhow::Result<()> {
        if let Some(kind) = kind {
            self.audit_logs.iter().try_for_each(|log| log.take(kind, count))?;
        }

        for log in &self.access_logs {
            fs::File::create(log)?;
        }

        Ok(())
    }
}

impl Testbed {
    /// Creates an empty testbed under `/var/tmp`, so that logs go to disk as on a real node.
    pub(super) fn new(args: &Args) -> anyhow::Result<Self> {
        Self::with_ca(args, Arc::new(workload_ca("bench CA")))
    }

    /// Creates an empty testbed in the same trust domain.
    pub(super) fn second_node(&self, args: &Args) -> anyhow::Result<Self> {
        Self::with_ca(args, Arc::clone(&self.ca))
    }

    fn with_ca(args: &Args, ca: Arc<Ca>) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("nova-bench-").tempdir_in("/var/tmp")?;
        fs::create_dir_all(dir.path().join("svids/t"))?;
        fs::write(dir.path().join("svids/bundle.pem"), ca.pem())?;
        write_signing_key(dir.path())?;

        let bins = std::path::absolute(&args.bins)?;
        let supervisor = args.supervisor.as_ref().map(std::path::absolute).transpose()?;
        Ok(Self { ca, bins, supervisor, engine: args.engine.clone(), processes: Vec::new(), dir })
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Spawns a process and returns its PID.
    pub(super) fn start(&mut self, name: &str, argv: &[&str]) -> anyhow::Result<u32> {
        let process = LabProcess::start_in_current_netns(name, self.dir.path(), argv)?;
        let pid = process.pid();
        self.processes.push(process);
        Ok(pid)
    }

    /// Kills all processes and removes the bundle store, so that a new supervisor accepts the first bundle again.
    pub(super) fn reset(&mut self) -> anyhow::Result<()> {
        self.processes.clear();
        Ok(fs::remove_dir_all(self.dir().join("store"))?)
    }

    pub(super) fn wait_for_port(&mut self, description: &str, addr: SocketAddr) -> anyhow::Result<()> {
        self.wait_for(description, |_| Ok(std::net::TcpStream::connect(addr).map(drop)?))
    }

    pub(super) fn wait_for_response(&mut self, target: &Target) -> anyhow::Result<()> {
        self.wait_for("first request", |_| block_on(Client::connect_many(target, 1)).map(drop))
    }

    /// Waits until the bundle with this serial is active, and returns the name of its engine.
    pub(super) fn wait_for_bundle(&mut self, serial: u32) -> anyhow::Result<String> {
        self.wait_for("bundle activation", |testbed| {
            let status: Value = serde_json::from_str(&testbed.admin(&["policy", "--json"])?)?;
            ensure!(status["serial"] == serial, "{status}");
            Ok(status["engine"].as_str().context("policy status names no engine")?.to_owned())
        })
    }

    /// Writes the endpoints file, and creates each endpoint's SVID and guest directory.
    pub(super) fn write_endpoints(&self, endpoints: &[Value]) -> anyhow::Result<()> {
        for name in endpoints.iter().filter_map(|endpoint| endpoint["workload_id"].as_str()) {
            self.guest_socket(name)?;
            let svid = self.ca.issue_pem(Some(&spiffe_id(name)), Some(&format!("{name}.t.nova")));
            svids::write_pem(self.dir(), &format!("t/{name}"), &svid);
        }

        let entries: String = endpoints.iter().map(|endpoint| format!("\n- {endpoint}")).collect();
        let entries = if entries.is_empty() { " []" } else { &entries };
        Ok(fs::write(
            self.dir().join("endpoints.yaml"),
            format!("trust_domain: {TRUST_DOMAIN}\nendpoints:{entries}\n"),
        )?)
    }

    /// Compiles and signs a bundle for [`Self::publish_bundle`].
    pub(super) fn build_bundle(&self, serial: u32, rules: &Value) -> anyhow::Result<()> {
        fs::write(self.dir().join("rules.yaml"), format!("{rules:#}"))?;
        let mut build = Command::new(self.program("nova-policy"));
        build.current_dir(self.dir()).args(["bundle", "build", "--rules=rules.yaml", "--workloads=endpoints.yaml"]);
        build.args(["--node=node-1", "--key=signing.pem", "--key-id=lab"]);
        build.args([format!("--serial={serial}"), format!("--output={serial}.tar.gz")]);
        run(build.args(self.engine.iter().flat_map(|engine| ["--engine", engine]))).map(drop)
    }

    pub(super) fn publish_bundle(&self, serial: u32) -> anyhow::Result<()> {
        let temporary = self.dir().join("next.tar.gz");
        fs::copy(self.dir().join(format!("{serial}.tar.gz")), &temporary)?;
        Ok(fs::rename(temporary, self.dir().join("bundle.tar.gz"))?)
    }

    /// Starts the supervisor with the bundle of serial 1. `extra_config` is merged into its configuration.
    pub(super) fn start_nova(&mut self, extra_config: &str) -> anyhow::Result<Proxy> {
        self.start_supervisor(&supervisor_config().merge(extra_config))
    }

    /// Like [`Self::start_nova`], with the node agent at `socket` in place of the endpoints file.
    pub(super) fn start_nova_with_agent(&mut self, socket: &str) -> anyhow::Result<Proxy> {
        self.start_supervisor(&supervisor_config().control_socket(self.dir().join(socket)))
    }

    fn start_supervisor(&mut self, settings: &SupervisorConfig) -> anyhow::Result<Proxy> {
        self.publish_bundle(1)?;
        let program = self.program("nova-supervisor");
        let config = path_string(&self.dir().join("supervisor.toml"));
        fs::write(&config, settings.to_string())?;
        let pid = self.start("supervisor", &[&program, "run", "--config", &config])?;
        let engine = self.wait_for_bundle(1)? + if self.engine.is_none() { " (default)" } else { "" };
        let version = format!("{} with {engine}", stdout(Command::new(&program).arg("--version"))?.trim());
        Ok(Proxy { pids: vec![pid], version, audit_logs: vec![AuditLog::in_dir(self.dir())], ..Proxy::default() })
    }

    /// Runs one of the supervisor's admin commands and returns its output.
    pub(super) fn admin(&self, args: &[&str]) -> anyhow::Result<String> {
        stdout(
            Command::new(self.program("nova-supervisor")).args(args).arg("--socket").arg(self.dir().join("admin.sock")),
        )
    }

    /// Creates the directory of a guest's hybrid vsock socket, and returns the socket's path.
    pub(super) fn guest_socket(&self, pod: &str) -> anyhow::Result<PathBuf> {
        let dir = self.dir().join("guests").join(pod);
        fs::create_dir_all(&dir)?;
        Ok(dir.join("v.sock"))
    }

    /// Returns the unframed link from a guest to the supervisor.
    pub(super) fn guest_link(&self, pod: &str) -> Transport {
        Transport::Guest { socket: self.dir().join("guests").join(pod).join("v.sock_15001"), token: TOKEN }
    }

    /// Returns the socket of a guest's direct link to the supervisor.
    pub(super) fn direct_link(&self, pod: &str) -> Transport {
        let socket = self.dir().join("guests").join(pod).join(HOST_SOCKET_DIR).join("15001");
        Transport::Guest { socket, token: TOKEN }
    }

    /// Starts a relay for `pod`. Returns the address of its proxy port, and its PID.
    pub(super) fn start_guest(
        &mut self,
        pod: &str,
        link: Link,
        app_port: Option<u16>,
    ) -> anyhow::Result<(SocketAddr, u32)> {
        let proxy = free_address("127.0.0.1")?;
        let sockets = match link {
            Link::Framed => json!({"direct": {"dir": self.create_direct_link(pod)?}}),
            Link::Unframed => json!({"unix": {"dir": self.start_muxer(pod)?}}),
        };

        let config = json!({
            "link": sockets, "framed": matches!(link, Link::Framed), "boot_token": hex::encode(TOKEN),
            "host_ports": [15001], "guest_port": 15080, "dependencies": [], "proxy_port": proxy.port(),
            "ingress": Vec::from_iter(app_port.map(|port| json!({"tcp": port}))),
        });
        let file = self.dir().join(format!("relay-{pod}.json"));
        write_secret(&file, &config.to_string())?;

        // The relay reads its configuration from stdin, where `nova-init` normally supplies it.
        let relay = self.program("nova-relay");
        let relay = self.start("relay", &["sh", "-c", "exec \"$0\" < \"$1\"", &relay, &path_string(&file)])?;
        Ok((proxy, relay))
    }

    fn create_direct_link(&self, pod: &str) -> anyhow::Result<PathBuf> {
        let dir = self.dir().join("guests").join(pod);
        for side in [HOST_SOCKET_DIR, GUEST_SOCKET_DIR] {
            fs::create_dir_all(dir.join(side))?;
        }
        Ok(dir)
    }

    /// Starts an emulated vsock muxer, and returns the directory of the guest's side.
    fn start_muxer(&mut self, pod: &str) -> anyhow::Result<PathBuf> {
        let guest = self.dir().join(format!("relay-{pod}"));
        fs::create_dir_all(&guest)?;

        let agent = self.program("nova-agent");
        let socket = path_string(&self.guest_socket(pod)?);
        self.start("mux", &[&agent, "mux", "--socket", &socket, "--guest", &path_string(&guest)])?;
        Ok(guest)
    }

    pub(super) fn program(&self, name: &str) -> String {
        let replacement = self.supervisor.as_ref().filter(|_| name == "nova-supervisor");
        path_string(replacement.unwrap_or(&self.bins.join(name)))
    }

    /// Polls `probe` until it succeeds, a process exits or [`WAIT_TIMEOUT`] elapses.
    pub(super) fn wait_for<T>(
        &mut self,
        description: &str,
        probe: impl Fn(&Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        wait_for(description, WAIT_TIMEOUT, || {
            self.processes.iter_mut().try_for_each(LabProcess::check_alive)?;
            probe(self)
        })
    }
}

fn supervisor_config() -> SupervisorConfig {
    SupervisorConfig::default().set("node.workers", WORKERS).svid_files("svids", TRUST_DOMAIN).allow_loopback()
}

/// Returns the endpoints file's entry for a guest.
pub(super) fn endpoint(name: &str, ip: &str, link: Link, ports: &[Value]) -> Value {
    let backend = match link {
        Link::Framed => json!({"direct": {"relay_uid": nix::unistd::geteuid().as_raw()}}),
        Link::Unframed => json!({"hybrid": {"file": "v.sock", "half_close": true}}),
    };

    json!({
        "workload_id": name, "tenant": "t", "pod_uid": name, "workload_ip": ip, "boot_token": hex::encode(TOKEN),
        "backend": backend, "ports": ports,
    })
}

/// Returns a port that is named after its protocol.
pub(super) fn mtls_port(protocol: &str, addr: SocketAddr, app_port: u16) -> Value {
    json!({"name": protocol, "port": addr.port(), "target_port": app_port, "mode": "mtls", "protocol": protocol})
}

pub(super) fn workload_ca(name: &str) -> Ca {
    Ca::permanent(name, Some(TRUST_DOMAIN))
}

pub(super) fn spiffe_id(workload: &str) -> String {
    format!("spiffe://{TRUST_DOMAIN}/t/t/w/{workload}")
}

/// Returns an unused address, and never the same one twice, because the proxies listen with `SO_REUSEPORT`.
pub(super) fn free_address(ip: &str) -> anyhow::Result<SocketAddr> {
    static RETURNED: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    loop {
        let addr = TcpListener::bind((ip, 0))?.local_addr()?;
        if RETURNED.lock().unwrap_or_else(PoisonError::into_inner).insert(addr) {
            return Ok(addr);
        }
    }
}

pub(super) fn path_string(path: &Path) -> String {
    path.display().to_string()
}
