//! An instance of the supervisor: its files, and its process as a service manager would run it.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;

use super::files::{self, SupervisorParams};
use super::identities::Identities;
use super::pki::SecretPipe;
use super::spawn::{NetNs, LabProcess};
use super::wait_for;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Until everything is drained: the workloads of the lab have half a minute for it.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// What callers outside check the workloads with.
pub const WORKLOAD_CA: &str = "workload-ca.pem";

/// One of up to two instances of a node.
pub struct SupervisorInstance {
    /// Folder of what it has to itself: configuration, store, log and operator's socket.
    pub dir: PathBuf,
    slot: usize,
    env: InstanceEnv,
    process: Option<LabProcess>,
}

/// Where the instances of a node live.
#[derive(Clone)]
pub struct InstanceEnv {
    /// The node's network namespace.
    pub net: NetNs,
    /// Folder of the run.
    pub run_dir: PathBuf,
    /// Folder of the logs.
    pub log_dir: PathBuf,
    /// The user to become.
    pub run_as: Option<u32>,
}

impl SupervisorInstance {
    /// Makes the folder of the instance in this slot. The first one has its files among those of the node.
    ///
    /// # Errors
    /// When the folder cannot be made.
    pub fn prepare(env: &InstanceEnv, slot: usize) -> anyhow::Result<Self> {
        let dir = env.run_dir.join(if slot == 0 { "node" } else { "node-b" });
        fs::create_dir_all(&dir)?;
        if let Some(uid) = env.run_as {
            chown(&dir, Some(uid), Some(uid))?;
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o750))?;
        }
        Ok(Self { dir, slot, env: env.clone(), process: None })
    }

    /// Its configuration.
    #[must_use]
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("supervisor.toml")
    }

    /// Its operator's socket.
    #[must_use]
    pub fn admin_socket(&self) -> PathBuf {
        self.dir.join("admin.sock")
    }

    /// Runs `program` as this instance; returns when an operator can ask it.
    ///
    /// # Errors
    /// When it does not come up, with what it said.
    pub fn start(&mut self, program: &Path, identities: &Identities) -> anyhow::Result<()> {
        let InstanceEnv { net, run_dir, log_dir, run_as } = &self.env;
        let node = run_dir.join("node");
        let roots = node.join(WORKLOAD_CA);
        // Open until the supervisor has started.
        let mut handover = None;
        let identity = match identities {
            Identities::Dev(ca) => {
                let fd = handover.insert(SecretPipe::new(&ca.identity())?).fd();
                format!("source = \"dev\"\nca_fd = {fd}\nbundle_out = \"{}\"\n", roots.display())
            }
            Identities::Files(svids) => {
                fs::copy(svids.bundle_path(), &roots)?;
                let (domain, dir) = (identities.trust_domain(), svids.dir().display());
                format!("source = \"files\"\ntrust_domain = \"{domain}\"\ndir = \"{dir}\"\n")
            }
            Identities::Spire(spire) => {
                fs::write(&roots, spire.bundle()?)?;
                let (domain, socket) = (identities.trust_domain(), spire.socket());
                format!("source = \"spire\"\ntrust_domain = \"{domain}\"\nsocket = \"{}\"\n", socket.display())
            }
        };
        let params = SupervisorParams {
            dir: &node,
            instance_dir: &self.dir,
            slot: self.slot,
            guest_root: &run_dir.join("pods"),
            control: &run_dir.join("control/novalet.sock"),
            identity: &identity,
            run_as: *run_as,
        };
        fs::write(self.config_path(), files::supervisor_config(&params))?;
        let name = if self.slot == 0 { "supervisor" } else { "supervisor-b" };
        let argv = [program.to_owned(), "run".into(), "--config".into(), self.config_path()];
        let mut process = LabProcess::start(name, *net, log_dir, argv)?;
        wait_for("its admin socket", STARTUP_TIMEOUT, || {
            process.check_alive()?;
            // One that was killed leaves its socket behind.
            match std::os::unix::net::UnixStream::connect(self.admin_socket()) {
                Ok(_) => Ok(()),
                Err(_) => bail!("not there yet"),
            }
        })?;
        self.process = Some(process);
        Ok(())
    }

    /// Ends it as a service manager does: everything drained. Nothing happens if it does not run.
    ///
    /// # Errors
    /// As [`Proc::stop`].
    pub fn stop(&mut self) -> anyhow::Result<()> {
        self.process.take().map_or(Ok(()), |process| process.stop(STOP_TIMEOUT))
    }

    /// Kills it, with everything that it has open. Nothing happens if it does not run.
    pub fn kill(&mut self) {
        drop(self.process.take());
    }

    /// Fails when it has ended by itself.
    ///
    /// # Errors
    /// With its last words.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        self.process.as_mut().map_or(Ok(()), LabProcess::check_alive)
    }

    /// Its process id; none when it does not run.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(LabProcess::pid)
    }

    /// What it said last.
    #[must_use]
    pub fn log_tail(&self) -> String {
        self.process.as_ref().map(LabProcess::log_tail).unwrap_or_default()
    }
}
