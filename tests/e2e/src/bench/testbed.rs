//! Shared setup for the proxy benchmarks: a temporary directory, child processes, the signed bundle and the audit log.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::case::Case;
use super::target::Target;
use crate::lab::files::{publish_bundle, write_secret};
use crate::lab::pki::{Ca, SecretPipe};
use crate::lab::spawn::{LabProcess, run};
use crate::lab::wait_for;

pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Worker threads per proxy.
pub(super) const WORKERS: usize = 2;
/// Boot token shared by all guests.
pub(super) const TOKEN: [u8; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

/// The processes of one proxy, which may serve several routes.
pub(super) struct Proxy {
    pub(super) pids: Vec<u32>,
    /// The muxer and relay processes, if any. Their CPU time is attributed to the guest, not the proxy.
    pub(super) relay_pids: Vec<u32>,
}

/// A type of connection whose idle memory cost is measured.
pub(super) struct IdleCase {
    pub(super) name: &'static str,
    pub(super) proxy: usize,
    pub(super) target: Target,
}

/// The running processes and the cases to measure against them.
pub(super) struct Testbed {
    pub(super) proxies: Vec<Proxy>,
    pub(super) cases: Vec<Case>,
    pub(super) idle: Vec<IdleCase>,
    /// Version strings of the proxies.
    pub(super) versions: Vec<String>,
    processes: Vec<LabProcess>,
    dir: TempDir,
}

impl Testbed {
    /// Creates an empty testbed under `/var/tmp`, so that the audit log goes to disk as on a real node.
    pub(super) fn new() -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("nova-bench-").tempdir_in("/var/tmp")?;
        let (proxies, cases, idle, versions, processes) = Default::default();
        Ok(Self { proxies, cases, idle, versions, processes, dir })
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Spawns a process that runs until the benchmark ends, and returns its PID.
    pub(super) fn start(&mut self, name: &str, argv: &[&str]) -> anyhow::Result<u32> {
        let argv: Vec<_> = argv.iter().map(|arg| (*arg).to_owned()).collect();
        let process = LabProcess::start_in_current_netns(name, self.dir.path(), &argv)?;
        let pid = process.pid();
        self.processes.push(process);
        Ok(pid)
    }

    /// Fails if any process has exited.
    pub(super) fn check_alive(&mut self) -> anyhow::Result<()> {
        self.processes.iter_mut().try_for_each(LabProcess::check_alive)
    }

    /// Polls `probe` until it succeeds or [`WAIT_TIMEOUT`] elapses.
    pub(super) fn wait_for(&mut self, description: &str, probe: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        wait_for(description, WAIT_TIMEOUT, || {
            self.check_alive()?;
            probe()
        })
    }

    pub(super) fn wait_for_port(&mut self, description: &str, addr: SocketAddr) -> anyhow::Result<()> {
        self.wait_for(description, || Ok(std::net::TcpStream::connect(addr).map(drop)?))
    }

    pub(super) fn wait_for_file(&mut self, file: &Path) -> anyhow::Result<()> {
        self.wait_for(&file.display().to_string(), || Ok(fs::metadata(file).map(drop)?))
    }

    /// Starts the supervisor with the given endpoints and rules. `extra_config` is appended to its configuration.
    pub(super) fn start_nova(
        &mut self,
        bins: &Path,
        ca: &Ca,
        (endpoints, rules): (&str, &str),
        extra_config: &str,
    ) -> anyhow::Result<u32> {
        let dir = self.dir().to_owned();
        fs::write(dir.join("endpoints.yaml"), endpoints)?;
        fs::write(dir.join("rules.yaml"), rules)?;
        publish_bundle(bins, &dir)?;
        let handover = SecretPipe::new(&ca.identity())?;
        fs::write(dir.join("supervisor.toml"), supervisor_config(&dir, handover.fd()) + extra_config)?;
        let program = path_string(&bins.join("nova-supervisor"));
        self.versions.push(first_line(&run(Command::new(&program).arg("--version"))?.stdout));
        let config = path_string(&dir.join("supervisor.toml"));
        self.start("supervisor", &[&program, "run", "--config", &config])
    }

    /// Starts an emulated muxer and a relay for `pod`, modelling a link that does not preserve half-close. `relay` is
    /// merged into the relay's configuration.
    pub(super) fn start_guest(&mut self, bins: &Path, pod: &str, relay: &Value) -> anyhow::Result<Vec<u32>> {
        let dir = self.dir().to_owned();
        let guest = dir.join("relay");
        fs::create_dir_all(&guest)?;
        let mut config = json!({
            "link": {"unix": {"dir": guest}}, "boot_token": hex::encode(TOKEN), "host_ports": [15001],
            "guest_port": 15080, "framed": true, "dependencies": [],
        });
        if let (Some(config), Some(relay)) = (config.as_object_mut(), relay.as_object()) {
            config.extend(relay.clone());
        }
        write_secret(&dir.join("relay.json"), &config.to_string())?;
        let socket = path_string(&dir.join("guests").join(pod).join("v.sock"));
        let agent = path_string(&bins.join("nova-agent"));
        let muxer = self.start("mux", &[&agent, "mux", "--socket", &socket, "--guest", &path_string(&guest)])?;
        // The relay reads its configuration from stdin, where `nova-init` normally supplies it.
        let (program, file) = (path_string(&bins.join("nova-relay")), path_string(&dir.join("relay.json")));
        let relay = self.start("relay", &["sh", "-c", "exec \"$0\" < \"$1\"", &program, &file])?;
        Ok(vec![muxer, relay])
    }

    fn audit_log(&self) -> PathBuf {
        self.dir().join("audit.jsonl")
    }

    /// Truncates the audit log, which would otherwise reach gigabytes. This is safe because the supervisor opens it in
    /// append mode.
    pub(super) fn truncate_audit_log(&self) -> anyhow::Result<()> {
        Ok(fs::OpenOptions::new().write(true).open(self.audit_log())?.set_len(0)?)
    }

    /// Counts audit records of `kind`, waiting until there are `at_least` of them or the wait times out.
    pub(super) fn count_audit_records(&self, kind: &str, at_least: u64) -> anyhow::Result<u64> {
        let needle = format!("\"kind\":\"{kind}\",\"");
        let matches_kind = |line: &Vec<u8>| line.windows(needle.len()).any(|window| window == needle.as_bytes());
        let count = || -> anyhow::Result<u64> {
            let file = BufReader::with_capacity(1 << 20, fs::File::open(self.audit_log())?);
            Ok(file.split(b'\n').map_while(Result::ok).filter(matches_kind).count() as u64)
        };
        wait_for("audit records", WAIT_TIMEOUT, || {
            let records = count()?;
            anyhow::ensure!(records >= at_least, "found {records} records");
            Ok(records)
        })
        .or_else(|_| count())
    }
}

fn supervisor_config(dir: &Path, ca_fd: i32) -> String {
    let dir = dir.display();
    format!(
        "[node]\nid = \"node-1\"\nmode = \"dev\"\nworkers = {WORKERS}\n\n\
         [endpoints]\nfile = \"{dir}/endpoints.yaml\"\n\n\
         [policy]\nbundle = \"{dir}/bundle.tar.gz\"\nkeys = \"{dir}/keys.json\"\nstore = \"{dir}/store\"\n\n\
         [identity]\nsource = \"dev\"\nca_fd = {ca_fd}\n\n\
         [guests]\nroot = \"{dir}/guests\"\n\n\
         [routes]\nmode = \"none\"\n\n\
         [audit]\nfile = \"{dir}/audit.jsonl\"\n\n\
         [admin]\nsocket = \"{dir}/admin.sock\"\n"
    )
}

/// Returns a currently unused address. Losing the race for it fails startup but cannot skew a measurement.
pub(super) fn free_address(ip: &str) -> anyhow::Result<SocketAddr> {
    TcpListener::bind((ip, 0))?.local_addr().context("failed to find a free address")
}

pub(super) fn first_line(output: &[u8]) -> String {
    String::from_utf8_lossy(output).lines().next().unwrap_or_default().to_owned()
}

pub(super) fn path_string(path: &Path) -> String {
    path.display().to_string()
}
