//! Guest architectures and their syscall tables.

use std::str::FromStr;

use nova_proto::syscalls::never::{AARCH64, X32, X86_64};
use serde::{Deserialize, Serialize};
use syscalls::{aarch64, x86_64};

/// The name used by the kernel and by profiles on both architectures. The `syscalls` crate calls it `fstatat` on
/// AArch64.
const NEWFSTATAT: &str = "newfstatat";

/// A guest architecture, serialized as in the OCI runtime specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Arch {
    /// 64-bit x86.
    #[serde(rename = "SCMP_ARCH_X86_64")]
    X86_64,
    /// 64-bit ARM.
    #[serde(rename = "SCMP_ARCH_AARCH64")]
    Aarch64,
}

impl Arch {
    /// All supported architectures.
    pub const ALL: [Self; 2] = [Self::X86_64, Self::Aarch64];

    /// Converts an `AUDIT_ARCH_*` value. Returns `None` for unsupported architectures.
    pub fn from_audit(value: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|arch| arch.audit_arch() == value)
    }

    /// Returns the `AUDIT_ARCH_*` value.
    pub fn audit_arch(self) -> u32 {
        match self {
            Self::X86_64 => X86_64,
            Self::Aarch64 => AARCH64,
        }
    }

    /// Returns the name used in logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64",
            Self::Aarch64 => "aarch64",
        }
    }

    /// Returns the name of a syscall, or its number if it is unknown to this build.
    pub fn syscall_name(self, number: u32) -> String {
        self.known_name(number).map_or_else(|| number.to_string(), str::to_owned)
    }

    /// Returns the number of a syscall, or `None` if this architecture lacks it.
    pub fn syscall_number(self, name: &str) -> Option<u32> {
        let number = match (self, name) {
            (Self::X86_64, _) => x86_64::Sysno::from_str(name).ok()?.id(),
            (Self::Aarch64, NEWFSTATAT) => aarch64::Sysno::fstatat.id(),
            (Self::Aarch64, "fstatat") => return None,
            (Self::Aarch64, _) => aarch64::Sysno::from_str(name).ok()?.id(),
        };
        u32::try_from(number).ok()
    }

    pub(super) fn known_name(self, number: u32) -> Option<&'static str> {
        let number = usize::try_from(number).ok()?;
        match self {
            Self::X86_64 => x86_64::Sysno::new(number).map(|call| call.name()),
            Self::Aarch64 => {
                aarch64::Sysno::new(number).map(|call| if call.name() == "fstatat" { NEWFSTATAT } else { call.name() })
            }
        }
    }

    /// Returns the lowest syscall number that belongs to another ABI (x32 on x86-64).
    pub(super) fn foreign_abi_start(self) -> Option<u32> {
        match self {
            Self::X86_64 => Some(X32),
            Self::Aarch64 => None,
        }
    }
}

/// Returns whether any supported architecture has a syscall with this name.
pub(super) fn is_syscall(name: &str) -> bool {
    Arch::ALL.iter().any(|arch| arch.syscall_number(name).is_some())
}
