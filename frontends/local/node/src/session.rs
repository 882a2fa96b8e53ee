//! The login session of the command that started the node.

use std::fs;
use std::path::Path;

use nova_local::home::StateError;
use nova_local::host::unit;

/// Runs `nova node hold-session`, which stays in a login session until the unit with this `cgroup` has ended.
///
/// Without lingering, logind stops a user's manager and its units when the last session has no processes left.
pub fn hold_session(cgroup: &Path) -> Result<(), StateError> {
    detach();
    unit::wait_until_empty(cgroup).map_err(StateError::file("watch", cgroup))
}

/// Leaves the caller's session and closes the descriptors inherited from it, whose readers would wait forever. Call
/// this before opening any file.
pub(crate) fn detach() {
    let _ = nix::unistd::setsid();

    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let inherited: Vec<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for fd in inherited {
        if fd > 2 {
            let _ = nix::unistd::close(fd);
        }
    }
}
