//! The signed profile file that nodes load: a profile, its approvers, and the release key's signature over both.

use std::collections::BTreeSet;

use nova_bundle::detached::DetachedSignature;
use nova_bundle::{SigningKey, VerifyKeys, detached};
use nova_daemon::report::InvalidFieldError;
use serde::{Deserialize, Serialize};

use super::approval::{Approval, Approver};
use super::change::{self, Role};
use super::error::ProfileError;
use super::{Profile, check, parse_strict_json, tables};

/// JWS type, for domain separation from anything else that the key signs.
const JWS_TYPE: &str = "nova-profile+jws";
/// Name of this document type in error messages.
const DOCUMENT_NAME: &str = "signature";

/// A profile whose signature has been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedProfile {
    /// The validated profile.
    pub profile: Profile,
    /// The result of [`Profile::sha256`].
    pub sha256: String,
    /// The approvers, each as `owner:<key id>` or `security:<key id>`.
    pub approvals: Vec<String>,
    /// Hashes of the earlier profiles whose approvals this one inherits, oldest first. Revoking any of them also
    /// revokes this profile.
    pub ancestors: Vec<String>,
}

/// The keys that may approve in each role.
#[derive(Debug, Clone, Copy)]
pub struct ApproverKeys<'a> {
    /// Keys of app owners.
    pub owners: &'a VerifyKeys,
    /// Keys of the security team.
    pub security: &'a VerifyKeys,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SignedFile {
    profile: Profile,
    approvals: Vec<String>,
    from: Vec<String>,
    jws: String,
}

/// The signed payload. Field order is part of the format.
#[derive(Serialize)]
struct SignedPayload<'a> {
    profile: &'a str,
    approvals: &'a [String],
    from: &'a [String],
}

/// Signs a profile that replaces `live`, and returns the file contents.
///
/// Any permission that `live` lacks must be approved. A new image without new permissions needs no approval.
///
/// # Errors
/// Fails if the profile is invalid, an approval is missing or invalid, or the profile is not the successor of `live`.
pub fn sign(
    profile: &Profile,
    live: Option<&VerifiedProfile>,
    approvals: &[Approval],
    approvers: ApproverKeys<'_>,
    key: &SigningKey,
    key_id: &str,
) -> Result<String, ProfileError> {
    check::check(profile)?;
    check_no_denied_syscalls(profile)?;
    check_successor(profile, live)?;

    let mut checked: Vec<Approver<'_>> = Vec::new();
    for approval in approvals {
        let keys = if approval.role == Role::Owner { approvers.owners } else { approvers.security };
        let approver = approval.verify(profile, keys)?;
        if checked.iter().any(|other| other.role != approver.role && other.is_same_signer(&approver)) {
            return Err(ProfileError::SameApprover(approver.key_id().to_owned()));
        }
        checked.push(approver);
    }

    let given: BTreeSet<_> = checked.iter().map(|approver| (approver.role, approver.key_id())).collect();
    let needed = change::required_roles(&change::compare(live.map(|live| &live.profile), profile));
    let is_missing = |role: &&Role| !given.iter().any(|(approved_role, _)| approved_role == *role);
    if let Some(role) = needed.iter().find(is_missing) {
        return Err(ProfileError::NotApproved(*role));
    }

    let approvals: Vec<_> = given.iter().map(|(role, key_id)| format!("{}:{key_id}", role.as_str())).collect();
    let ancestors: Vec<String> =
        live.map(|live| live.ancestors.iter().chain([&live.sha256]).cloned().collect()).unwrap_or_default();
    encode(profile, approvals, ancestors, key, key_id)
}

/// Signs a profile on the authority of the release key alone, for a node whose only user holds that key.
///
/// # Errors
/// Fails if the profile is invalid.
pub fn sign_without_approvals(profile: &Profile, key: &SigningKey, key_id: &str) -> Result<String, ProfileError> {
    check::check(profile)?;
    check_no_denied_syscalls(profile)?;
    encode(profile, Vec::new(), Vec::new(), key, key_id)
}

fn encode(
    profile: &Profile,
    approvals: Vec<String>,
    ancestors: Vec<String>,
    key: &SigningKey,
    key_id: &str,
) -> Result<String, ProfileError> {
    let jws = detached::sign(JWS_TYPE, &payload(&profile.sha256(), &approvals, &ancestors), key, key_id);
    let jws = jws.map_err(|error| ProfileError::Signature(DOCUMENT_NAME, error))?;
    let file = SignedFile { profile: profile.clone(), approvals, from: ancestors, jws };
    // Serializing strings and numbers cannot fail.
    Ok(serde_json::to_string_pretty(&file).unwrap_or_default() + "\n")
}

/// Parses and verifies a file produced by [`sign`]. Its contents must not be used until this succeeds.
///
/// # Errors
/// Fails unless `text` is a valid profile signed by one of `keys`.
pub fn verify(text: &[u8], keys: &VerifyKeys) -> Result<VerifiedProfile, ProfileError> {
    let SignedFile { profile, approvals, from, jws } = parse_strict_json(text)?;
    let signature = DetachedSignature::parse(JWS_TYPE, &jws, keys)
        .map_err(|error| ProfileError::Signature(DOCUMENT_NAME, error))?;
    let sha256 = profile.sha256();
    if !signature.verifies(&payload(&sha256, &approvals, &from)) {
        return Err(ProfileError::SignatureMismatch(DOCUMENT_NAME, signature.key_id));
    }

    check::check(&profile)?;
    Ok(VerifiedProfile { profile, sha256, approvals, ancestors: from })
}

/// Rejects profiles that list an always-denied syscall, which would misleadingly appear allowed.
fn check_no_denied_syscalls(profile: &Profile) -> Result<(), ProfileError> {
    let names = profile.seccomp.syscalls.iter().flat_map(|rule| &rule.names);
    let remedy = "remove it; an app that needs it cannot run here";
    let diagnose = |name| InvalidFieldError::new("seccomp.syscalls.names", format!("{name} is always denied"), remedy);
    let diagnostics: Vec<_> = names.filter(|name| tables::is_always_denied(name)).map(diagnose).collect();
    if diagnostics.is_empty() { Ok(()) } else { Err(ProfileError::Diagnostics(diagnostics)) }
}

fn check_successor(profile: &Profile, live: Option<&VerifiedProfile>) -> Result<(), ProfileError> {
    let Some(VerifiedProfile { profile: live, .. }) = live else { return Ok(()) };
    if (&live.tenant, &live.workload) != (&profile.tenant, &profile.workload) {
        let message = format!("the live profile is for workload {} of tenant {}", live.workload, live.tenant);
        return Err(ProfileError::Mismatch(format!("{message}: pass the live profile of {}", profile.workload)));
    }

    // Requiring consecutive serials keeps a successor of an old profile below the serial that nodes have seen, so
    // removed permissions cannot return.
    let next = live.serial.saturating_add(1);
    if profile.serial != next {
        let message = format!("serial {} does not follow the live profile's serial {}", profile.serial, live.serial);
        let remedy = format!(
            "use serial {next}, pass the profile that is currently live, or sign without one and with \
             approvals for everything"
        );
        return Err(ProfileError::Mismatch(format!("{message}: {remedy}")));
    }

    Ok(())
}

fn payload(sha256: &str, approvals: &[String], ancestors: &[String]) -> Vec<u8> {
    // Serializing strings cannot fail.
    serde_json::to_vec(&SignedPayload { profile: sha256, approvals, from: ancestors }).unwrap_or_default()
}
