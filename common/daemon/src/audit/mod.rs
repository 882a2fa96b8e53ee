//! An append-only JSON Lines audit log that never loses a record silently.
//!
//! A dedicated thread writes the file and enforces its [`LogLimits`]. Busy threads batch records in a [`RecordBuffer`];
//! others call [`AuditLog::record`]. If the disk is full or stalled, records are held in memory, and callers can check
//! [`AuditLog::is_writable`] before performing an action that must be audited. A hash chain makes tampering detectable
//! (see [`verify_log`]).

mod chain;
mod health;
mod log;
mod output;
mod retention;
mod rotation;
mod search;
mod writer;

pub use chain::{Deletion, VerifyReport, verify_log};
pub use health::LogHealth;
pub use log::{AuditLog, FLUSH_INTERVAL, RecordBuffer};
pub use output::check_file_type;
pub use retention::LogLimits;
pub use rotation::{decompress, rotations};
pub use search::{LogTail, find};
pub use writer::LogDescription;

/// Annotation of a Kubernetes Event that holds the audit record which it reports.
pub const RECORD_ANNOTATION: &str = "nova.io/audit-record";
