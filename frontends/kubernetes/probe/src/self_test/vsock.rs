//! Checks each way to create an `AF_VSOCK` socket, without creating one.

use std::process::Command;

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nix::libc::{AF_VSOCK, c_long};

use super::sys;

const LIMITS: &str = "see docs/reference/kubernetes/kata.md#limits";
const SECURITY: &str = "see docs/reference/kubernetes/kata.md#security";

/// Fails if a rule of nova's has no effect, and prints a warning for each documented limit that applies. `is_exempt`
/// says that the chart's values leave this container without those rules.
pub(super) fn check(is_exempt: bool) -> anyhow::Result<()> {
    let family = c_long::from(AF_VSOCK);
    match sys::invalid_socket(family) {
        Err(Errno::EINVAL) if is_exempt => {
            println!("warning: ordinary pods can reach Kata VMs, because of kata.vsockGuard; {SECURITY}");
            return Ok(());
        }
        Err(Errno::EINVAL) => bail!("the container may open AF_VSOCK; {SECURITY}"),
        Err(_) => {}
        Ok(_) => println!("warning: socket(AF_VSOCK) is blocked, but returns 0 instead of an error; {LIMITS}"),
    }

    match sys::invalid_io_uring_setup() {
        Err(Errno::EFAULT) => bail!("the container may use io_uring, which can open AF_VSOCK; {SECURITY}"),
        Err(_) => {}
        Ok(_) => bail!("io_uring_setup returns 0 instead of an error, which makes Node.js abort; {LIMITS}"),
    }

    if sys::invalid_socket(1 << 32 | family) == Err(Errno::EINVAL) {
        println!("warning: the runtime's seccomp profile allows AF_VSOCK with high bits set; {SECURITY}");
    }

    let child = Command::new("/proc/self/exe").args(["self-test", "socketcall"]).output();
    if child.context("failed to start the socketcall check")?.status.success() {
        println!("warning: the runtime's seccomp profile allows AF_VSOCK through socketcall; {SECURITY}");
    }
    Ok(())
}

/// Succeeds if `socketcall` is available. It needs a process of its own, which the attempt may kill.
pub(super) fn try_socketcall() -> anyhow::Result<()> {
    nix::sys::prctl::set_dumpable(false)?;
    ensure!(sys::reaches_socketcall(), "socketcall is denied");
    Ok(())
}
