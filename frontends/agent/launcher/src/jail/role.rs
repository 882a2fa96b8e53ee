//! The kinds of jailed programs.

use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};

use crate::userns::is_rootless;

/// The users of jailed processes on a root node. They are above the IDs of accounts, `/etc/subuid`, systemd's
/// containers and the files in shares, and below 2^31.
const DEFAULT_USER: u32 = 2_101_000_000;
const SUPERVISOR_USER: u32 = 2_101_000_001;

/// The kind of a jailed program, which determines its capabilities and system calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// QEMU.
    Vmm,
    /// The QEMU of a Kata pod. It stays in the PID namespace of Kata's shim.
    KataVmm,
    /// `vhost-device-vsock`. It has no handler for SIGTERM, which PID 1 would ignore, so the launcher stays as its init.
    VsockBackend,
    /// The monitor of a console on a Unix socket.
    Monitor,
    /// The monitor of a console on `AF_VSOCK`.
    VsockMonitor,
    /// A program that reads or writes an image file.
    ImageTool,
    /// A program that extracts an image, with the owners, modes and capabilities of its files.
    ImageExtractor,
    /// A program that reads or writes a Git repository.
    RepositoryTool,
    /// A network or syscall supervisor, which installs its own seccomp filter.
    Supervisor,
}

impl Role {
    /// Returns the user of this role's programs unless they are given one, or `None` if this process is not the host's
    /// root user. They then keep its user, without capabilities.
    pub fn default_user(self) -> Option<u32> {
        if !geteuid().is_root() || is_rootless() {
            return None;
        }
        Some(if self == Self::Supervisor { SUPERVISOR_USER } else { DEFAULT_USER })
    }

    pub(crate) fn reads_stdin(self) -> bool {
        matches!(self, Self::ImageTool | Self::ImageExtractor | Self::RepositoryTool)
    }

    /// Returns whether a symlink in the path of a data file is an error. A guest may be able to swap one in.
    pub(super) fn needs_real_paths(self) -> bool {
        self == Self::RepositoryTool
    }

    /// Returns whether the program needs `/proc`. These connect to sockets through `/proc/self/fd`.
    pub(super) fn needs_procfs(self) -> bool {
        matches!(self, Self::Monitor | Self::VsockMonitor | Self::Supervisor)
    }
}
