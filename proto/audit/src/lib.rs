//! The supervisors' audit records.

mod reason;

pub use reason::{PublicReason, Reason};
