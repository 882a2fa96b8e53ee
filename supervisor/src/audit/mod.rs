//! The audit log: one JSON line per connection and per decision, each written exactly once.
//!
//! A [`Record`] is opened when something starts, filled by the stages it passes, and written when it is dropped, also when
//! its task is cancelled or panics. Lines go through the thread's own buffer to a [`nova_daemon::audit::Log`]; a denial is handed
//! over at once, the rest every [`FLUSH_EVERY`]. When the log cannot be written, [`AuditSink::is_writable`] turns false and no new
//! request is allowed.
//!
//! `line` is the format, `record` and `entry` what the stages fill, `sink` a thread's side; `budget` is what an endpoint's lines may
//! take of the disk, `flood` sums up denials beyond what may be written of them, `counts` counts what ends, `lost` ends what a killed
//! process left open, `opa` writes the same decisions in the form of OPA's decision log.

mod budget;
mod counts;
mod entry;
mod flood;
mod line;
mod lost;
mod opa;
mod record;
mod sink;

pub use entry::Entry;
pub use line::{Dest, RecordKind, AuditEvent, Verdict};
pub use lost::LostStreamScan;
pub use nova_daemon::audit::FLUSH_INTERVAL;
pub use record::{Record, SentRecord, AttemptRecord};
pub use sink::{AuditSink, next_decision_id};
