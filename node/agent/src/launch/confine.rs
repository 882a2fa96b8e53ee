//! What a VMM is on the node: a user of its own, who can open nothing of other pods, and a process that cannot ask for what a VMM never
//! needs, AF_VSOCK first of all. Whoever may open that is CID 2 for every guest of the machine.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, bail};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use nova_profile::{Arch, filter_for_vmm};

use super::sys;

/// What runs virtual machines at the speed of the processor.
const KVM_DEVICE: &str = "/dev/kvm";

/// Runs a program that was opened before: its new user may not be able to reach the folder that it lies in.
pub(super) fn command(program: &str, file: &File) -> Command {
    let mut command = Command::new(format!("/proc/self/fd/{}", file.as_raw_fd()));
    command.arg0(program);
    command
}

/// Puts this process under the filter, as `user` if there is one.
pub(super) fn enter(user: Option<u32>) -> anyhow::Result<()> {
    if let Some(user) = user {
        become_user(user).with_context(|| format!("cannot become user {user}: run nova-agent as root"))?;
    }
    let arch = Arch::ALL.into_iter().find(|arch| arch.as_str() == std::env::consts::ARCH);
    let Some(arch) = arch else { bail!("no filter of system calls is known for {}", std::env::consts::ARCH) };
    sys::install_seccomp_filter(&filter_for_vmm(arch)).context("the kernel takes no filter of system calls")
}

fn become_user(user: u32) -> nix::Result<()> {
    let (uid, gid) = (Uid::from_raw(user), Gid::from_raw(user));
    // The group that may use the processor's virtualisation; never root's.
    let kvm = fs::metadata(KVM_DEVICE).ok().map(|device| device.gid()).filter(|group| *group != 0).map(Gid::from_raw);
    setgroups(kvm.as_slice())?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)
}
