//! Unsafe wrappers for seccomp user notification and exec under a filter.
#![allow(unsafe_code, reason = "these calls have no safe wrapper; see each block")]

pub(super) mod notify;
pub(super) mod start;
