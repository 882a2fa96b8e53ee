//! An instance of the supervisor: its files, and its process as a service manager would run it.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;

use super::files::{self, NodeFiles};
use super::identities::Identities;
use super::pki::Handover;
use super::spawn::{Net, Proc};
use super::wait_for;

const PROMPT: Duration = Duration::from_secs(60);
/// Until everything is drained: the workloads of the lab have half a minute for it.
const DRAIN: Duration = Duration::from_secs(60);
/// What callers outside check the workloads with.
pub const WORKLOAD_CA: &str = "workload-ca.pem";

/// One of up to two instances of a node.
pub struct Instance {
    /// Folder of what it has to itself: configuration, store, log and operator's socket.
    pub dir: PathBuf,
    slot: usize,
    home: Home,
    running: Option<Proc>,
}

/// Where the instances of a node live.
#[derive(Clone)]
pub struct Home {
    /// The node's network namespace.
    pub net: Net,
    /// Folder of the run.
    pub run: PathBuf,
    /// Folder of the logs.
    pub logs: PathBuf,
    /// The user to become.
    pub run_as: Option<u32>,
}

impl Instance {
    /// Makes the folder of the instance in this slot. The first one has its files among those of the node.
    ///
    /// # Errors
    /// When the folder cannot be made.
    pub fn prepare(home: &Home, slot: usize) -> anyhow::Result<Self> {
        let dir = home.run.join(if slot == 0 { "node" } else { "node-b" });
        fs::create_dir_all(&dir)?;
        if let Some(uid) = home.run_as {
            chown(&dir, Some(uid), Some(uid))?;
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o750))?;
        }
        Ok(Self { dir, slot, home: home.clone(), running: None })
    }

    /// Its configuration.
    #[must_use]
    pub fn config(&self) -> PathBuf {
        self.dir.join("supervisor.toml")
    }

    /// Its operator's socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.dir.join("admin.sock")
    }

    /// Runs `program` as this instance; returns when an operator can ask it.
    ///
    /// # Errors
    /// When it does not come up, with what it said.
    pub fn start(&mut self, program: &Path, identities: &Identities) -> anyhow::Result<()> {
        let Home { net, run, logs, run_as } = &self.home;
        let node = run.join("node");
        let roots = node.join(WORKLOAD_CA);
        // Open until the supervisor has started.
        let mut handover = None;
        let identity = match identities {
            Identities::Dev(ca) => {
                let number = handover.insert(Handover::new(&ca.identity())?).number();
                format!("source = \"dev\"\nca_fd = {number}\nbundle_out = \"{}\"\n", roots.display())
            }
            Identities::Files(svids) => {
                fs::copy(svids.roots(), &roots)?;
                let (domain, dir) = (identities.trust_domain(), svids.dir().display());
                format!("source = \"files\"\ntrust_domain = \"{domain}\"\ndir = \"{dir}\"\n")
            }
            Identities::Spire(spire) => {
                fs::write(&roots, spire.bundle()?)?;
                let (domain, socket) = (identities.trust_domain(), spire.socket());
                format!("source = \"spire\"\ntrust_domain = \"{domain}\"\nsocket = \"{}\"\n", socket.display())
            }
        };
        let files = NodeFiles {
            dir: &node,
            own: &self.dir,
            slot: self.slot,
            guest_root: &run.join("pods"),
            control: &run.join("control/novalet.sock"),
            identity: &identity,
            run_as: *run_as,
        };
        fs::write(self.config(), files::supervisor(&files))?;
        let name = if self.slot == 0 { "supervisor" } else { "supervisor-b" };
        let argv = [program.to_owned(), "run".into(), "--config".into(), self.config()];
        let mut running = Proc::start(name, *net, logs, argv)?;
        wait_for("its admin socket", PROMPT, || {
            running.check()?;
            // One that was killed leaves its socket behind.
            match std::os::unix::net::UnixStream::connect(self.socket()) {
                Ok(_) => Ok(()),
                Err(_) => bail!("not there yet"),
            }
        })?;
        self.running = Some(running);
        Ok(())
    }

    /// Ends it as a service manager does: everything drained. Nothing happens if it does not run.
    ///
    /// # Errors
    /// As [`Proc::stop`].
    pub fn stop(&mut self) -> anyhow::Result<()> {
        self.running.take().map_or(Ok(()), |running| running.stop(DRAIN))
    }

    /// Kills it, with everything that it has open. Nothing happens if it does not run.
    pub fn kill(&mut self) {
        drop(self.running.take());
    }

    /// Fails when it has ended by itself.
    ///
    /// # Errors
    /// With its last words.
    pub fn check(&mut self) -> anyhow::Result<()> {
        self.running.as_mut().map_or(Ok(()), Proc::check)
    }

    /// Its process id; none when it does not run.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.running.as_ref().map(Proc::pid)
    }

    /// What it said last.
    #[must_use]
    pub fn log_tail(&self) -> String {
        self.running.as_ref().map(Proc::log_tail).unwrap_or_default()
    }
}
