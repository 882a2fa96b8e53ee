//! Syscall profiles: the syscalls and programs allowed for one workload and image.
//!
//! ```text
//!   audit log --propose--> Profile --compare--> changes --approve, sign--> signed file
//!   OCI, Docker, SPO --import--^ |                                              |
//!                                +--export--> OCI, SPO                        verify
//!                                                                               v
//!                                          guest kernel <--plan--------- VerifiedProfile
//!                                              Decision <--decide--------------+
//! ```
//! The guest kernel allows the syscalls that a profile permits based on register values alone. All others block until
//! the node decides. Syscalls listed in [`nova_proto::syscalls::never`] are always denied, regardless of the profile.

#![warn(missing_docs)]

mod approval;
mod arch;
mod change;
mod check;
mod decide;
mod error;
mod filter;
mod formats;
mod printable;
mod propose;
mod seccomp;
mod signed;
#[cfg(feature = "store")]
pub mod store;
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
pub use decide::{SyscallDecision, could_allow, decide_while_recording};
pub use error::ProfileError;
pub use filter::{
    filter_for_brokered_file_server, filter_for_file_server, filter_for_image_tool, filter_for_kata_vmm,
    filter_for_special_files, filter_for_vmm, filter_for_vsock_client, plan_for_recording,
};
pub use formats::{ImportedSeccomp, export_kubernetes, export_oci, export_spo, import};
pub use printable::is_printable_char;
pub use propose::{Proposal, ProposalOptions, propose};
pub use seccomp::{Action, Condition, DefaultAction, Operator, Rule, Seccomp};
pub use signed::{ApproverKeys, VerifiedProfile, sign, sign_without_approvals, verify};
pub use tables::{is_always_denied, is_baseline, significant_args};

/// The profile format version that this build reads and writes.
pub const VERSION: u32 = 1;
/// Maximum size of a profile file.
pub const MAX_FILE_BYTES: usize = 1024 * 1024;

/// The syscalls and programs that one app may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// Format version. Must equal [`VERSION`].
    pub version: u32,
    /// Tenant that owns the workload.
    pub tenant: TenantId,
    /// Workload that the profile applies to.
    pub workload: WorkloadId,
    /// Digest of the image that the profile applies to.
    pub image: ImageDigest,
    /// Increases with every change. Nodes reject a serial older than their current one.
    pub serial: u64,
    /// Allowed syscalls, in the OCI seccomp format.
    pub seccomp: Seccomp,
    /// Settings that the OCI format cannot express.
    pub nova: NovaExtension,
}

/// The nova-specific part of a profile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NovaExtension {
    /// Programs that may be executed, including script interpreters.
    pub programs: Vec<Program>,
    /// Files and directories in which Landlock permits execution. Paths that do not exist are skipped.
    pub execute: Vec<String>,
}

/// An executable, identified by path and content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    /// Path within the app's root filesystem, with symlinks resolved.
    pub path: String,
    /// Hex SHA-256 digest of the file.
    pub sha256: String,
}

impl Profile {
    /// Parses and validates a profile.
    ///
    /// # Errors
    /// Fails if the file is too large, malformed or invalid. Validation errors are reported together, with remedies.
    pub fn parse(text: &[u8]) -> Result<Self, ProfileError> {
        let profile: Self = parse_strict_json(text)?;
        check::check(&profile)?;
        Ok(profile)
    }

    /// Serializes the profile as pretty-printed JSON.
    pub fn to_json(&self) -> String {
        // Serializing strings and numbers cannot fail.
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }

    /// Returns the hex SHA-256 digest of the canonical JSON, which identifies the profile in approvals, logs and
    /// revocations.
    pub fn sha256(&self) -> String {
        let text = serde_json::to_vec(self).unwrap_or_default();
        let canonical = Json::parse(&text).map(|json| json.to_canonical()).unwrap_or_default();
        hex::encode(digest::digest(&digest::SHA256, canonical.as_bytes()))
    }
}

/// Returns the JSON Schema of a profile, for editor support.
///
/// # Errors
/// Fails only if the embedded schema is not valid JSON, which tests rule out.
pub fn schema() -> serde_json::Result<serde_json::Value> {
    serde_json::from_str(include_str!("schema.json"))
}

/// Parses JSON strictly, rejecting duplicate and unknown fields.
fn parse_strict_json<T: DeserializeOwned>(text: &[u8]) -> Result<T, ProfileError> {
    if text.len() > MAX_FILE_BYTES {
        return Err(ProfileError::TooLarge);
    }
    Json::parse(text)?;
    serde_json::from_slice(text).map_err(|error| ProfileError::Structure(error.to_string()))
}
