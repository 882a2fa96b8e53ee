//! The launcher: a hidden subcommand of the agent that sets up a child's namespaces, user and parent-death signal
//! before running it.
//!
//! ```text
//! nova-agent --spawn--> launch: PDEATHSIG, net namespace --exec--> muxer of a bare app
//! nova-agent --spawn--> launch: PDEATHSIG, net namespace, jail --exec--> QEMU, vsock backend, monitor, image tool
//! nova-agent --spawn--> launch: PDEATHSIG, net and mount namespaces, the view of a share, seccomp
//!                          \--spawn or exec--> virtiofsd
//! nova-agent --spawn--> launch: PDEATHSIG, net, mount and PID namespaces, mounts
//!                          \--spawn--> PID 1: PDEATHSIG --exec--> nova-init
//! nova-agent --spawn--> launch: PDEATHSIG, stays as monitor
//!                          \--spawn--> supervisor (changes user, which clears its own PDEATHSIG)
//! ```
//!
//! The kernel kills every process in a PID namespace when its init exits, so nothing of a process guest survives even
//! `kill -9` of the agent.
//!
//! A detached child has no parent-death signal. It waits until the agent has recorded it for later adoption, and exits
//! if the agent dies first.
//!
//! [`Launch::run`], [`exec_kata_qemu`] and [`kill_user_processes`] are the `main` functions of helper processes. Their
//! errors are only printed to the child's log, so they use `anyhow`.

mod apparmor;
mod cgroup;
mod chmod;
mod confine;
mod jail;
mod jailed;
mod kata;
mod monitor;
mod mounts;
mod overlay;
mod sandbox;
mod share;
mod sys;
mod userns;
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
use nova_profile::filter_for_file_server;
use serde::{Deserialize, Serialize};

use cgroup::GuestCgroup;
pub use jail::{Jail, QEMU_SANDBOX, Role};
pub use kata::{KATA_USERS, KataUsersError, check_kata_users, exec_kata_qemu};
pub use mounts::{ContainerMounts, LinkMount, Mounts, STORAGE_DIR};
use overlay::Overlays;
pub use share::{SHARED_FILE_NAME, Share, bind_read_only};
pub use userns::{is_rootless, unshare_user};
pub use vacate::{VacateError, kill_user_processes, vacate_uid};

/// Name of the hidden subcommand.
const SUBCOMMAND: &str = "launch";
/// Time between asking a guest to stop and killing it.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Grace period for a supervisor, which has connections to drain.
const SUPERVISOR_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Extra time allowed for the monitor process above a supervisor.
const MONITOR_MARGIN: Duration = Duration::from_secs(3);
/// Error message for a failed `unshare(2)`.
pub const UNSHARE_ERROR: &str =
    "cannot create namespaces: run nova-agent as root, or inside `unshare --user --map-root-user --net --mount`";

/// Describes how to start a child process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Launch {
    /// PID of the process that the child must not outlive, or `None` if it is detached.
    parent: Option<i32>,
    /// Set for the inner launcher, which runs under a monitor process.
    #[serde(default)]
    inner: bool,
    /// Program and arguments.
    command: Vec<String>,
    network: Network,
    /// If set, the child gets its own mount and PID namespaces with these mounts.
    #[serde(default)]
    mounts: Option<Mounts>,
    /// Directory in which the child cannot follow symlinks.
    #[serde(default)]
    without_links: Option<PathBuf>,
    /// Device opened before dropping privileges and passed as stdin.
    #[serde(default)]
    device: Option<PathBuf>,
    /// Disk images opened before dropping privileges, and whether each is read-only. QEMU receives them as the
    /// descriptor sets 0, 1 and so on.
    #[serde(default)]
    disks: Vec<(PathBuf, bool)>,
    /// A share, and the directory at which the child sees it.
    #[serde(default)]
    share: Option<(Share, PathBuf)>,
    /// Whether the child may create setuid programs in that share.
    #[serde(default)]
    allows_setuid: bool,
    #[serde(default)]
    jail: Option<Jail>,
    /// The pod cgroup below which the child runs.
    #[serde(default)]
    cgroup: Option<PathBuf>,
    /// The cgroup directory that is created for a child with `mounts`.
    #[serde(default)]
    guest_cgroup: Option<PathBuf>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Network {
    /// A new network namespace with only `lo`.
    Own,
    /// A supervisor's namespace: a file such as `/run/netns/node`, or the agent's if `None`.
    OfSupervisor(Option<PathBuf>),
    /// Like [`Self::Own`], for a supervisor.
    OfOfflineSupervisor,
    /// The namespace of a runc pod.
    OfSandbox(sandbox::SandboxView),
}

