//! The file that nodes take: a profile, who approved it, and the release key's signature over both.

use std::collections::BTreeSet;

use nova_bundle::detached::Detached;
use nova_bundle::{SigningKey, VerifyKeys, detached};
use nova_daemon::report::Mistake;
use serde::{Deserialize, Serialize};

use super::approval::{Approval, Approver};
use super::change::{self, Role};
use super::error::ProfileError;
use super::{Profile, check, read, tables};

/// Set apart from every other thing that such a key may sign.
const TYPE: &str = "nova-profile+jws";
/// What to call it in messages.
const WHAT: &str = "signature";

/// A profile whose signature was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    /// The profile.
    pub profile: Profile,
    /// [`Profile::sha256`]
    pub sha256: String,
    /// Who approved it: `owner:<key id>`, `security:<key id>`.
    pub approvals: Vec<String>,
    /// Hashes of the profiles whose approvals it builds on, the first one first. When one of them is revoked, so is this.
    pub from: Vec<String>,
}

/// Who may approve in which role.
#[derive(Debug, Clone, Copy)]
pub struct Approvers<'a> {
    /// Keys of the apps' owners.
    pub owners: &'a VerifyKeys,
    /// Keys of those who answer for security.
    pub security: &'a VerifyKeys,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    profile: Profile,
    approvals: Vec<String>,
    from: Vec<String>,
    jws: String,
}

/// What is signed; the order of members is part of the format.
#[derive(Serialize)]
struct Signed<'a> {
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
    live: Option<&Verified>,
    approvals: &[Approval],
    approvers: Approvers<'_>,
    key: &SigningKey,
    key_id: &str,
) -> Result<String, ProfileError> {
    check::check(profile)?;
    nothing_in_vain(profile)?;
    follows(profile, live)?;
    let mut checked: Vec<Approver<'_>> = Vec::new();
    for approval in approvals {
        let may = if approval.role == Role::Owner { approvers.owners } else { approvers.security };
        let by = approval.check(profile, may)?;
        if checked.iter().any(|other| other.role != by.role && other.is_same(&by)) {
            return Err(ProfileError::SameApprover(by.key_id().to_owned()));
        }
        checked.push(by);
    }
    let given: BTreeSet<_> = checked.iter().map(|by| (by.role, by.key_id())).collect();
    let needed = change::roles(&change::compare(live.map(|live| &live.profile), profile));
    let is_missing = |role: &&Role| !given.iter().any(|(had, _)| had == *role);
    if let Some(role) = needed.iter().find(is_missing) {
        return Err(ProfileError::NotApproved(*role));
    }
    let approvals: Vec<String> = given.iter().map(|(role, by)| format!("{}:{by}", role.as_str())).collect();
    let from: Vec<String> =
        live.map(|live| live.from.iter().chain([&live.sha256]).cloned().collect()).unwrap_or_default();
    let jws = detached::sign(TYPE, &payload(&profile.sha256(), &approvals, &from), key, key_id);
    let jws = jws.map_err(|error| ProfileError::Signature(WHAT, error))?;
    let file = File { profile: profile.clone(), approvals, from, jws };
    // Plain texts and numbers always have a JSON form.
    Ok(serde_json::to_string_pretty(&file).unwrap_or_default() + "\n")
}

/// Reads the file that [`sign`] makes. Nothing of it may be used before this says that it is good.
///
/// # Errors
/// When it is not a profile that one of `keys` signed.
pub fn verify(text: &[u8], keys: &VerifyKeys) -> Result<Verified, ProfileError> {
    let File { profile, approvals, from, jws } = read(text)?;
    let signature = Detached::read(TYPE, &jws, keys).map_err(|error| ProfileError::Signature(WHAT, error))?;
    let sha256 = profile.sha256();
    if !signature.is_over(&payload(&sha256, &approvals, &from)) {
        return Err(ProfileError::OtherProfile(WHAT, signature.key_id));
    }
    check::check(&profile)?;
    Ok(Verified { profile, sha256, approvals, from })
}

/// What is refused anyway must not stand in a profile as if it were allowed.
fn nothing_in_vain(profile: &Profile) -> Result<(), ProfileError> {
    let names = profile.seccomp.syscalls.iter().flat_map(|rule| &rule.names).filter(|name| tables::is_never(name));
    let mistakes: Vec<Mistake> = names
        .map(|name| {
            let problem = format!("{name} is refused whatever a profile says");
            Mistake::new("seccomp.syscalls.names", problem, "remove it; an app that needs it cannot run here")
        })
        .collect();
    if mistakes.is_empty() { Ok(()) } else { Err(ProfileError::Mistakes(mistakes)) }
}

fn follows(profile: &Profile, live: Option<&Verified>) -> Result<(), ProfileError> {
    let Some(Verified { profile: live, .. }) = live else { return Ok(()) };
    if (&live.tenant, &live.workload) != (&profile.tenant, &profile.workload) {
        let whose = format!("the live profile is of workload {} of tenant {}", live.workload, live.tenant);
        return Err(ProfileError::Mismatch(format!("{whose}: name the file of {}", profile.workload)));
    }
    // Nodes have seen a higher serial than that of an old profile's successor: what was taken away since does not come back.
    let next = live.serial.saturating_add(1);
    if profile.serial != next {
        let other = format!("serial {} does not follow {}, that of the live profile", profile.serial, live.serial);
        let remedy = format!(
            "write {next}, name the profile that is live now, or sign without one and with approvals for everything"
        );
        return Err(ProfileError::Mismatch(format!("{other}: {remedy}")));
    }
    Ok(())
}

fn payload(sha256: &str, approvals: &[String], from: &[String]) -> Vec<u8> {
    // Plain texts always have a JSON form.
    serde_json::to_vec(&Signed { profile: sha256, approvals, from }).unwrap_or_default()
}
