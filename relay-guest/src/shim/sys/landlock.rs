//! Landlock, as far as the right to execute files goes.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::{io, ptr};

use nix::errno::Errno;
use nix::libc::{self, c_int, c_long};
use rustix::fs::{Mode, OFlags};

/// `LANDLOCK_ACCESS_FS_EXECUTE`
const EXECUTE: u64 = 1;
/// `LANDLOCK_ACCESS_FS_REFER`: to move files between folders. Every ruleset forbids it where no rule allows it.
const REFER: u64 = 1 << 13;
/// The first version of Landlock that has a rule for [`REFER`].
const REFER_MIN_ABI: c_long = 2;
/// `LANDLOCK_CREATE_RULESET_VERSION`
const VERSION: c_int = 1;
/// `LANDLOCK_RULE_PATH_BENEATH`
const PATH_BENEATH: c_int = 1;

/// `struct landlock_ruleset_attr` of the first version.
#[repr(C)]
struct RulesetAttr {
    handled_access_fs: u64,
}

/// `struct landlock_path_beneath_attr`
#[repr(C, packed)]
struct PathBeneathAttr {
    allowed_access: u64,
    parent_fd: i32,
}

/// From now on this thread, and what it starts, executes only the files that are `places` or below them, and looks into no process that
/// is not under the same rules. Needs `no_new_privs`.
///
/// # Errors
/// When the kernel has no Landlock.
pub(crate) fn restrict_execute(paths: &[OwnedFd]) -> io::Result<()> {
    let may_refer = abi_version()? >= REFER_MIN_ABI;
    let ruleset = new_ruleset(if may_refer { EXECUTE | REFER } else { EXECUTE })?;
    for path in paths {
        allow(&ruleset, path, EXECUTE)?;
    }
    if may_refer {
        // Landlock still refuses to move a file to where more may be done with it.
        allow(&ruleset, &rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?, REFER)?;
    }
    // SAFETY: takes two numbers and touches no memory of ours.
    let ret = unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) };
    Errno::result(ret)?;
    Ok(())
}

fn abi_version() -> io::Result<c_long> {
    let null = ptr::null::<RulesetAttr>();
    // SAFETY: with this flag the kernel reads nothing.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, null, 0_usize, VERSION) };
    Ok(Errno::result(version)?)
}

fn allow(ruleset: &OwnedFd, path: &OwnedFd, access: u64) -> io::Result<()> {
    let rule = PathBeneathAttr { allowed_access: access, parent_fd: path.as_raw_fd() };
    // SAFETY: the kernel reads one rule of this kind, which lives until the call ends; both descriptors are open.
    let ret =
        unsafe { libc::syscall(libc::SYS_landlock_add_rule, ruleset.as_raw_fd(), PATH_BENEATH, &raw const rule, 0) };
    Errno::result(ret)?;
    Ok(())
}

fn new_ruleset(handled: u64) -> io::Result<OwnedFd> {
    let attr = RulesetAttr { handled_access_fs: handled };
    // SAFETY: the kernel reads as many bytes as it is told that the structure has, which lives until the call ends.
    let ret =
        unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, &raw const attr, size_of::<RulesetAttr>(), 0) };
    let ret: c_long = Errno::result(ret)?;
    let descriptor = c_int::try_from(ret).map_err(io::Error::other)?;
    // SAFETY: the kernel has just made this descriptor, and nobody else knows its number.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