impl Launch {
    /// Describes a child that runs in a new network namespace with only `lo`.
    pub fn with_private_network(command: Vec<String>) -> Self {
        Self::new(command, Network::Own)
    }

    /// Describes a supervisor that runs in `namespace` (such as `/run/netns/node`), or in the agent's.
    pub fn supervisor(command: Vec<String>, namespace: Option<PathBuf>) -> Self {
        Self::new(command, Network::OfSupervisor(namespace))
    }

    /// Describes a supervisor that uses only Unix sockets, and runs in a new network namespace.
    pub fn offline_supervisor(command: Vec<String>) -> Self {
        Self::new(command, Network::OfOfflineSupervisor)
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
            disks: Vec::new(),
            share: None,
            allows_setuid: false,
            jail: None,
            cgroup: None,
            guest_cgroup: None,
        }
    }

    /// Prevents the child from following symlinks in `dir`.
    ///
    /// Needed when a child with the agent's privileges uses a directory that a supervisor can write to. A planted
    /// symlink could otherwise redirect it to privileged sockets.
    #[must_use]
    pub fn no_symlinks_in(self, dir: &Path) -> Self {
        Self { without_links: Some(dir.to_owned()), ..self }
    }

    /// Gives the child its own PID and mount namespaces.
    #[must_use]
    pub fn with_mounts(self, mounts: Mounts) -> Self {
        Self { mounts: Some(mounts), ..self }
    }

    /// Gives a child with its own mounts a new cgroup at `dir`, as the root of its cgroup namespace.
    #[must_use]
    pub fn with_guest_cgroup(self, dir: Option<PathBuf>) -> Self {
        Self { guest_cgroup: dir, ..self }
    }

    /// Passes `device` as stdin, so that a jailed child's user does not need permission to open it.
    #[must_use]
    pub fn with_device(self, device: &Path) -> Self {
        Self { device: Some(device.to_owned()), ..self }
    }

    /// Passes disk images to QEMU as descriptors, so that its user needs no access to them.
    #[must_use]
    pub fn with_disks(self, disks: Vec<(PathBuf, bool)>) -> Self {
        Self { disks, ..self }
    }

    /// Mounts the view of `share` at the directory `target`, for the child only. The child cannot set setuid bits.
    #[must_use]
    pub fn with_share(self, share: Share, target: &Path) -> Self {
        Self { share: Some((share, target.to_owned())), ..self }
    }

    /// Lets the child set setuid bits in its share, which no other user of the host may be able to reach.
    #[must_use]
    pub fn allow_setuid(self) -> Self {
        Self { allows_setuid: true, ..self }
    }

    /// Lets the child outlive the agent. The caller must send the start signal once the child is recorded.
    #[must_use]
    pub fn detached(self) -> Self {
        Self { parent: None, ..self }
    }

    /// Returns whether the child outlives the agent. If so, it waits for one byte on stdin before starting.
    pub fn is_detached(&self) -> bool {
        self.parent.is_none()
    }

    /// Returns how long the child may take to exit after a stop request.
    pub fn grace_period(&self) -> Duration {
        if self.is_supervisor() { SUPERVISOR_GRACE_PERIOD + MONITOR_MARGIN } else { GRACE_PERIOD }
    }

    /// Returns the agent arguments that perform this launch. They contain no secrets.
    pub fn to_args(&self) -> [String; 2] {
        [SUBCOMMAND.to_owned(), serde_json::to_string(self).unwrap_or_default()]
    }

    /// Runs the launcher. Either execs the child, or monitors it and returns its exit code.
    ///
    /// # Errors
    /// Fails if a namespace or mount cannot be set up, or the program cannot be executed.
    pub fn run(json: &str) -> anyhow::Result<ExitCode> {
        let mut launch: Self = serde_json::from_str(json).context("invalid launch description")?;
        if launch.inner {
            return launch.run_inner();
        }

        if launch.is_detached() {
            wait_for_start_signal()?;
        }
        if let Some(jail) = launch.jail.take() {
            return launch.run_jailed(jail);
        }

        match launch.parent {
            Some(parent) => die_with_parent(parent, launch.parent_death_signal())?,
            None => leave_session()?,
        }

        if let Some(cgroup) = &launch.cgroup {
            sandbox::enter_cgroup(cgroup)?;
        }
        launch.enter_network()?;

        if let Network::OfSandbox(view) = &launch.network {
            unshare(CloneFlags::CLONE_NEWNS).context(UNSHARE_ERROR)?;
            mounts::replace_run(&view.stage, &view.link, &view.mounts)?;
        }

        if let Some(mounts) = &launch.mounts {
            let _cgroup = launch.guest_cgroup.as_deref().map(GuestCgroup::create).transpose()?;
            let others = CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS;
            unshare(CloneFlags::CLONE_NEWNS | others).context(UNSHARE_ERROR)?;
            let overlays = mounts.apply()?;
            return launch.monitor_child(None, &overlays);
        }

        if launch.is_supervisor() && launch.parent.is_some() {
            return launch.monitor_child(Some(SUPERVISOR_GRACE_PERIOD), &Overlays::default());
        }

        if let Some(dir) = &launch.without_links {
            unshare(CloneFlags::CLONE_NEWNS).context(UNSHARE_ERROR)?;
            mounts::remount_nosymfollow(dir)?;
        }

        match launch.share.take() {
            Some((share, target)) => launch.run_file_server(&share, &target),
            None => launch.exec(),
        }
    }

    fn run_file_server(self, share: &Share, target: &Path) -> anyhow::Result<ExitCode> {
        unshare(CloneFlags::CLONE_NEWNS).context(UNSHARE_ERROR)?;
        mounts::make_slave()?;
        for view in share::open_views(&[share])? {
            share::mount_view(&view, target)?;
        }
        confine::enter_file_server()?;

        if self.allows_setuid {
            return self.exec();
        }
        if !share.read_only && chmod::start_broker()? {
            return self.monitor_child(None, &Overlays::default());
        }

        confine::install_filter(filter_for_file_server)?;
        self.exec()
    }

    fn is_supervisor(&self) -> bool {
        matches!(self.network, Network::OfSupervisor(_) | Network::OfOfflineSupervisor)
    }

    /// Returns the parent-death signal. A supervisor's monitor needs time to stop it gracefully.
    fn parent_death_signal(&self) -> Signal {
        if self.is_supervisor() { Signal::SIGTERM } else { Signal::SIGKILL }
    }

    fn enter_network(&self) -> anyhow::Result<()> {
        match &self.network {
            Network::Own | Network::OfOfflineSupervisor => unshare(CloneFlags::CLONE_NEWNET).context(UNSHARE_ERROR),
            Network::OfSupervisor(None) => Ok(()),
            Network::OfSupervisor(Some(path)) | Network::OfSandbox(sandbox::SandboxView { netns: path, .. }) => {
                let file = File::open(path).with_context(|| format!("no network namespace {}", path.display()))?;
                setns(file, CloneFlags::CLONE_NEWNET).with_context(|| format!("cannot enter {}", path.display()))
            }
        }
    }

    fn exec(self) -> anyhow::Result<ExitCode> {
        let Some((program, args)) = self.command.split_first() else { bail!("command is empty") };
        let error = Command::new(program).args(args).stdin(Stdio::null()).exec();
        Err(error).with_context(|| format!("cannot run {program}"))
    }
}

fn die_with_parent(parent: i32, signal: Signal) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(signal).context("failed to set the parent-death signal")?;
    // The parent may have died before the `prctl` call.
    if getppid().as_raw() != parent {
        bail!("parent process has exited");
    }
    Ok(())
}

/// Blocks until the agent has recorded this process, so that nothing runs untracked.
fn wait_for_start_signal() -> anyhow::Result<()> {
    io::stdin().read_exact(&mut [0]).context("parent process has exited")
}

/// Detaches from the terminal, so that its signals do not reach the child.
fn leave_session() -> anyhow::Result<()> {
    nix::unistd::setsid().context("cannot leave the parent's session")?;
    Ok(())
}
