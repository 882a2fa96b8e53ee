//! `nova-syscall-supervisor`: the node daemon that decides syscalls which an app's seccomp filter does not allow
//! outright.
//!
//! ```text
//! guest --hello, requests--> guests --> decider --> profiles (signed files)
//!       <---- verdicts -----   |
//!                              '--> journal --> audit log
//! ```
//!
//! Node agents use [`Config`] and `profiles` to avoid starting an app that this daemon would reject.

mod admin;
mod app;
mod approval;
mod cli;
mod config;
mod counters;
mod decider;
mod denials;
mod endpoints;
mod event;
mod guests;
mod journal;
mod profiles;
mod recording;
mod tables;

pub use cli::run;
pub use config::{Config, ProfileConfig};
pub use endpoints::AppIdentity;
pub use profiles::{ProfileStore, ProfileStoreError};
