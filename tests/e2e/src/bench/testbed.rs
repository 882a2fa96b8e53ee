//! Shared setup for the proxy benchmarks: a temporary directory, child processes, identities and signed bundles.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use nova_programs::block_on;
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
    /// The other processes on the route, such as relays. Their CPU time is reported separately.
    pub(super) other_pids: Vec<u32>,
    pub(super) version: String,
    pub(super) audit_log: Option<AuditLog>,
    pub(super) access_log: Option<PathBuf>,
}

/// One supervisor's files and the processes around it, which are killed on drop.
pub(super) struct Testbed {
    /// The CA of all workloads.
    pub(super) ca: Ca,
    bins: PathBuf,
    /// A replacement for the supervisor in `bins`.
    supervisor: Option<PathBuf>,
    engine: Option<String>,
    processes: Vec<LabProcess>,
    dir: TempDir,
}

impl Proxy {
    /// Checks that an audit log has `count` full records of `kind`, and empties the logs.
    pub(super) fn finish_log(&self, kind: Option<&str>, count: usize) -> anyhow::Result<()> {
        if let (Some(log), Some(kind)) = (&self.audit_log, kind) {
            log.take(kind, count)?;
        }

        if let Some(log) = &self.access_log {
            fs::File::create(log)?;
        }

        Ok(())
    }
}

impl Testbed {
    /// Creates an empty testbed under `/var/tmp`, so that logs go to disk as on a real node.
    pub(super) fn new(args: &Args) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("nova-bench-").tempdir_in("/var/tmp")?;
        let ca = workload_ca("bench CA");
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
        Ok(Proxy { pids: vec![pid], version, audit_log: Some(AuditLog::in_dir(self.dir())), ..Proxy::default() })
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

    /// Returns the link from a guest to the supervisor.
    pub(super) fn guest_link(&self, pod: &str) -> Transport {
        Transport::Guest { socket: self.dir().join("guests").join(pod).join("v.sock_15001"), token: TOKEN }
    }

    /// Starts an emulated muxer and a relay for `pod`, modelling a link that does not preserve half-close. Returns the
    /// address of the relay's proxy port and both PIDs.
    pub(super) fn start_guest(&mut self, pod: &str, app_port: Option<u16>) -> anyhow::Result<(SocketAddr, Vec<u32>)> {
        let guest = self.dir().join(format!("relay-{pod}"));
        let proxy = free_address("127.0.0.1")?;
        fs::create_dir_all(&guest)?;

        let config = json!({
            "link": {"unix": {"dir": guest}}, "boot_token": hex::encode(TOKEN), "host_ports": [15001],
            "guest_port": 15080, "framed": true, "dependencies": [], "proxy_port": proxy.port(),
            "ingress": Vec::from_iter(app_port.map(|port| json!({"tcp": port}))),
        });

        let file = guest.with_extension("json");
        write_secret(&file, &config.to_string())?;
        let agent = self.program("nova-agent");
        let relay = self.program("nova-relay");
        let socket = path_string(&self.guest_socket(pod)?);
        let muxer = self.start("mux", &[&agent, "mux", "--socket", &socket, "--guest", &path_string(&guest)])?;

        // The relay reads its configuration from stdin, where `nova-init` normally supplies it.
        let relay = self.start("relay", &["sh", "-c", "exec \"$0\" < \"$1\"", &relay, &path_string(&file)])?;
        Ok((proxy, vec![muxer, relay]))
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

/// Returns the endpoints file's entry for a guest. Its link is framed unless it preserves `half_close`.
pub(super) fn endpoint(name: &str, ip: &str, half_close: bool, ports: &[Value]) -> Value {
    json!({
        "workload_id": name, "tenant": "t", "pod_uid": name, "workload_ip": ip, "boot_token": hex::encode(TOKEN),
        "backend": {"hybrid": {"file": "v.sock", "half_close": half_close}}, "ports": ports,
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
