//! A log of which no line may be missing unnoticed: JSON objects, one a line, appended by one thread.
//!
//! A thread that writes much has [`Lines`] and hands them over in batches; others use [`Log::record`]. A full or frozen
//! disk loses nothing at once: lines are held, and everybody may ask [`Log::is_writable`] before something that must be
//! on record. `output` is the file, which is followed when it is moved; `health` and `space` are what all may know. `chain` shows whether
//! somebody has changed a log.

mod chain;
mod health;
mod log;
mod output;
mod search;
mod space;
mod writer;

pub use chain::{VerifyReport, latest_rotation, verify};
pub use health::LogHealth;
pub use log::{FLUSH_BYTES, FLUSH_INTERVAL, RecordBuffer, AuditLog};
pub use output::check_file_type;
pub use search::{LogTail, find};
pub use writer::LogDescription;
