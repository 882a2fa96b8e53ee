//! Runs a real SPIRE server and agent for the lab node, with a registration entry for each workload.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use serde_json::Value;

use super::files::{WEB, WORKLOADS};
use super::spawn::{LabProcess, NetNs, stdout};
use super::wait_for;

/// The trust domain of the SPIRE server.
pub const TRUST_DOMAIN: &str = "nova.test";
/// Startup timeout, sized for two 100 MB binaries on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A running SPIRE server and agent, which are killed on drop.
pub struct Spire {
    bin_dir: PathBuf,
    dir: PathBuf,
    _processes: Vec<LabProcess>,
}

impl Spire {
    /// Starts the server and agent in `net`, registers the workloads, and registers the supervisor as their delegate.
    /// `supervisor_uid` is the supervisor's UID and GID if it differs from the lab's.
    pub fn start(
        bin_dir: &Path,
        net: NetNs,
        run_dir: &Path,
        log_dir: &Path,
        supervisor_uid: Option<u32>,
    ) -> anyhow::Result<Self> {
        let dir = run_dir.join("spire");
        for subdir in ["server", "agent", "minted"] {
            fs::create_dir_all(dir.join(subdir))?;
        }

        let spire = Self { bin_dir: bin_dir.to_owned(), dir, _processes: Vec::new() };
        let mut server = LabProcess::start("spire-server", net, log_dir, spire.command(&[], "spire-server", &[]))?;
        wait_for("the SPIRE server", STARTUP_TIMEOUT, || {
            server.check_alive().and_then(|()| spire.cli(&["healthcheck"]))
        })?;
        fs::write(spire.dir.join("bundle.pem"), spire.bundle()?)?;
        let output = spire.cli(&["token", "generate", "-spiffeID", &qualified_id("/node"), "-output", "json"])?;
        let output: Value = serde_json::from_str(&output)?;
        let token = output["value"].as_str().context("the SPIRE server returned no join token")?;

        // The agent's admin socket is accessible only to the agent's group.
        let group = supervisor_uid.map(|gid| gid.to_string());
        let setpriv_args: Vec<&str> =
            group.iter().flat_map(|gid| ["setpriv", "--regid", gid.as_str(), "--clear-groups"]).collect();
        let argv = spire.command(&setpriv_args, "spire-agent", &["-joinToken", token]);
        let mut agent = LabProcess::start("spire-agent", net, log_dir, argv)?;
        agent.wait_for_socket(&spire.socket(), STARTUP_TIMEOUT)?;
        spire.register("/nova/supervisor", &format!("unix:uid:{}", supervisor_uid.unwrap_or(0)), &[])?;

        for workload in WORKLOADS.into_iter().chain([WEB]) {
            // External clients verify workloads by DNS name.
            let path = workload.spiffe_path();
            let host = workload.host();
            spire.register(&path, &format!("nova:pod_uid:{}", workload.pod), &["-dns", &host])?;
        }

        Ok(Self { _processes: vec![agent, server], ..spire })
    }

    /// Returns the path of the agent's Delegated Identity API socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("private/admin.sock")
    }

    /// Returns the trust bundle as PEM.
    pub fn bundle(&self) -> anyhow::Result<String> {
        self.cli(&["bundle", "show"])
    }

    /// Mints an X.509-SVID and returns its chain and key as PEM.
    pub fn mint(&self, spiffe_id: &str) -> anyhow::Result<String> {
        let dir = self.dir.join("minted");
        self.cli(&["x509", "mint", "-spiffeID", spiffe_id, "-write", &dir.display().to_string()])?;
        Ok(fs::read_to_string(dir.join("svid.pem"))? + &fs::read_to_string(dir.join("key.pem"))?)
    }

    fn register(&self, path: &str, selector: &str, extra_args: &[&str]) -> anyhow::Result<()> {
        let parent_id = qualified_id("/node");
        let entry_id = qualified_id(path);
        let entry = ["entry", "create", "-parentID", &parent_id, "-spiffeID", &entry_id, "-selector", selector];
        self.cli(&[&entry[..], extra_args].concat()).map(drop)
    }

    /// Runs a `spire-server` CLI command and returns its stdout.
    fn cli(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.bin_dir.join("spire-server"));
        stdout(command.args(arguments).arg("-socketPath").arg(self.dir.join("server.sock")))
    }

    /// Builds the command line for a SPIRE binary with its checked-in test configuration.
    fn command(&self, wrapper: &[&str], program: &str, arguments: &[&str]) -> Vec<String> {
        let config = Path::new(env!("CARGO_MANIFEST_DIR")).join("spire").join(program.replace("spire-", "") + ".conf");
        let path = |path: &Path| path.display().to_string();
        let mut argv = vec!["env".to_owned(), format!("DIR={}", path(&self.dir)), "ADDRESS=127.0.0.1".to_owned()];
        argv.push(format!("TRUST_DOMAIN={TRUST_DOMAIN}"));
        argv.extend(wrapper.iter().map(ToString::to_string));
        argv.extend([path(&self.bin_dir.join(program)), "run".to_owned(), "-expandEnv".to_owned()]);
        argv.extend(["-config".to_owned(), path(&config)]);
        argv.extend(arguments.iter().map(ToString::to_string));
        argv
    }
}

fn qualified_id(path: &str) -> String {
    format!("spiffe://{TRUST_DOMAIN}{path}")
}
