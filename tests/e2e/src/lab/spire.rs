//! A real SPIRE for the node: its server, its agent, and an entry for each workload.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use serde_json::Value;

use super::files::{WEB, WORKLOADS};
use super::spawn::{Net, Proc, run};
use super::wait_for;

/// Its trust domain.
pub const TRUST_DOMAIN: &str = "nova.test";
/// Two programs of a hundred megabytes start on a busy machine.
const START: Duration = Duration::from_secs(60);

/// The server and the agent. They end with this value.
pub struct Spire {
    programs: PathBuf,
    dir: PathBuf,
    _processes: Vec<Proc>,
}

impl Spire {
    /// Starts both in `net` and registers the workloads, and the supervisor as who may ask for their SVIDs. The supervisor's user and
    /// group are `supervisor`, if that is not the lab's own.
    ///
    /// # Errors
    /// When one does not come up, with what it said.
    pub fn start(
        programs: &Path,
        net: Net,
        run_dir: &Path,
        logs: &Path,
        supervisor: Option<u32>,
    ) -> anyhow::Result<Self> {
        let dir = run_dir.join("spire");
        for folder in ["server", "agent", "minted"] {
            fs::create_dir_all(dir.join(folder))?;
        }
        let spire = Self { programs: programs.to_owned(), dir, _processes: Vec::new() };
        let mut server = Proc::start("spire-server", net, logs, spire.command(&[], "spire-server", &[]))?;
        wait_for("SPIRE's server", START, || server.check().and_then(|()| spire.ask(&["healthcheck"])))?;
        fs::write(spire.dir.join("bundle.pem"), spire.bundle()?)?;
        let answer = spire.ask(&["token", "generate", "-spiffeID", &id("/node"), "-output", "json"])?;
        let answer: Value = serde_json::from_str(&answer)?;
        let token = answer["value"].as_str().context("SPIRE's server gives no token")?;
        // The socket on which it hands out SVIDs is for its group.
        let group = supervisor.map(|gid| gid.to_string());
        let become_it: Vec<&str> =
            group.iter().flat_map(|gid| ["setpriv", "--regid", gid.as_str(), "--clear-groups"]).collect();
        let argv = spire.command(&become_it, "spire-agent", &["-joinToken", token]);
        let mut agent = Proc::start("spire-agent", net, logs, argv)?;
        wait_for("SPIRE's agent", START, || {
            agent.check()?;
            UnixStream::connect(spire.socket()).map(drop).context("its socket")
        })?;
        spire.register("/nova/supervisor", &format!("unix:uid:{}", supervisor.unwrap_or(0)), &[])?;
        for workload in WORKLOADS.into_iter().chain([WEB]) {
            // Callers outside know workloads by their names.
            spire.register(&workload.path(), &format!("nova:pod_uid:{}", workload.pod), &["-dns", &workload.host()])?;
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
        self.ask(&["bundle", "show"])
    }

    /// Chain and key of a fresh SVID.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn mint(&self, spiffe_id: &str) -> anyhow::Result<String> {
        let dir = self.dir.join("minted");
        self.ask(&["x509", "mint", "-spiffeID", spiffe_id, "-write", &dir.display().to_string()])?;
        Ok(fs::read_to_string(dir.join("svid.pem"))? + &fs::read_to_string(dir.join("key.pem"))?)
    }

    /// `more` are further arguments.
    fn register(&self, path: &str, selector: &str, more: &[&str]) -> anyhow::Result<()> {
        let (node, who) = (id("/node"), id(path));
        let entry = ["entry", "create", "-parentID", &node, "-spiffeID", &who, "-selector", selector];
        self.ask(&[&entry[..], more].concat()).map(drop)
    }

    /// One command to the server, and its answer.
    fn ask(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.programs.join("spire-server"));
        command.args(arguments).arg("-socketPath").arg(self.dir.join("server.sock"));
        Ok(String::from_utf8_lossy(&run(&mut command)?.stdout).into_owned())
    }

    /// How a program is started on its configuration in tests/e2e/spire.
    fn command(&self, before: &[&str], program: &str, arguments: &[&str]) -> Vec<String> {
        let config = Path::new(env!("CARGO_MANIFEST_DIR")).join("spire").join(program.replace("spire-", "") + ".conf");
        let path = |path: &Path| path.display().to_string();
        let mut argv = vec!["env".to_owned(), format!("DIR={}", path(&self.dir)), "ADDRESS=127.0.0.1".to_owned()];
        argv.push(format!("TRUST_DOMAIN={TRUST_DOMAIN}"));
        argv.extend(before.iter().map(ToString::to_string));
        argv.extend([path(&self.programs.join(program)), "run".to_owned(), "-expandEnv".to_owned()]);
        argv.extend(["-config".to_owned(), path(&config)]);
        argv.extend(arguments.iter().map(ToString::to_string));
        argv
    }
}

fn id(path: &str) -> String {
    format!("spiffe://{TRUST_DOMAIN}{path}")
}
