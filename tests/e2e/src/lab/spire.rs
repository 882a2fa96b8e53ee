//! A real SPIRE for the node: its server, its agent, and an entry for each workload.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use serde_json::Value;

use super::files::{WEB, WORKLOADS};
use super::spawn::{NetNs, LabProcess, run};
use super::wait_for;

/// Its trust domain.
pub const TRUST_DOMAIN: &str = "nova.test";
/// Two programs of a hundred megabytes start on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The server and the agent. They end with this value.
pub struct Spire {
    bin_dir: PathBuf,
    dir: PathBuf,
    _processes: Vec<LabProcess>,
}

impl Spire {
    /// Starts both in `net` and registers the workloads, and the supervisor as who may ask for their SVIDs. The supervisor's user and
    /// group are `supervisor`, if that is not the lab's own.
    ///
    /// # Errors
    /// When one does not come up, with what it said.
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
        wait_for("SPIRE's server", STARTUP_TIMEOUT, || server.check_alive().and_then(|()| spire.cli(&["healthcheck"])))?;
        fs::write(spire.dir.join("bundle.pem"), spire.bundle()?)?;
        let output = spire.cli(&["token", "generate", "-spiffeID", &qualified_id("/node"), "-output", "json"])?;
        let output: Value = serde_json::from_str(&output)?;
        let token = output["value"].as_str().context("SPIRE's server gives no token")?;
        // The socket on which it hands out SVIDs is for its group.
        let group = supervisor_uid.map(|gid| gid.to_string());
        let setpriv_args: Vec<&str> =
            group.iter().flat_map(|gid| ["setpriv", "--regid", gid.as_str(), "--clear-groups"]).collect();
        let argv = spire.command(&setpriv_args, "spire-agent", &["-joinToken", token]);
        let mut agent = LabProcess::start("spire-agent", net, log_dir, argv)?;
        wait_for("SPIRE's agent", STARTUP_TIMEOUT, || {
            agent.check_alive()?;
            UnixStream::connect(spire.socket()).map(drop).context("its socket")
        })?;
        spire.register("/nova/supervisor", &format!("unix:uid:{}", supervisor_uid.unwrap_or(0)), &[])?;
        for workload in WORKLOADS.into_iter().chain([WEB]) {
            // Callers outside know workloads by their names.
            spire.register(&workload.spiffe_path(), &format!("nova:pod_uid:{}", workload.pod), &["-dns", &workload.host()])?;
        }
        Ok(Self { _processes: vec![agent, server], ..spire })
    }

    /// The socket on which the agent hands out the SVIDs of others.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.dir.join("private/admin.sock")
    }

    /// The CAs of the trust domain, as PEM.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn bundle(&self) -> anyhow::Result<String> {
        self.cli(&["bundle", "show"])
    }

    /// Chain and key of a fresh SVID.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn mint(&self, spiffe_id: &str) -> anyhow::Result<String> {
        let dir = self.dir.join("minted");
        self.cli(&["x509", "mint", "-spiffeID", spiffe_id, "-write", &dir.display().to_string()])?;
        Ok(fs::read_to_string(dir.join("svid.pem"))? + &fs::read_to_string(dir.join("key.pem"))?)
    }

    /// `more` are further arguments.
    fn register(&self, path: &str, selector: &str, extra_args: &[&str]) -> anyhow::Result<()> {
        let (parent_id, entry_id) = (qualified_id("/node"), qualified_id(path));
        let entry = ["entry", "create", "-parentID", &parent_id, "-spiffeID", &entry_id, "-selector", selector];
        self.cli(&[&entry[..], extra_args].concat()).map(drop)
    }

    /// One command to the server, and its answer.
    fn cli(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.bin_dir.join("spire-server"));
        command.args(arguments).arg("-socketPath").arg(self.dir.join("server.sock"));
        Ok(String::from_utf8_lossy(&run(&mut command)?.stdout).into_owned())
    }

    /// How a program is started on its configuration in tests/e2e/spire.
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
