//! The architectures of guests, and what each calls its system calls.

use std::str::FromStr;

use nova_proto::syscalls::never::{AARCH64, X32, X86_64};
use serde::{Deserialize, Serialize};
use syscalls::{aarch64, x86_64};

/// The kernel and every profile call it so on both architectures; the table of 64-bit ARM has another name.
const NEWFSTATAT: &str = "newfstatat";

/// An architecture, written as the OCI runtime specification does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Arch {
    /// x86-64
    #[serde(rename = "SCMP_ARCH_X86_64")]
    X86_64,
    /// 64-bit ARM
    #[serde(rename = "SCMP_ARCH_AARCH64")]
    Aarch64,
}

impl Arch {
    /// All of them.
    pub const ALL: [Self; 2] = [Self::X86_64, Self::Aarch64];

    /// The one of an `AUDIT_ARCH_*`; `None`: no guest of ours has it.
    #[must_use]
    pub fn from_audit(value: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|arch| arch.audit_arch() == value)
    }

    /// Its `AUDIT_ARCH_*`.
    #[must_use]
    pub fn audit_arch(self) -> u32 {
        match self {
            Self::X86_64 => X86_64,
            Self::Aarch64 => AARCH64,
        }
    }

    /// Its name in logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64",
            Self::Aarch64 => "aarch64",
        }
    }

    /// The name of a call, or its number where this build knows none.
    #[must_use]
    pub fn syscall_name(self, number: u32) -> String {
        self.known_name(number).map_or_else(|| number.to_string(), str::to_owned)
    }

    /// The number of a call; `None`: this architecture has no such call.
    #[must_use]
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

    /// From which number on calls are another architecture's in disguise.
    pub(super) fn foreign_abi_start(self) -> Option<u32> {
        match self {
            Self::X86_64 => Some(X32),
            Self::Aarch64 => None,
        }
    }
}

/// Whether any architecture has a call of this name.
pub(super) fn is_syscall(name: &str) -> bool {
    Arch::ALL.iter().any(|arch| arch.syscall_number(name).is_some())
}
