//! Loopback subnets and user IDs that are exclusive to one test, across processes and users.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::free_port::claims;

/// Reserves a loopback /24 until this process exits, and returns its first three octets.
///
/// Supervisors listen with `SO_REUSEPORT`, so two on one address would silently receive each other's connections.
pub fn free_net() -> String {
    // Under `cargo test` one process holds the claims of all its tests, which can exceed a soft limit of 1024.
    raise_fd_limit();
    let index = claims("net", 150 * 250).next().unwrap();
    format!("127.{}.{}", 64 + index / 250, 1 + index % 250)
}

/// Reserves ten consecutive user IDs until this process exits, and returns the first.
///
/// The node agent kills all processes of a user that it assigns, so the range avoids system accounts and subordinate IDs.
pub fn free_uids() -> u32 {
    80_000 + 10 * u32::from(claims("uids", 1_000).next().unwrap())
}

/// Raises the soft `RLIMIT_NOFILE` to the hard limit, for tests that open thousands of connections.
pub fn raise_fd_limit() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
}
