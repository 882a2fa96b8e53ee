//! Unsafe wrappers for TUN devices, scheduling, mounts, signals, keyrings, BPF, socket options and descriptor
//! registration. The only other `unsafe` in this crate is in the shim's `sys` module.
#![allow(unsafe_code, reason = "these system calls and AsyncFd registration have no safe wrapper")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::libc::{self, c_char, c_int, c_short, socklen_t};
use nix::sys::signal::SigSet;
use rustix::mount::MountAttrFlags;

/// `SO_PASSRIGHTS`
const PASS_RIGHTS: c_int = 83;

nix::ioctl_readwrite_bad!(
    /// `TUNSETIFF`: attaches the descriptor to a device. The kernel writes the `ifreq` back, even though the request
    /// code is declared as write-only.
    tun_set_iff,
    nix::request_code_write!(b'T', 202, size_of::<libc::c_int>()),
    libc::ifreq
);
nix::ioctl_write_int_bad!(
    /// `TUNSETOWNER`: sets the only user besides root that may attach to the device.
    tun_set_owner,
    nix::request_code_write!(b'T', 204, size_of::<libc::c_int>())
);
nix::ioctl_write_int_bad!(
    /// `TUNSETOFFLOAD`: sets the work that the kernel may leave to the reader.
    tun_set_offload,
    nix::request_code_write!(b'T', 208, size_of::<libc::c_uint>())
);

/// Gives this thread the lowest `SCHED_FIFO` priority, ahead of all normal threads. The priority survives `execve` but
/// is not inherited by new threads or processes.
///
/// Fails if the thread has neither this priority nor `CAP_SYS_NICE`, or if its cgroup has no real-time budget.
pub(crate) fn set_realtime_priority() -> io::Result<()> {
    let policy: c_int = libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK;
    let priority: c_int = 1;
    // SAFETY: the kernel's `sched_param` is a single `int`, and `priority` outlives the call.
    let ret = unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const priority) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets `FD_CLOEXEC` on all descriptors but the standard streams. Requires Linux 5.11.
pub(crate) fn close_inherited_fds_on_exec() -> io::Result<()> {
    // SAFETY: the call takes no pointers, and with this flag it closes no descriptor that other code may own.
    let ret = unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Attaches `file`, an open `/dev/net/tun`, to a new TUN device with virtio-net headers and checksum offload. The device
/// is removed when its last descriptor closes.
pub(crate) fn attach_tun(file: &OwnedFd, name: &str, owner: Option<u32>) -> io::Result<()> {
    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_TUN_EXCL;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_flags: c_short::from_ne_bytes(u16::try_from(flags).map_err(io::Error::other)?.to_ne_bytes()),
        },
    };

    if name.len() >= libc::IFNAMSIZ {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    for (dst, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *dst = c_char::from_ne_bytes([byte]);
    }

    // SAFETY: the pointer refers to a writable, fully initialized `ifreq` that outlives the call. The length check
    // above keeps the name NUL-terminated.
    unsafe { tun_set_iff(file.as_raw_fd(), &raw mut request) }?;

    // SAFETY: the ioctl takes an integer and accesses no user memory.
    unsafe { tun_set_offload(file.as_raw_fd(), libc::TUN_F_CSUM.cast_signed()) }?;
    if let Some(owner) = owner {
        // SAFETY: the ioctl takes an integer and accesses no user memory.
        unsafe { tun_set_owner(file.as_raw_fd(), owner.cast_signed()) }?;
    }

    Ok(())
}

/// Disables `SCM_RIGHTS` on a Unix socket and on the connections it accepts from now on. Has no effect before Linux
/// 6.16.
///
/// Reading bytes that carry a descriptor closes that descriptor even if it was not requested, and the sender can make
/// the close block indefinitely.
pub(crate) fn disable_fd_passing(socket: BorrowedFd<'_>) {
    set_pass_rights(socket, 0);
}

/// Re-enables `SCM_RIGHTS` on this socket only.
pub(crate) fn enable_fd_passing(socket: BorrowedFd<'_>) {
    set_pass_rights(socket, 1);
}

fn set_pass_rights(socket: BorrowedFd<'_>, value: c_int) {
    let value: *const c_int = &raw const value;
    let length: socklen_t = 4;
    // SAFETY: `value` points to a `c_int` of the given length that outlives the call.
    let _ = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, PASS_RIGHTS, value.cast(), length) };
}

/// Returns the number of bytes written to a TCP socket that the peer has not yet acknowledged.
pub(crate) fn unacked_bytes(socket: BorrowedFd<'_>) -> u32 {
    let mut bytes: c_int = 0;
    // SAFETY: `bytes` is valid for writes of one `c_int`. It stays zero on failure.
    let _ = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes.unsigned_abs()
}

