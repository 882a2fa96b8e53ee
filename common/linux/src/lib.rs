//! Linux interfaces that both host and guest programs use.
//!
//! The static guest binaries link this crate, so it has no async runtime and no logging.

pub mod cgroup;
pub mod files;
pub mod rlimit;
pub mod root_dir;
pub mod sys;
