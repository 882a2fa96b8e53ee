//! `nova-shim`: starts a program under the seccomp filter chosen by the node, and forwards every syscall that the
//! filter does not allow to the node for a verdict.
//!
//! ```text
//! nova-shim exec -- app
//!   1. request the plan ------\
//!   2. Landlock, filters       >-- @nova-shim --> nova-shim forward ==> node, port 15010
//!   3. pass the listener fd --/                     ^    verdict within 2 s, or EPERM
//!   4. execve ---- blocks in the kernel ------------/
//! ```
//!
//! The design fails closed: a forwarded syscall continues only if the node allows it in time.
//!
//! The node is told which file an exec's path resolves to while the syscall is blocked. Another thread of the app can
//! still change the memory or the file before the kernel reads them again, so the hard limit is the Landlock ruleset
//! installed by `nova-shim exec`.

mod calls;
pub mod config;
mod digest;
pub(crate) mod elf;
pub mod exec;
pub mod forward;
mod memory;
mod node;
mod path;
mod permission;
mod pinned;
mod program;
mod quota;
pub mod socket;
mod sys;