/// Sets `attributes` on a mount, and optionally on all mounts below it (`mount_setattr(2)`, Linux 5.12).
pub(crate) fn set_mount_attributes(
    mount: BorrowedFd<'_>,
    attributes: MountAttrFlags,
    is_recursive: bool,
) -> io::Result<()> {
    let request = libc::mount_attr { attr_set: attributes.bits().into(), attr_clr: 0, propagation: 0, userns_fd: 0 };
    let flags = libc::AT_EMPTY_PATH | if is_recursive { libc::AT_RECURSIVE } else { 0 };
    let size = size_of_val(&request);

    // SAFETY: the path is NUL-terminated, and `request` has the given size and outlives the call.
    let ret = unsafe {
        libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), flags, &raw const request, size)
    };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sends a signal by number. The safe wrappers do not accept real-time signals, which some images use to stop.
pub(crate) fn send_signal(pid: nix::unistd::Pid, number: u8) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    if unsafe { libc::kill(pid.as_raw(), number.into()) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes the child of `command` take over its terminal, if it has one, and then unblock all signals.
pub(crate) fn start_in_foreground(command: &mut Command) {
    // SAFETY: the hook makes only async-signal-safe calls, and neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(|| {
            libc::tcsetpgrp(libc::STDIN_FILENO, libc::getpgrp());
            Ok(SigSet::empty().thread_set_mask()?)
        });
    }
}

/// Replaces this thread's session keyring with an empty one. All containers of a node share it, because a user may own
/// only 200 keys.
pub(crate) fn leave_session_keyring() -> io::Result<()> {
    /// All rights for a possessor. The owner may view, read and search it, and needs the last to find it by name.
    const PERMISSIONS: u32 = 0x3f0b_0000;

    // SAFETY: the name is NUL-terminated and static.
    let id = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, c"nova-containers".as_ptr()) };
    if id < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: the call takes only integers.
    let ret = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_SETPERM, id, PERMISSIONS) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Attaches a `BPF_PROG_TYPE_CGROUP_SYSCTL` program to a cgroup and its descendants, for as long as the cgroup exists.
pub(crate) fn attach_sysctl_filter(cgroup: BorrowedFd<'_>, program: &[[u8; 8]]) -> io::Result<()> {
    const PROG_LOAD: c_int = 5;
    const PROG_ATTACH: c_int = 8;
    const PROGRAM_TYPE: u32 = 23;
    const ATTACH_TYPE: c_int = 18;

    /// The start of `bpf_attr` for `BPF_PROG_LOAD`. The kernel takes the rest as zero.
    #[repr(C)]
    struct Load {
        program_type: u32,
        length: u32,
        instructions: u64,
        license: u64,
    }

    let load = Load {
        program_type: PROGRAM_TYPE,
        length: program.len().try_into().map_err(io::Error::other)?,
        instructions: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
    };
    // SAFETY: `load` has the given size, and points to `length` instructions and a string that outlive the call.
    let fd = unsafe { libc::syscall(libc::SYS_bpf, PROG_LOAD, &raw const load, size_of_val(&load)) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: the call has returned a new descriptor.
    let loaded = unsafe { OwnedFd::from_raw_fd(fd as c_int) };
    let attach = [cgroup.as_raw_fd(), loaded.as_raw_fd(), ATTACH_TYPE];

    // SAFETY: `attach` has the given size, and is the start of `bpf_attr` for this command.
    let ret = unsafe { libc::syscall(libc::SYS_bpf, PROG_ATTACH, attach.as_ptr(), size_of_val(&attach)) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes `fd` non-blocking and registers it with the current Tokio runtime.
pub(crate) fn register(fd: OwnedFd) -> io::Result<tokio::io::unix::AsyncFd<OwnedFd>> {
    rustix::io::ioctl_fionbio(fd.as_fd(), true)?;
    register_for(fd, tokio::io::Interest::READABLE | tokio::io::Interest::WRITABLE)
}

/// Registers a non-blocking `fd` with the current Tokio runtime, for the events in `interest`.
pub(crate) fn register_for(
    fd: OwnedFd,
    interest: tokio::io::Interest,
) -> io::Result<tokio::io::unix::AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the `OwnedFd` for its whole lifetime, so the descriptor cannot be closed or replaced
    // while registered.
    unsafe { tokio::io::unix::AsyncFd::register_with_interest(fd, interest) }.map_err(io::Error::from)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use nix::sched::{CloneFlags, unshare};
    use nova_testkit::memcheck;

    use super::*;

    /// Valgrind cannot track the heap of the guest programs, which are static, so this test calls their wrappers.
    #[test]
    #[ignore = "memcheck: needs Valgrind and root"]
    fn wrappers_pass_memcheck() {
        if !memcheck::is_active() {
            return memcheck::check_tests(&["--ignored", "wrappers_pass_memcheck"]).assert_clean();
        }

        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let tun = File::options().read(true).write(true).open("/dev/net/tun").unwrap();
        attach_tun(&tun.into(), &"n".repeat(libc::IFNAMSIZ - 1), Some(0)).unwrap();

        let (mut socket, _peer) = UnixStream::pair().unwrap();
        disable_fd_passing(socket.as_fd());
        socket.write_all(b"unread").unwrap();
        assert!(unacked_bytes(socket.as_fd()) > 0);

        leave_session_keyring().unwrap();
        let mut command = Command::new("true");
        start_in_foreground(&mut command);
        assert!(command.status().unwrap().success());
    }
}
