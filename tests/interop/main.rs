//! Interoperability of real clients and servers with the supervisor and the guest relay.
//!
//! A test grants some [`routes`] on a [`fixture`], and gives a [`task`] to one of the [`programs`]. The
//! [`transparency`] tests compare the results with those of a direct connection. The [`suites`] check everything that
//! has no direct counterpart, such as denials, identity headers, audit records and trust stores.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod fixture;
mod origin;
mod programs;
mod routes;
mod suites;
mod task;
mod transparency;
mod trial;

use std::process::ExitCode;

use libtest_mimic::Arguments;

fn main() -> ExitCode {
    // This process holds hundreds of concurrent connections, including both ends of the relays.
    nova_testkit::raise_fd_limit();
    if std::env::args().nth(1).is_some_and(|arg| arg == "--table") {
        return transparency::report::run(std::env::args().skip(2).collect());
    }

    let mut trials = suites::trials();
    trials.extend(transparency::trials());
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}
