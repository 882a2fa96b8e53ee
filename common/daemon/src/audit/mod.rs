//! An append-only JSON Lines audit log that never loses a record silently.
//!
//! A dedicated thread writes the file and enforces its [`LogLimits`]. Busy threads batch records in a [`RecordBuffer`];
//! others call [`AuditLog::record`]. If the disk is full or stalled, records are held in memory, and callers can check
//! [`AuditLog::is_writable`] and [`AuditLog::is_backlogged`] before performing an action that must be audited. A hash
//! chain makes tampering detectable (see [`verify_log`]). [`LogReader`] reads the lines back, and `nova-audit` defines
//! their contents.

mod backlog;
mod chain;
mod health;
mod log;
mod output;
mod reader;
mod retention;
mod rotation;
mod search;
mod unordered;
mod writer;

pub use backlog::BacklogShare;
pub use chain::{Deletion, VerifyReport, verify_log};
pub use health::LogHealth;
pub use log::{AuditLog, FLUSH_INTERVAL, RecordBuffer};
pub use output::check_file_type;
pub use reader::{LogReader, ReadLogError};
pub use retention::LogLimits;
pub use rotation::rotations;
pub use search::{LogTail, find};
pub use unordered::verify_unordered;
pub use writer::LogDescription;

/// The directories below which the daemons of a platform's node log by default: those of the package, and dedicated
/// supervisors.
pub const NODE_LOG_DIRS: [&str; 2] = ["/var/log/nova", "/var/lib/nova-dedicated"];
