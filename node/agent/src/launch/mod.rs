//! The launcher: a short step between us and a child, run by our own program, which gives the child its namespaces and its user, and makes
//! sure that it cannot outlive us, unless it shall.
//!
//! ```text
//! nova-agent --spawn--> launch: die with parent, own network --exec--> muxer
//! nova-agent --spawn--> launch: die with parent, own network, own user, filter --exec--> QEMU, vhost-device-vsock
//! nova-agent --spawn--> launch: die with parent, own network, mounts and process ids
//!                           \--spawn--> first process: die with parent, mounts --exec--> nova-init
//! nova-agent --spawn--> launch: ends with parent
//!                           \--spawn--> supervisor, which changes its user and so forgets whom it must not outlive
//! ```
//!
//! When the first process of a process namespace ends, the kernel kills all others in it: so nothing of a process guest
//! is left either, also after `kill -9` of nova-agent.
//!
//! A child that shall outlive us has no such tie. It waits until it is written down where the next agent finds it, and ends if we do not
//! get that far.

mod confine;
mod mounts;
mod stand;
mod sys;
mod vacate;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::Signal;
use nix::unistd::{getpid, getppid};
use serde::{Deserialize, Serialize};

pub use vacate::{kill_user_processes, vacate_uid};

/// Name of the hidden sub-command.
pub const SUBCOMMAND: &str = "launch";
/// Time between asking a guest to end and killing it.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The same for a supervisor, which has connections to finish.
const SUPERVISOR_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// What the one who stands over a supervisor may take longer than that.
const MONITOR_MARGIN: Duration = Duration::from_secs(3);
/// What to do where the system lets us make no namespaces.
const UNSHARE_ERROR: &str =
    "cannot make namespaces: run nova-agent as root, or inside `unshare --user --map-root-user --net --mount`";

/// What a child is given.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Launch {
    /// Process that the child must not outlive; none: it may.
    parent: Option<i32>,
    /// Set in the process that another launcher stands over.
    #[serde(default)]
    inner: bool,
    /// Program and arguments.
    command: Vec<String>,
    /// Where it is in the network.
    network: Network,
    /// Own mount and process namespaces, prepared like this.
    #[serde(default)]
    mounts: Option<Mounts>,
    /// Folder in which no link is followed.
    #[serde(default)]
    without_links: Option<PathBuf>,
    /// Opened before it becomes its user: its standard input.
    #[serde(default)]
    device: Option<PathBuf>,
    /// Under the filter of VMMs.
    #[serde(default)]
    is_vmm: bool,
    /// User and group to become.
    #[serde(default)]
    user: Option<u32>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Network {
    /// A namespace with nothing but `lo`.
    Own,
    /// That of a supervisor: a file such as `/run/netns/node`, or ours.
    OfSupervisor(Option<PathBuf>),
}

/// The view of the file system that a process guest has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Mounts {
    /// Empty folder of ours to prepare the guest's `/run` in.
    pub stage: PathBuf,
    /// `guest.json`, copied to `/run/nova/guest.json`.
    pub config: PathBuf,
    /// Seen read-only as `/run/nova/bin`.
    pub programs: PathBuf,
    /// Seen as `/run/nova/link`.
    pub link: PathBuf,
    /// Group of the app's sockets; none: ours.
    #[serde(default)]
    pub sockets_gid: Option<u32>,
    /// Covered by empty folders.
    pub hide: Vec<PathBuf>,
}

impl Launch {
    /// A child of this process in a network namespace with nothing but `lo`.
    #[must_use]
    pub fn with_private_network(command: Vec<String>) -> Self {
        Self::new(command, Network::Own)
    }

    /// A supervisor in the network namespace of a file like `/run/netns/node`, or in ours.
    #[must_use]
    pub fn supervisor(command: Vec<String>, namespace: Option<PathBuf>) -> Self {
        Self::new(command, Network::OfSupervisor(namespace))
    }

    fn new(command: Vec<String>, network: Network) -> Self {
        Self {
            parent: Some(getpid().as_raw()),
            inner: false,
            command,
            network,
            mounts: None,
            without_links: None,
            device: None,
            is_vmm: false,
            user: None,
        }
    }

    /// The same for a child with our rights that uses what a supervisor can write too. A link there would lead it to sockets that only
    /// we may open.
    #[must_use]
    pub fn no_symlinks_in(self, dir: &Path) -> Self {
        Self { without_links: Some(dir.to_owned()), ..self }
    }

    /// The same with process and mount namespaces of its own.
    #[must_use]
    pub fn with_mounts(self, mounts: Mounts) -> Self {
        Self { mounts: Some(mounts), ..self }
    }

