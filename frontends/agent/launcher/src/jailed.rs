//! Starts a program in its [`Jail`].

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use nova_daemon::files::parent_dir;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{RecvFlags, recv};

use super::apparmor::AppArmorLabel;
use super::jail::{Jail, Role, VARIABLES};
use super::{Launch, monitor, sys};
use crate::userns::unshare_user;

impl Launch {
    /// Runs the child in `jail`. The launcher must be started as PID 1 of a new PID namespace.
    #[must_use]
    pub fn in_jail(self, jail: Jail) -> Self {
        Self { jail: Some(jail), ..self }
    }

    /// Returns whether the child runs in a jail.
    pub fn is_jailed(&self) -> bool {
        self.jail.is_some()
    }

    /// Returns a command that performs a jailed launch with the agent's executable `launcher`. It is for programs that
    /// the caller only waits for, and needs no privileges.
    pub fn to_jailed_command(&self, launcher: &Path) -> Command {
        let mut command =
            if geteuid().is_root() { Command::new("unshare") } else { unshare_user(parent_dir(launcher)) };
        command.args(["--pid", "--fork", "--kill-child", "--"]).arg(launcher).args(self.to_args());
        command
    }

    pub(super) fn run_jailed(self, mut jail: Jail) -> anyhow::Result<ExitCode> {
        // An open directory of the caller would lead out of the jail.
        sys::close_inherited_fds_on_exec().context("failed to close inherited descriptors")?;

        let Some((name, args)) = self.command.split_first() else { bail!("command is empty") };
        let context = || format!("cannot run {name}");
        let program = fs::canonicalize(name).with_context(context)?;
        let device = self.device.as_deref().map(open_device).transpose()?;
        let role = jail.role();
        let env = jail.env.clone();

        for (path, is_read_only) in &self.disks {
            if *is_read_only {
                jail.read(path);
            } else {
                jail.write(path);
            }
        }

        let label = AppArmorLabel::open();
        self.enter_network()?;
        let entered = jail.enter(&program)?;
        // A descriptor from outside the jail would not be on a read-only mount.
        let mut disks = Vec::new();
        for (path, is_read_only) in &self.disks {
            disks.push(open_disk(path, *is_read_only)?);
        }

        if let Some(label) = label {
            label.restrict();
        }
        entered.drop_privileges()?;

        // Only now, because changing the user clears the signal.
        if self.parent.is_some() {
            die_with_agent(self.parent_death_signal())?;
        }

        let mut command = Command::new(program);
        command.env_clear();
        command.envs(std::env::vars_os().filter(|(name, _)| VARIABLES.iter().any(|inherited| name == inherited)));
        command.envs(env);
        for (set, disk) in disks.iter().enumerate() {
            command.args(["-add-fd", &format!("fd={},set={set}", disk.as_raw_fd())]);
        }

        let input = match device {
            Some(device) => Stdio::from(device),
            None if role.reads_stdin() => Stdio::inherit(),
            None => Stdio::null(),
        };
        command.args(args).stdin(input);

        if role == Role::VsockBackend {
            return monitor::run_as_init(command).with_context(context);
        }
        Err(command.exec()).with_context(context)
    }
}

/// Opens a disk image, and leaves it open across `exec`.
fn open_disk(path: &Path, read_only: bool) -> anyhow::Result<File> {
    let file = File::options().read(true).write(!read_only).open(path);
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    fcntl_setfd(&file, FdFlags::empty())?;
    Ok(file)
}

fn open_device(path: &Path) -> anyhow::Result<File> {
    File::options().read(true).write(true).open(path).with_context(|| format!("cannot open {}", path.display()))
}

fn die_with_agent(signal: Signal) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(signal).context("failed to set the parent-death signal")?;

    // The agent may have died before that call. PID 1 cannot see its parent, but the agent holds the peer of stdin.
    let received = recv(io::stdin(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
    ensure!(!matches!(received, Ok((0, _))), "parent process has exited");
    Ok(())
}
