//! Minimal Landlock bindings for restricting file execution (`landlock(7)`).

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::{io, ptr};

use nix::errno::Errno;
use nix::libc::{self, c_int, c_long};
use rustix::fs::{Mode, OFlags};

/// `LANDLOCK_ACCESS_FS_EXECUTE`
const EXECUTE: u64 = 1;
/// `LANDLOCK_ACCESS_FS_REFER`: moving files between directories. Every ruleset denies it unless a
/// rule allows it.
const REFER: u64 = 1 << 13;
/// First Landlock ABI version that supports [`REFER`].
const REFER_MIN_ABI: c_long = 2;
/// `LANDLOCK_CREATE_RULESET_VERSION`
const VERSION: c_int = 1;
/// `LANDLOCK_RULE_PATH_BENEATH`
const PATH_BENEATH: c_int = 1;

/// `struct landlock_ruleset_attr`, as of ABI version 1.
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

/// Restricts this thread and its descendants to executing files at or beneath `paths`. They also
/// cannot ptrace processes outside the new Landlock domain.
///
/// Requires `no_new_privs`. Fails if the kernel lacks Landlock.
pub(crate) fn restrict_execute(paths: &[OwnedFd]) -> io::Result<()> {
    let may_refer = abi_version()? >= REFER_MIN_ABI;
    let ruleset = new_ruleset(if may_refer { EXECUTE | REFER } else { EXECUTE })?;
    for path in paths {
        allow(&ruleset, path, EXECUTE)?;
    }
    if may_refer {
        // Landlock still denies a move that would give the file more access rights.
        allow(&ruleset, &rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?, REFER)?;
    }
    // SAFETY: the syscall takes only integer arguments and accesses no user memory.
    let ret = unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) };
    Errno::result(ret)?;
    Ok(())
}

fn abi_version() -> io::Result<c_long> {
    let null = ptr::null::<RulesetAttr>();
    // SAFETY: with `LANDLOCK_CREATE_RULESET_VERSION` the kernel does not dereference the pointer.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, null, 0_usize, VERSION) };
    Ok(Errno::result(version)?)
}

fn allow(ruleset: &OwnedFd, path: &OwnedFd, access: u64) -> io::Result<()> {
    let rule = PathBeneathAttr { allowed_access: access, parent_fd: path.as_raw_fd() };
    // SAFETY: `rule` has the layout that `LANDLOCK_RULE_PATH_BENEATH` expects and outlives the
    // call. Both descriptors are open.
    let ret =
        unsafe { libc::syscall(libc::SYS_landlock_add_rule, ruleset.as_raw_fd(), PATH_BENEATH, &raw const rule, 0) };
    Errno::result(ret)?;
    Ok(())
}

fn new_ruleset(handled: u64) -> io::Result<OwnedFd> {
    let attr = RulesetAttr { handled_access_fs: handled };
    // SAFETY: `attr` is valid for reads of the given size and outlives the call.
    let ret = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, &raw const attr, size_of::<RulesetAttr>(), 0) };
    let ret: c_long = Errno::result(ret)?;
    let descriptor = c_int::try_from(ret).map_err(io::Error::other)?;
    // SAFETY: the kernel just returned this descriptor, so it is open and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
