//! Helpers to check that one client does not delay another, without asserting on timing in tests.

use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};

/// Returns whether the peer has neither responded on `socket` nor closed it.
pub fn is_pending(socket: &impl AsRawFd) -> bool {
    recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT) == Err(Errno::EAGAIN)
}

/// Prints a measurement. Only `cargo xtask bench`, which runs one scenario at a time, enforces `budget`.
#[track_caller]
pub fn report(label: &str, measured: Duration, budget: Duration) {
    println!("{label}: {measured:.1?} (budget {budget:.1?})");
    assert!(measured <= budget || std::env::var_os("NOVA_BENCH").is_none(), "{label}: over budget");
}
