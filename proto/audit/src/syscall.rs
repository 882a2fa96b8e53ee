//! The records of the syscall supervisor. It serializes these types, so their field order is part of the format.

use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantNames};

use crate::code::Code;
use crate::verdict::{Outcome, Verdict};

/// A record of nova-syscall-supervisor about a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "syscall"))]
#[serde(default)]
pub struct SyscallRecord {
    /// RFC 3339, UTC, with microseconds.
    pub time: String,
    /// ID for replay.
    pub id: String,
    /// The node.
    pub node: String,
    /// The workload's tenant.
    pub tenant: String,
    /// The workload.
    pub workload: String,
    /// Image digest.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// The pod.
    pub pod_uid: String,
    /// Increases with each restart of the pod.
    pub generation: u64,
    /// The event that the record counts.
    #[serde(flatten)]
    pub event: SyscallEvent,
    /// Occurrences since the last record of this event.
    pub count: u64,
}

/// A syscall or another action of a guest, with its verdict.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SyscallEvent {
    /// The subject of the record.
    pub kind: Code<SyscallKind>,
    /// Hash of the deciding profile, or empty.
    pub profile: String,
    /// Syscall name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub call: String,
    /// Syscall number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u32>,
    /// Syscall architecture.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub arch: String,
    /// Argument registers. Omitted for exec calls, where they are only pointers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registers: Option<[u64; 6]>,
    /// Path of the program to be executed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
    /// SHA-256 hash of the program, if it could be read.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sha256: String,
    /// The interpreters named by the program's chain of `#!` lines, in the order that the kernel loads them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub interpreters: Vec<Interpreter>,
    /// The ELF loader that the kernel runs for the last executable in the chain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub loader: String,
    /// The program's arguments.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub arguments: Vec<String>,
    /// Outcome of the call.
    pub verdict: Code<Verdict>,
    /// Reason for the verdict.
    pub reason: Code<SyscallReason>,
    /// The decision relied on the app's memory, which another thread may have changed since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(extend("const" = true)))]
    pub advisory: bool,
}

/// An interpreter in a chain of `#!` lines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Interpreter {
    /// Its path.
    pub path: String,
    /// Its SHA-256 hash, or empty if it could not be read.
    pub sha256: String,
}

/// The subject of a syscall record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum SyscallKind {
    /// A syscall was decided.
    Syscall,
    /// An app was refused a filter.
    Start,
    /// A guest's connection was rejected.
    Connection,
    /// A count of events that were not logged.
    Dropped,
}

/// The closed set of reasons for allowing or denying a syscall.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum SyscallReason {
    /// The profile allows the syscall.
    Listed,
    /// The app is being recorded.
    Recorded,
    /// The profile does not list the syscall, or not with these arguments.
    CallNotListed,
    /// The profile does not list the program or one of its interpreters with this path and hash.
    ProgramNotListed,
    /// The exec target has no file on disk: it is in memory, deleted or missing.
    NoBackingFile,
    /// The exec target could not be read or was not reported.
    Unreadable,
    /// The syscall is denied regardless of the profile.
    NeverAllowed,
    /// The profile is for another architecture, or the syscall uses a non-native ABI.
    ForeignArch,
    /// This build has no name for the syscall, so no profile can list it.
    UnknownCall,
    /// No approved profile is active for the image.
    NoProfile,
    /// An operator approved the held syscall.
    AllowedByOperator,
    /// The audit log is required but unwritable.
    LogUnwritable,
    /// The guest denied the syscall itself, because no profile can allow it or the exec target could not be inspected.
    RefusedInGuest,
    /// The guest denied the syscall because no verdict arrived in time.
    Unanswered,
    /// A process other than the VM's VMM connected.
    WrongPeer,
    /// No valid hello of the expected kind arrived in time.
    BadHello,
    /// The boot token does not match the endpoint's.
    WrongToken,
    /// The guest sent a malformed request.
    BadMessage,
    /// Events were dropped because the guest's audit log quota was exhausted.
    LogBudget,
}

impl SyscallEvent {
    /// Returns the path of the program to be executed, or an empty string.
    pub fn program(&self) -> &str {
        self.program.as_deref().unwrap_or_default()
    }

    /// Returns the result for the app.
    pub fn outcome(&self) -> Outcome {
        match self.verdict.known() {
            Some(Verdict::Deny) if self.reason == SyscallReason::BadHello => Outcome::Unused,
            Some(Verdict::Deny) => Outcome::Denied,
            Some(Verdict::Unused) => Outcome::Unused,
            Some(Verdict::Error) => Outcome::Failed,
            Some(Verdict::Allow | Verdict::WouldDeny | Verdict::Recorded) | None => Outcome::Allowed,
        }
    }
}

impl SyscallReason {
    /// Returns the label used in logs and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns whether the reason indicates a failure of the node rather than the app's behaviour.
    pub fn is_outage(self) -> bool {
        matches!(self, Self::Unanswered | Self::LogUnwritable)
    }
}
