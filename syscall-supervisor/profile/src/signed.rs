//! The file that nodes take: a profile, who approved it, and the release key's signature over both.

use std::collections::BTreeSet;

use nova_bundle::detached::DetachedSignature;
use nova_bundle::{SigningKey, VerifyKeys, detached};
use nova_daemon::report::InvalidFieldError;
use serde::{Deserialize, Serialize};

use super::approval::{Approval, Approver};
use super::change::{self, Role};
use super::error::ProfileError;
use super::{Profile, check, parse_strict_json, tables};

/// Set apart from every other thing that such a key may sign.
const JWS_TYPE: &str = "nova-profile+jws";
/// What to call it in messages.
const DOCUMENT_NAME: &str = "signature";

/// A profile whose signature was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedProfile {
    /// The profile.
    pub profile: Profile,
    /// [`Profile::sha256`]
    pub sha256: String,
    /// Who approved it: `owner:<key id>`, `security:<key id>`.
    pub approvals: Vec<String>,
    /// Hashes of the profiles whose approvals it builds on, the first one first. When one of them is revoked, so is this.
    pub ancestors: Vec<String>,
}

/// Who may approve in which role.
#[derive(Debug, Clone, Copy)]
pub struct ApproverKeys<'a> {
    /// Keys of the apps' owners.
    pub owners: &'a VerifyKeys,
    /// Keys of those who answer for security.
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

/// What is signed; the order of members is part of the format.
#[derive(Serialize)]
struct SignedPayload<'a> {
    profile: &'a str,
    approvals: &'a [String],
    from: &'a [String],
}

/// Makes the file of a profile that replaces `live`. What it allows beyond that one must be approved; a new image that allows nothing
/// new needs nobody.
///
/// # Errors
/// When an approval is missing or does not count, or the profile cannot follow the live one.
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
    let approvals: Vec<String> = given.iter().map(|(role, approver_id)| format!("{}:{approver_id}", role.as_str())).collect();
    let ancestors: Vec<String> =
        live.map(|live| live.ancestors.iter().chain([&live.sha256]).cloned().collect()).unwrap_or_default();
    let jws = detached::sign(JWS_TYPE, &payload(&profile.sha256(), &approvals, &ancestors), key, key_id);
    let jws = jws.map_err(|error| ProfileError::Signature(DOCUMENT_NAME, error))?;
    let file = SignedFile { profile: profile.clone(), approvals, from: ancestors, jws };
    // Plain texts and numbers always have a JSON form.
    Ok(serde_json::to_string_pretty(&file).unwrap_or_default() + "\n")
}

/// Reads the file that [`sign`] makes. Nothing of it may be used before this says that it is good.
///
/// # Errors
/// When it is not a profile that one of `keys` signed.
pub fn verify(text: &[u8], keys: &VerifyKeys) -> Result<VerifiedProfile, ProfileError> {
    let SignedFile { profile, approvals, from, jws } = parse_strict_json(text)?;
    let signature = DetachedSignature::parse(JWS_TYPE, &jws, keys).map_err(|error| ProfileError::Signature(DOCUMENT_NAME, error))?;
    let sha256 = profile.sha256();
    if !signature.verifies(&payload(&sha256, &approvals, &from)) {
        return Err(ProfileError::SignatureMismatch(DOCUMENT_NAME, signature.key_id));
    }
    check::check(&profile)?;
    Ok(VerifiedProfile { profile, sha256, approvals, ancestors: from })
}

/// What is refused anyway must not stand in a profile as if it were allowed.
fn check_no_denied_syscalls(profile: &Profile) -> Result<(), ProfileError> {
    let names = profile.seccomp.syscalls.iter().flat_map(|rule| &rule.names).filter(|name| tables::is_always_denied(name));
    let diagnostics: Vec<InvalidFieldError> = names
        .map(|name| {
            let message = format!("{name} is refused whatever a profile says");
            InvalidFieldError::new("seccomp.syscalls.names", message, "remove it; an app that needs it cannot run here")
        })
        .collect();
    if diagnostics.is_empty() { Ok(()) } else { Err(ProfileError::Diagnostics(diagnostics)) }
}

fn check_successor(profile: &Profile, live: Option<&VerifiedProfile>) -> Result<(), ProfileError> {
    let Some(VerifiedProfile { profile: live, .. }) = live else { return Ok(()) };
    if (&live.tenant, &live.workload) != (&profile.tenant, &profile.workload) {
        let message = format!("the live profile is of workload {} of tenant {}", live.workload, live.tenant);
        return Err(ProfileError::Mismatch(format!("{message}: name the file of {}", profile.workload)));
    }
    // Nodes have seen a higher serial than that of an old profile's successor: what was taken away since does not come back.
    let next = live.serial.saturating_add(1);
    if profile.serial != next {
        let message = format!("serial {} does not follow {}, that of the live profile", profile.serial, live.serial);
        let remedy = format!(
            "write {next}, name the profile that is live now, or sign without one and with approvals for everything"
        );
        return Err(ProfileError::Mismatch(format!("{message}: {remedy}")));
    }
    Ok(())
}

fn payload(sha256: &str, approvals: &[String], ancestors: &[String]) -> Vec<u8> {
    // Plain texts always have a JSON form.
    serde_json::to_vec(&SignedPayload { profile: sha256, approvals, from: ancestors }).unwrap_or_default()
}
