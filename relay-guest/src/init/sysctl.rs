//! Disables kernel features that bypass seccomp or Landlock.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use nova_proto::guest::GuestConfig;

/// Landlock is the backstop if a syscall's arguments change after the decision, but it does not cover memfds.
const MEMFD_EXEC: Feature = Feature { name: "memfd execution", sysctl: "vm/memfd_noexec", since: "6.3" };
/// io_uring can create `AF_VSOCK` sockets. A seccomp rule cannot replace this, because Kata makes the call return 0.
const IO_URING: Feature = Feature { name: "io_uring", sysctl: "kernel/io_uring_disabled", since: "6.6" };
/// The value that disables either feature for all users.
const DISABLED: &[u8] = b"2";

struct Feature {
    name: &'static str,
    /// Path below `/proc/sys`.
    sysctl: &'static str,
    /// The first version of Linux with the sysctl.
    since: &'static str,
}

/// Applies the settings that the guest needs. They are machine-wide, so a guest on the node's kernel gets none.
pub(super) fn apply(config: &GuestConfig) {
    let is_vm_service = config.is_service() && config.is_vm();
    if is_vm_service {
        disable(&IO_URING);
    }
    if config.syscalls && (config.is_guest_init || is_vm_service) {
        disable(&MEMFD_EXEC);
    }
}

fn disable(Feature { name, sysctl, since }: &Feature) {
    if let Err(error) = write(&Path::new("/proc/sys").join(sysctl), DISABLED) {
        eprintln!("nova-init: failed to disable {name}: {error}; use Linux {since} or later in the guest");
    }
}

/// Does not create the file, so a kernel without the sysctl reports `ENOENT` instead of a permission error.
fn write(sysctl: &Path, value: &[u8]) -> io::Result<()> {
    OpenOptions::new().write(true).open(sysctl)?.write_all(value)
}
