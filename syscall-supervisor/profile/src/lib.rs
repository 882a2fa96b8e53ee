//! Which system calls an app may make and which programs it may start: a profile for one workload and one image.
//!
//! ```text
//!   audit log --propose--> Profile --compare--> changes --approve, sign--> signed file --verify--> Verified
//!   OCI, Docker, SPO --import--^ |                                                                  |
//!                                +--export--> OCI, SPO        the guest's kernel <--plan-- Profile <+
//!                                                             a call that waits  --decide--> Decision
//! ```
//! The kernel lets through what the profile allows by its registers; every other call waits until the node has decided it. What
//! [`nova_proto::syscalls::never`] lists is refused on the way, whatever a profile says.

mod approval;
mod arch;
mod change;
mod check;
mod decide;
mod error;
mod filter;
mod formats;
mod letters;
mod propose;
mod schema;
mod seccomp;
mod signed;
mod tables;
#[cfg(test)]
mod tests;

use aws_lc_rs::digest;
use nova_bundle::canonical::Json;
use nova_proto::ids::{ImageDigest, TenantId, WorkloadId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use approval::{Approval, approve};
pub use arch::Arch;
pub use change::{Change, ChangeKind, Role, compare};
pub use decide::{SyscallDecision, SyscallReason, could_allow, decide_while_recording};
pub use error::ProfileError;
pub use filter::{filter_for_vmm, plan_for_recording};
pub use formats::{ImportedSeccomp, export_oci, export_spo, import};
pub use letters::is_printable_char;
pub use propose::{OUTAGE_REASONS, Proposal, ProposalOptions, propose};
pub use schema::schema;
pub use seccomp::{Action, Condition, DefaultAction, Operator, Rule, Seccomp};
pub use signed::{ApproverKeys, VerifiedProfile, sign, verify};
pub use tables::{is_always_denied, significant_args};

/// The version of the layout that this build reads and writes.
pub const VERSION: u32 = 1;
/// Largest file with a profile, in bytes.
pub const MAX_FILE_BYTES: usize = 1024 * 1024;

/// What one app may do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// [`VERSION`].
    pub version: u32,
    /// The tenant of the workload.
    pub tenant: TenantId,
    /// The workload that it is for.
    pub workload: WorkloadId,
    /// The image that it is for.
    pub image: ImageDigest,
    /// Grows with every change: a node takes no older one.
    pub serial: u64,
    /// Calls that are allowed, as container runtimes read them.
    pub seccomp: Seccomp,
    /// What container runtimes have no place for.
    pub nova: NovaExtension,
}

/// The part of a profile that only nova knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NovaExtension {
    /// Programs that may be started, and the interpreters of scripts.
    pub programs: Vec<Program>,
    /// Files and folders in which the kernel lets anything be executed at all (Landlock). What does not exist is left out.
    pub execute: Vec<String>,
}

/// A program.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    /// Its path in the app's root, without links.
    pub path: String,
    /// SHA-256 of what is in it, hex.
    pub sha256: String,
}

impl Profile {
    /// Reads a profile.
    ///
    /// # Errors
    /// All that is wrong with it, and what to do.
    pub fn parse(text: &[u8]) -> Result<Self, ProfileError> {
        let profile: Self = parse_strict_json(text)?;
        check::check(&profile)?;
        Ok(profile)
    }

    /// Its text, for files.
    #[must_use]
    pub fn to_json(&self) -> String {
        // Plain texts and numbers always have a JSON form.
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }

    /// SHA-256 of its canonical text, hex: its name for approvals, logs and revocations.
    #[must_use]
    pub fn sha256(&self) -> String {
        let text = serde_json::to_vec(self).unwrap_or_default();
        let canonical = Json::parse(&text).map(|json| json.to_canonical()).unwrap_or_default();
        hex::encode(digest::digest(&digest::SHA256, canonical.as_bytes()))
    }
}

/// Reads strict JSON: no member twice and none that is not known.
fn parse_strict_json<T: DeserializeOwned>(text: &[u8]) -> Result<T, ProfileError> {
    if text.len() > MAX_FILE_BYTES {
        return Err(ProfileError::TooLarge);
    }
    Json::parse(text)?;
    serde_json::from_slice(text).map_err(|error| ProfileError::Structure(error.to_string()))
}
