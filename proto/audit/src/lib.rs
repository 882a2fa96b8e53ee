//! The audit records of both supervisors: the contract between the daemons that write them and the tools that read them.
//!
//! [`Record::parse`] reads any line of a log. This crate does no I/O: `nova_daemon::audit` writes and reads the files,
//! and owns the hash chain, including the `previous` field that ends each line.
//!
//! A log may come from an older or a newer release. Parsing therefore ignores unknown fields, leaves missing ones empty,
//! and keeps an unknown reason, detail or other label as a [`Code::Unknown`]. To pass a record on, copy its line.
//!
//! Guests choose the hosts, paths and program names in a record. Escape them, and any explanation, before display.

mod code;
mod detail;
mod explain;
mod field;
mod network;
mod open_calls;
mod reason;
mod record;
mod response;
#[cfg(test)]
mod schema;
mod syscall;
mod verdict;

pub use code::Code;
pub use detail::{CaRejection, Detail, DetailCode};
pub use field::Field;
pub use network::{
    Direction, InvalidCertificate, NetworkRecord, Phase, RecordKind, RecordedInput, SkipAction, SkippedAddress,
    TOKEN_RULE,
};
pub use open_calls::OpenCalls;
pub use reason::{PublicReason, Reason};
pub use record::{LogRecord, Record, RetentionLimit};
pub use response::{GrpcStatus, RequestEnd, RequestResult, StatusClass};
pub use syscall::{Interpreter, SyscallEvent, SyscallKind, SyscallReason, SyscallRecord};
pub use verdict::{Outcome, Verdict};

/// Annotation of a Kubernetes Event that holds the audit record which it reports.
pub const RECORD_ANNOTATION: &str = "nova.io/audit-record";
