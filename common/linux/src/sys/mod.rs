//! Wrappers for system calls that need `unsafe`.
#![allow(unsafe_code, reason = "these calls have no safe wrapper; see each block")]

pub mod notify;
pub mod vsock;
