//! Installs the seccomp filters of the launcher's children.

use anyhow::Context;
use nova_profile::Arch;
use rustix::thread::{CapabilitiesSecureBits, set_capabilities_secure_bits};

use super::sys;

/// Prepares to run virtiofsd.
pub(super) fn enter_file_server() -> anyhow::Result<()> {
    // virtiofsd switches users to create a file. The guest has checked the permissions, and its root user must not be
    // refused because it maps to an ordinary user.
    set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP).context("failed to set the securebits")
}

pub(super) fn install_filter(build: fn(Arch) -> Vec<u8>) -> anyhow::Result<()> {
    sys::install_seccomp_filter(&build(native_arch()?)).context("failed to install the seccomp filter")
}

pub(super) fn native_arch() -> anyhow::Result<Arch> {
    let arch = Arch::ALL.into_iter().find(|arch| arch.as_str() == std::env::consts::ARCH);
    arch.with_context(|| format!("no seccomp filter is available for {}", std::env::consts::ARCH))
}
