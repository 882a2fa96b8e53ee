//! `nova-syscall-supervisor`: the node daemon that decides syscalls which an app's seccomp filter does not allow
//! outright.
//!
//! ```text
//! guest --hello, requests--> guests --> decider --> profiles (signed files)
//!       <---- verdicts -----   |
//!                              '--> journal --> audit log
//! ```

mod admin;
mod app;
mod approval;
mod cli;
mod counters;
mod decider;
mod denials;
mod endpoints;
mod event;
mod guests;
mod journal;
mod recording;
mod tables;

pub use cli::run;
