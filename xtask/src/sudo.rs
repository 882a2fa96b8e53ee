//! Runs single commands as root, so that the build itself does not have to.

use std::ffi::OsStr;
use std::process::Command;

use nix::unistd::geteuid;

/// Returns whether [`command`] works. sudo asks for a password here, where no status line hides its prompt.
pub(crate) fn is_available() -> bool {
    if geteuid().is_root() {
        return true;
    }

    Command::new("sudo").arg("true").status().is_ok_and(|status| status.success())
}

/// Prepares `program` to run as root.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    if geteuid().is_root() {
        return Command::new(program);
    }

    let mut sudo = Command::new("sudo");
    sudo.arg(program);
    sudo
}
