//! Drops every privilege that the process does not need, before it reads any untrusted input.

use std::io;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, getegid, geteuid, setgroups, setresgid, setresuid};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
pub use rustix::thread::CapabilitySet;
use rustix::thread::{
    CapabilitySets, capabilities, clear_ambient_capability_set, remove_capability_from_bounding_set, set_capabilities,
    set_keep_capabilities, set_no_new_privs,
};

/// An error dropping privileges. The process must exit.
#[derive(Debug, thiserror::Error)]
pub enum PrivilegeError {
    /// Capabilities are per-thread, so a thread that is already running would keep them.
    #[error("privileges must be dropped before threads start, and {0} are running")]
    Threads(usize),
    /// The process lacks the privileges to switch to `run_as`.
    #[error("failed to switch to run_as = {uid}:{gid}; start as root, or omit run_as")]
    RunAs {
        /// The requested UID.
        uid: u32,
        /// The requested GID.
        gid: u32,
        /// The error from `setgroups`, `setresgid` or `setresuid`.
        source: nix::Error,
    },
    /// A system call failed.
    #[error("{step} failed")]
    Step {
        /// A description of the failed step.
        step: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The kernel still reports these capabilities after they were dropped.
    #[error("failed to drop capabilities {0:?}")]
    CapabilitiesRemain(CapabilitySet),
}

/// Raises the soft `RLIMIT_NOFILE` to the hard limit and returns it. Each connection uses two descriptors.
pub fn raise_file_limit() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    }
    Ok(hard)
}

/// Switches to the UID and GID in `run_as` and drops all capabilities except `keep`. Must be called before any thread
/// is spawned.
///
/// # Errors
/// Any error leaves privileges in an unknown state, so the caller must exit.
pub fn drop(keep: CapabilitySet, run_as: Option<(u32, u32)>) -> Result<(), PrivilegeError> {
    require_single_thread()?;
    keep_only(keep, run_as)
}

/// Fails if another thread is running, which a per-thread restriction would miss.
pub(crate) fn require_single_thread() -> Result<(), PrivilegeError> {
    let threads = std::fs::read_dir("/proc/self/task").map_err(step("counting threads"))?.count();
    if threads != 1 {
        return Err(PrivilegeError::Threads(threads));
    }
    Ok(())
}

/// Returns the uid that the process has after [`drop`] with this `run_as`.
pub fn final_uid(run_as: Option<(u32, u32)>) -> u32 {
    run_as.map_or_else(|| geteuid().as_raw(), |(uid, _)| uid)
}

/// Permanently drops all capabilities except `keep` for the calling thread, including the bounding and ambient sets,
/// and sets `no_new_privs`.
///
/// Also makes the process non-dumpable, so that other processes of the same user cannot read keys from its memory.
fn keep_only(keep: CapabilitySet, run_as: Option<(u32, u32)>) -> Result<(), PrivilegeError> {
    let before = capabilities(None).map_err(step("reading capabilities"))?;
    if before.effective.contains(CapabilitySet::SETPCAP) {
        shrink_bounding_set(keep)?;
    }
    if let Some((uid, gid)) = run_as {
        become_user(uid, gid)?;
    }

    clear_ambient_capability_set().map_err(step("clearing the ambient capabilities"))?;
    let retained = before.permitted & keep;
    let sets = CapabilitySets { effective: retained, permitted: retained, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets).map_err(step("dropping capabilities"))?;
    set_no_new_privs(true).map_err(step("setting no_new_privs"))?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(step("making the process non-dumpable"))?;

    // Redundant with the above, but can be verified in `/proc/<pid>/limits`.
    setrlimit(Resource::RLIMIT_CORE, 0, 0).map_err(step("disabling core dumps"))?;
    let after = capabilities(None).map_err(step("reading capabilities"))?;
    let remaining = (after.permitted | after.effective | after.inheritable) - keep;
    if remaining.is_empty() { Ok(()) } else { Err(PrivilegeError::CapabilitiesRemain(remaining)) }
}

fn shrink_bounding_set(keep: CapabilitySet) -> Result<(), PrivilegeError> {
    for number in 0..u64::BITS {
        let capability = CapabilitySet::from_bits_retain(1 << number);
        if keep.contains(capability) {
            continue;
        }

        match remove_capability_from_bounding_set(capability) {
            // Past the last capability that this kernel supports.
            Err(rustix::io::Errno::INVAL) => return Ok(()),
            other => other.map_err(step("shrinking the bounding set"))?,
        }
    }
    Ok(())
}

fn become_user(uid: u32, gid: u32) -> Result<(), PrivilegeError> {
    let user = Uid::from_raw(uid);
    let group = Gid::from_raw(gid);
    if geteuid() == user && getegid() == group && !user.is_root() {
        return Ok(());
    }

    // Without `PR_SET_KEEPCAPS`, changing the UID clears all capabilities. The unwanted ones are dropped right
    // afterwards.
    set_keep_capabilities(true).map_err(step("keeping capabilities across setuid"))?;
    setgroups(&[])
        .and_then(|()| setresgid(group, group, group))
        .and_then(|()| setresuid(user, user, user))
        .map_err(|source| PrivilegeError::RunAs { uid, gid, source })?;

    set_keep_capabilities(false).map_err(step("clearing keepcaps"))
}

fn step<E: Into<io::Error>>(step: &'static str) -> impl FnOnce(E) -> PrivilegeError {
    move |source| PrivilegeError::Step { step, source: source.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_file_limit_to_hard_limit() {
        let raised = raise_file_limit().unwrap();
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!((soft, hard), (raised, raised));
    }

    #[test]
    fn fails_if_threads_are_running() {
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || stopped.recv());
        assert!(matches!(drop(CapabilitySet::empty(), None), Err(PrivilegeError::Threads(2..))));
        std::mem::drop(stop);
        thread.join().unwrap().unwrap_err();
    }

    #[test]
    fn keeps_only_requested_capability() {
        // Capabilities and `no_new_privs` are per-thread. The dumpable flag is per-process, but harmless to other
        // tests.
        std::thread::spawn(|| {
            keep_only(CapabilitySet::NET_BIND_SERVICE, None).unwrap();
            let after = capabilities(None).unwrap();
            assert!((after.permitted - CapabilitySet::NET_BIND_SERVICE).is_empty());
            assert!(after.inheritable.is_empty());
            assert!(rustix::thread::no_new_privs().unwrap());

            let dumpable = rustix::process::dumpable_behavior().unwrap();
            assert_eq!(dumpable, DumpableBehavior::NotDumpable, "a core file would hold keys and credentials");
            assert_eq!(getrlimit(Resource::RLIMIT_CORE).unwrap(), (0, 0));
        })
        .join()
        .unwrap();
    }
}
