//! The audit log: one JSON record per connection and per decision, each written exactly once.
//!
//! A [`Record`] is opened when an operation starts, filled in by each stage, and written on drop, even if its task is
//! cancelled or panics. Records pass through a per-thread buffer to the log writer. Denials and errors are submitted
//! immediately, and other records every [`FLUSH_INTERVAL`]. If the log cannot be written, [`AuditSink::is_writable`]
//! returns false and new requests are denied.
//!
//! Submodules limit each endpoint's share of the disk, summarize floods of denials and of repeated calls, count
//! completed calls, and close streams that a killed process left open.

mod budget;
mod counts;
mod entry;
mod event;
mod flood;
mod record;
mod recovery;
mod repeats;
mod sink;
mod span;

pub(crate) use counts::LabelScope;
pub use entry::Entry;
pub use event::{AuditEvent, Dest, RepeatedRecord, SkippedAddr};
pub use nova_daemon::audit::FLUSH_INTERVAL;
pub use record::{AttemptRecord, Record, SentRecord};
pub use recovery::LostStreamScan;
pub use sink::{AuditSink, next_decision_id};