    /// The same for a part of a VMM: without AF_VSOCK and all that it never needs, and as `user` if there is one for it.
    #[must_use]
    pub fn as_vmm(self, user: Option<u32>) -> Self {
        Self { is_vmm: true, user, ..self }
    }

    /// The same with a device as its standard input, which its user need not be able to open.
    #[must_use]
    pub fn with_device(self, device: &Path) -> Self {
        Self { device: Some(device.to_owned()), ..self }
    }

    /// The same for a child that goes on when we end. Somebody must give it the word once it is written down.
    #[must_use]
    pub fn detached(self) -> Self {
        Self { parent: None, ..self }
    }

    /// Whether it waits for the word: one byte on its standard input.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.parent.is_none()
    }

    /// How long it may take to end when it is asked to.
    #[must_use]
    pub fn grace_period(&self) -> Duration {
        if self.is_supervisor() { SUPERVISOR_GRACE_PERIOD + MONITOR_MARGIN } else { GRACE_PERIOD }
    }

    /// The arguments with which our own program does it. There is no secret in them.
    #[must_use]
    pub fn to_args(&self) -> [String; 2] {
        [SUBCOMMAND.to_owned(), serde_json::to_string(self).unwrap_or_default()]
    }

    /// Runs the launcher: ends only when the child does, or never when it becomes the child.
    ///
    /// # Errors
    /// When the system refuses a namespace or a mount, or when the program cannot be run.
    pub fn run(json: &str) -> anyhow::Result<ExitCode> {
        let launch: Self = serde_json::from_str(json).context("not a launch description")?;
        if launch.inner {
            return launch.run_inner();
        }
        match launch.parent {
            Some(parent) => die_with_parent(parent, launch.parent_death_signal())?,
            None => wait_for_start_signal()?,
        }
        launch.enter_network()?;
        if launch.mounts.is_some() {
            unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID).context(UNSHARE_ERROR)?;
            return launch.monitor_child(None);
        }
        if launch.is_supervisor() && launch.parent.is_some() {
            return launch.monitor_child(Some(SUPERVISOR_GRACE_PERIOD));
        }
        if let Some(dir) = &launch.without_links {
            unshare(CloneFlags::CLONE_NEWNS).context(UNSHARE_ERROR)?;
            mounts::remount_nosymfollow(dir)?;
        }
        launch.exec()
    }

    fn is_supervisor(&self) -> bool {
        matches!(self.network, Network::OfSupervisor(_))
    }

    /// What the kernel tells us when our parent ends. Who stands over a supervisor must have time to end it.
    fn parent_death_signal(&self) -> Signal {
        if self.is_supervisor() { Signal::SIGTERM } else { Signal::SIGKILL }
    }

    fn enter_network(&self) -> anyhow::Result<()> {
        match &self.network {
            Network::Own => unshare(CloneFlags::CLONE_NEWNET).context(UNSHARE_ERROR),
            Network::OfSupervisor(None) => Ok(()),
            Network::OfSupervisor(Some(path)) => {
                let file = File::open(path).with_context(|| format!("no network namespace {}", path.display()))?;
                setns(file, CloneFlags::CLONE_NEWNET).with_context(|| format!("cannot enter {}", path.display()))
            }
        }
    }

    fn exec(self) -> anyhow::Result<ExitCode> {
        let Some((program, args)) = self.command.split_first() else { bail!("nothing to run") };
        let input = match &self.device {
            Some(device) => Stdio::from(open_device(device)?),
            None => Stdio::null(),
        };
        let error = if self.is_vmm {
            let file = File::open(program).with_context(|| format!("cannot open {program}"))?;
            let mut command = confine::command(program, &file);
            confine::enter(self.user)?;
            if let Some(parent) = self.parent.filter(|_| self.user.is_some()) {
                // The tie went with the former user.
                die_with_parent(parent, Signal::SIGKILL)?;
            }
            command.args(args).stdin(input).exec()
        } else {
            Command::new(program).args(args).stdin(input).exec()
        };
        Err(error).with_context(|| format!("cannot run {program}"))
    }
}

fn open_device(path: &Path) -> anyhow::Result<File> {
    File::options().read(true).write(true).open(path).with_context(|| format!("cannot open {}", path.display()))
}

fn die_with_parent(parent: i32, signal: Signal) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(signal).context("cannot tie the child to its parent")?;
    // The parent may have died before the line above.
    if getppid().as_raw() != parent {
        bail!("the parent is gone");
    }
    Ok(())
}

/// Nothing is running yet that nobody would find.
fn wait_for_start_signal() -> anyhow::Result<()> {
    io::stdin().read_exact(&mut [0]).context("the parent is gone")?;
    // What a terminal sends to all of its programs is not for us.
    nix::unistd::setsid().context("cannot leave the parent's session")?;
    Ok(())
}
