//! Installs the seccomp filters of the launcher's children.

use anyhow::{Context, bail};
use nova_profile::{Arch, filter_for_file_server};
use rustix::thread::{CapabilitiesSecureBits, set_capabilities_secure_bits};

use super::sys;

/// Prepares to run virtiofsd, and keeps it from creating setuid and setgid programs.
pub(super) fn enter_file_server() -> anyhow::Result<()> {
    // virtiofsd switches users to create a file. The guest has checked the permissions, and its root user must not be
    // refused because it maps to an ordinary user.
    set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP).context("failed to set the securebits")?;
    install_filter(filter_for_file_server)
}

pub(super) fn install_filter(build: fn(Arch) -> Vec<u8>) -> anyhow::Result<()> {
    let arch = Arch::ALL.into_iter().find(|arch| arch.as_str() == std::env::consts::ARCH);
    let Some(arch) = arch else { bail!("no seccomp filter is available for {}", std::env::consts::ARCH) };
    sys::install_seccomp_filter(&build(arch)).context("failed to install the seccomp filter")
}
