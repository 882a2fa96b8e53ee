//! Lets virtiofsd set the setgid bit of a directory, as `git init --shared` and `cp -a` do.
//!
//! A seccomp filter cannot tell a directory from a program, so it passes each such call to the launcher. The launcher
//! opens the directory and changes the mode itself. It never lets a call continue, because virtiofsd could replace the
//! descriptor after the check.

use std::ffi::CStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::mpsc;

use anyhow::Context;
use nix::libc::{SYS_fchmod, SYS_fchmodat};
use nova_linux::sys::notify::{Notification, NotificationListener};
use nova_profile::filter_for_brokered_file_server;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{confine, monitor, sys};

/// Installs the filter on this thread, and serves it on another. Returns `false`, with no filter installed, if the
/// kernel refuses a listener, as it does when a container manager has one.
pub(super) fn start_broker() -> anyhow::Result<bool> {
    let filter = filter_for_brokered_file_server(confine::native_arch()?);
    let (sender, receiver) = mpsc::channel();

    // The thread must inherit neither the filter nor the monitor's signals.
    let signals = monitor::block_signals()?;
    std::thread::Builder::new().spawn(move || receiver.recv().map(serve)).context("failed to start a thread")?;

    let Ok(listener) = sys::install_notifying_filter(&filter) else {
        signals.thread_unblock()?;
        return Ok(false);
    };
    sender.send(NotificationListener::new(listener)?)?;
    Ok(true)
}

/// If this returns, the kernel fails all further calls.
fn serve(listener: NotificationListener) {
    while let Ok(call) = listener.receive() {
        listener.finish(&call, change_mode(&listener, &call));
    }
}

fn change_mode(listener: &NotificationListener, call: &Notification) -> io::Result<()> {
    let [first, second, third, ..] = call.registers;
    let (descriptor, mode) = match i64::from(call.number) {
        number if number == SYS_fchmod => (Some(first as u32), second),
        number if number == SYS_fchmodat => (read_descriptor(call.thread, second), third),
        _ => (None, 0),
    };

    let dir = descriptor.and_then(|descriptor| open_directory(call.thread, descriptor));
    let dir = dir.filter(|_| listener.is_waiting(call)).ok_or(Errno::PERM)?;
    fs::set_permissions(format!("/proc/self/fd/{}", dir.as_raw_fd()), Permissions::from_mode(mode as u32))
}

/// Reads the path of a call. virtiofsd names each file by its number in `/proc/self/fd`.
fn read_descriptor(thread: u32, address: u64) -> Option<u32> {
    let memory = File::open(format!("/proc/{thread}/mem")).ok()?;
    let mut path = [0; 12];
    let length = memory.read_at(&mut path, address).ok()?;
    CStr::from_bytes_until_nul(&path[..length]).ok()?.to_str().ok()?.parse().ok()
}

fn open_directory(thread: u32, descriptor: u32) -> Option<OwnedFd> {
    let only_directories = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
    rustix::fs::open(format!("/proc/{thread}/fd/{descriptor}"), only_directories, Mode::empty()).ok()
}
