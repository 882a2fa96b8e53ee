//! Determines an app's file privileges, and emulates the kernel's search and execute permission checks for its threads.
//!
//! The forwarder can read every directory, but an exec must fail as it would without supervision: a `PATH` search
//! continues after `EACCES`, and the app must not learn the contents of a directory it cannot search.
//!
//! The emulated checks grant nothing, since the kernel repeats them, so uncertain cases count as permitted.

use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::str::SplitWhitespace;

use nova_linux::files::proc_fd_path;
use rustix::fs::{Mode, OFlags, PROC_SUPER_MAGIC, Stat, fstat, fstatfs, getxattr, openat};
use rustix::thread::CapabilitySet;
use tokio::net::UnixStream;

/// The execute bits for owner, group and others.
const ALL_EXECUTE: u32 = 0o111;

/// Returns whether the thread lacks search or execute permission on `file`. `thread` is its procfs directory.
pub(super) fn is_exec_denied(thread: &OwnedFd, file: &OwnedFd) -> bool {
    let Some(stat) = fstat(file).ok().filter(|stat| stat.st_mode & ALL_EXECUTE != ALL_EXECUTE) else { return false };
    // ACLs and procfs can grant more access than the mode shows.
    let has_acl = getxattr(proc_fd_path(file), "system.posix_acl_access", &mut [0_u8; 0]).is_ok();
    let is_procfs = fstatfs(file).is_ok_and(|system| system.f_type == PROC_SUPER_MAGIC);
    !has_acl && !is_procfs && status(thread).and_then(|status| mode_allows(&status, &stat)) == Some(false)
}

/// Returns whether the peer can write root-owned files, now or after restoring a saved UID. A peer that cannot be
/// inspected is assumed to be privileged. The app cannot gain more, because `nova-shim exec` sets `no_new_privs`.
pub(super) fn is_privileged(app: &UnixStream) -> bool {
    let pid = app.peer_cred().ok().and_then(|peer| peer.pid());
    let status = pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok());
    status.is_none_or(|status| !is_unprivileged(&status))
}

/// Returns whether `status` shows no root UID and no permitted capabilities.
fn is_unprivileged(status: &str) -> bool {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let is_non_root = |uids: &str| uids.split_whitespace().all(|uid| uid != "0");
    let is_empty_set = |capabilities: &str| capabilities.trim().bytes().all(|digit| digit == b'0');
    field("Uid:").is_some_and(is_non_root) && field("CapPrm:").is_some_and(is_empty_set)
}

/// Reads `status` in a thread's procfs directory.
pub(super) fn status(thread: &OwnedFd) -> Option<String> {
    let file = openat(thread, "status", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let mut bytes = Vec::new();
    File::from(file).read_to_end(&mut bytes).ok()?;
    // The file includes the thread's name, which need not be UTF-8.
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the values on the line of a `status` file that starts with `name`.
pub(super) fn status_field<'a>(status: &'a str, name: &str) -> Option<SplitWhitespace<'a>> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::split_whitespace)
}

fn mode_allows(status: &str, file: &Stat) -> Option<bool> {
    let field = |name: &str| status_field(status, name);
    let capabilities = CapabilitySet::from_bits_retain(u64::from_str_radix(field("CapEff:")?.next()?, 16).ok()?);
    if capabilities.intersects(CapabilitySet::DAC_OVERRIDE | CapabilitySet::DAC_READ_SEARCH) {
        return Some(true);
    }

    // The last of the four IDs is the filesystem ID.
    let user = field("Uid:")?.last()?;
    let group = field("Gid:")?.last()?;
    let bit = if user.parse() == Ok(file.st_uid) {
        Mode::XUSR
    } else if field("Groups:")?.chain([group]).any(|group| group.parse() == Ok(file.st_gid)) {
        Mode::XGRP
    } else {
        Mode::XOTH
    };
    Some(Mode::from_raw_mode(file.st_mode).contains(bit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_first_matching_mode_class() {
        let status = |capabilities| {
            format!("Uid:\t1\t1\t1\t10\nGid:\t2\t2\t2\t20\nGroups:\t30 31 \nCapEff:\t{capabilities:016x}\n")
        };
        let mut file = rustix::fs::stat("/").unwrap();
        for (owner, group, bit) in [(10, 20, 0o100), (0, 20, 0o010), (0, 31, 0o010), (1, 2, 0o001)] {
            file.st_uid = owner;
            file.st_gid = group;
            file.st_mode = bit;
            assert_eq!(mode_allows(&status(0), &file), Some(true), "{owner}:{group}");
            file.st_mode = 0o777 & !bit;
            assert_eq!(mode_allows(&status(0), &file), Some(false), "{owner}:{group}");
            assert_eq!(mode_allows(&status(2), &file), Some(true), "{owner}:{group}");
        }
    }

    #[test]
    fn detects_root_uids_and_capabilities() {
        for (uids, capabilities, expected) in [
            ("1000\t1000\t1000\t1000", "0000000000000000", true),
            ("0\t0\t0\t0", "0000000000000000", false),
            ("1000\t1000\t0\t1000", "0000000000000000", false),
            ("1000\t1000\t1000\t1000", "0000000000000002", false),
        ] {
            let status = format!("Name:\tapp\nUid:\t{uids}\nGid:\t0\t0\t0\t0\nCapPrm:\t{capabilities}\nSeccomp:\t0\n");
            assert_eq!(is_unprivileged(&status), expected, "{status}");
        }
        assert!(!is_unprivileged(""), "an unknown status counts as privileged");
    }
}
