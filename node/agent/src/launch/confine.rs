//! VMM confinement: a dedicated user with no access to other pods' files, and a seccomp filter that blocks syscalls a
//! VMM never needs.
//!
//! Blocking `AF_VSOCK` matters most, since any process that can open it appears as CID 2 to every guest on the host.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, bail};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use nova_profile::{Arch, filter_for_file_server, filter_for_vmm};
use rustix::thread::{CapabilitiesSecureBits, set_capabilities_secure_bits};

use super::sys;

const KVM_DEVICE: &str = "/dev/kvm";

/// Builds a command that executes an already open file, since the new user may not have access to its directory.
pub(super) fn command(program: &str, file: &File) -> Command {
    let mut command = Command::new(format!("/proc/self/fd/{}", file.as_raw_fd()));
    command.arg0(program);
    command
}

/// Switches to `user`, if set, and installs the VMM seccomp filter.
pub(super) fn enter(user: Option<u32>) -> anyhow::Result<()> {
    if let Some(user) = user {
        become_user(user).with_context(|| format!("cannot switch to user {user}: run nova-agent as root"))?;
    }
    install_filter(filter_for_vmm)
}

/// Prepares to run virtiofsd, and keeps it from creating setuid and setgid programs.
pub(super) fn enter_file_server() -> anyhow::Result<()> {
    // virtiofsd switches users to create a file. The guest has checked the permissions, and its root user must not be
    // refused because it maps to an ordinary user.
    set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP).context("failed to set the securebits")?;
    install_filter(filter_for_file_server)
}

fn install_filter(build: fn(Arch) -> Vec<u8>) -> anyhow::Result<()> {
    let arch = Arch::ALL.into_iter().find(|arch| arch.as_str() == std::env::consts::ARCH);
    let Some(arch) = arch else { bail!("no seccomp filter is available for {}", std::env::consts::ARCH) };
    sys::install_seccomp_filter(&build(arch)).context("failed to install the seccomp filter")
}

fn become_user(user: u32) -> nix::Result<()> {
    let uid = Uid::from_raw(user);
    let gid = Gid::from_raw(user);
    // Join the group that owns `/dev/kvm`, unless that is root's group.
    let kvm = match fs::metadata(KVM_DEVICE) {
        Ok(device) if device.gid() != 0 => Some(Gid::from_raw(device.gid())),
        _ => None,
    };

    setgroups(kvm.as_slice())?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)
}
