//! Runs the QEMU of a Kata pod in a [`Jail`].
//!
//! ```text
//! Kata's shim --spawn--> deploy/kata/qemu.sh --exec--> nova-agent jail-qemu --exec--> QEMU
//! ```
//!
//! The shim kills the process that it has started, and takes the thread IDs that QEMU reports for those of the host.
//! This jail therefore has no PID namespace. QEMU gets its sockets and disks as descriptors, so it can write to no
//! directory of the host.

mod command_line;
mod user;

use std::convert::Infallible;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context;
use nix::sched::{CloneFlags, unshare};

use self::command_line::{CommandLine, MEMORY_DIR};
pub use self::user::{KATA_USERS, KataUsersError, check_kata_users};
use crate::jail::{Jail, QEMU_SANDBOX, Role};
use crate::{UNSHARE_ERROR, sys};

/// Replaces this process with `qemu` in a jail. `args` are those of runtime-rs. The process must have one thread.
///
/// # Errors
/// Fails if the arguments name an unsupported device, or if any part of the jail cannot be set up. QEMU is then not run.
pub fn exec_kata_qemu(qemu: &Path, args: Vec<String>) -> anyhow::Result<Infallible> {
    let context = || format!("cannot run {}", qemu.display());
    let program = fs::canonicalize(qemu).with_context(context)?;
    check_kata_users()?;

    // Kata ignores a failure to enter the pod's namespace.
    unshare(CloneFlags::CLONE_NEWNET).context(UNSHARE_ERROR)?;
    let user = user::of_network_namespace().context("failed to choose a user for QEMU")?;

    // An open directory of the shim would lead out of the jail.
    sys::close_inherited_fds_on_exec().context("failed to close the shim's descriptors")?;
    let command_line = CommandLine::prepare(args)?;

    let mut jail = Jail::new(Role::KataVmm, Some(user));
    jail.qemu(&program);
    jail.device("/dev/kvm");
    jail.scratch(MEMORY_DIR);
    for file in &command_line.files {
        jail.system(file);
    }
    jail.enter(&program)?.drop_privileges()?;

    // The shim logs stderr, and learns from its end that QEMU has exited.
    let mut command = Command::new(program);
    command.args(&command_line.args).args(["-sandbox", QEMU_SANDBOX]);
    command.env_clear().stdin(Stdio::null()).stdout(Stdio::null());
    Err(command.exec()).with_context(context)
}
