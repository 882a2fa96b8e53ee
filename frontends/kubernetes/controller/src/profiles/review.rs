//! Validates a SyscallProfile, holds it if it needs approval, and signs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kube::ResourceExt;
use nova_bundle::VerifyKeys;
use nova_kube_api::approval::{Approval, SignedChange};
use nova_kube_api::names::workload_id;
use nova_kube_api::syscall_profile::{SyscallProfile, SyscallProfileStatus};
use nova_policy::renewal::next_serial;
use nova_policy::review::{self, ApprovalError, BundleSigner, Held, Risk, RiskKind};
use nova_profile::{Change, Profile, Role};
use serde_json::{Value, json};

use crate::keys::Keys;

/// Maximum size of a profile as JSON, enough for about 500 programs. A NodeConfig has 1 MiB for all namespaces.
const MAX_PROFILE_BYTES: usize = 64 << 10;
/// Maximum number of signatures that one review verifies.
const MAX_SIGNATURES: usize = 32;

/// The approver's key ID or the reason for the refusal, by UID of each Approval that names a held profile.
pub(crate) type Verdicts = BTreeMap<String, Result<String, String>>;

/// The inputs that the reviews in one namespace share.
pub(crate) struct Reviewer<'a> {
    pub(crate) keys: &'a Keys,
    /// `None` turns approvals off.
    pub(crate) approvers: Option<&'a VerifyKeys>,
    /// The keys that approve risks. Those of `approvers` approve all other additions.
    pub(crate) security_approvers: &'a VerifyKeys,
    pub(crate) approvals: &'a [&'a Arc<Approval>],
    pub(crate) now_ms: u64,
}

/// The result of a review.
#[derive(Default)]
pub(super) struct Review {
    /// The status, without conditions.
    pub(super) status: SyscallProfileStatus,
    pub(super) verdicts: Verdicts,
}

/// A change that is not in force.
struct HeldChange {
    change: Held,
    /// The roles that have yet to approve it.
    missing: BTreeSet<Role>,
}

impl Reviewer<'_> {
    /// Reviews `object`. `oldest` is the profile that applies to its ServiceAccount and image.
    pub(super) fn review(&self, object: &SyscallProfile, oldest: &SyscallProfile) -> Review {
        let mut review = Review::default();
        let (state, message) = if oldest.name_any() == object.name_any() {
            self.update(object, &mut review).unwrap_or_else(|error| ("Invalid", error.replace('\n', "; ")))
        } else {
            let other = oldest.name_any();
            ("Invalid", format!("SyscallProfile {other} has the same ServiceAccount and image; delete one"))
        };

        review.status.state = state.to_owned();
        review.status.message = message;
        review
    }

    /// Puts the form in force into `review`, even on error, and returns the state and its message.
    fn update(&self, object: &SyscallProfile, review: &mut Review) -> Result<(&'static str, String), String> {
        let stored = object.status.as_ref().and_then(|status| Some((status.signed.as_ref()?, &status.key_id)));
        let verified = stored.and_then(|(text, _)| nova_profile::verify(text.as_bytes(), &self.keys.verify_keys).ok());
        let live = verified.map(|verified| verified.profile);

        // A recreated object has no status, so only the clock keeps its serial above those that nodes have seen.
        let serial = next_serial(live.as_ref().map_or(0, |live| live.serial), self.now_ms);
        let live = live.map(|live| Profile { serial, ..live });

        review.status.key_id.clone_from(&self.keys.key_id);
        review.status.signed = match (&live, stored) {
            (Some(_), Some((text, key_id))) if *key_id == self.keys.key_id => Some(text.clone()),
            (Some(live), _) => Some(self.sign(live)?),
            (None, _) => None,
        };

        let next = parse(object, serial)?;
        if live.as_ref() != Some(&next) {
            let signed = self.sign(&next)?;
            if let Some(held) = self.hold(object, live.as_ref(), &next, &mut review.verdicts) {
                review.status.held = vec![json!(held.change)];
                return Ok(("Held", held.describe()));
            }

            review.status.signed = Some(signed);
        }

        Ok(("Active", "the profile is in force".to_owned()))
    }

    /// Returns the held change if `next` allows more than `live` and lacks an approval.
    fn hold(
        &self,
        object: &SyscallProfile,
        live: Option<&Profile>,
        next: &Profile,
        verdicts: &mut Verdicts,
    ) -> Option<HeldChange> {
        let approvers = self.approvers?;
        let held = describe_change(object, live, next)?;
        let needed: BTreeSet<_> = nova_profile::compare(live, next).iter().filter_map(Change::role).collect();
        let mut missing = needed.clone();

        let mut approvals = self.approvals.to_vec();
        approvals.sort_by_key(|approval| std::cmp::Reverse(approval.creation_timestamp()));

        let changes = approvals.iter().filter_map(|approval| {
            let uid = approval.uid()?;
            let change = approval.spec.approvals.iter().find(|change| change.object == held.object)?;
            Some((uid, change))
        });
        for (uid, change) in changes.take(MAX_SIGNATURES) {
            let SignedChange { object, sha256, jws } = change.clone();
            let approval = review::Approval { object, sha256, jws };
            let verdict = match self.find_approver(&held, &approval, approvers) {
                Ok((role, key_id)) if needed.contains(&role) => {
                    missing.remove(&role);
                    Ok(key_id)
                }
                Ok((_, key_id)) => Err(format!("key {key_id} cannot approve this change: {}", needed_keys(&needed))),
                Err(error) => Err(error.to_string()),
            };
            verdicts.insert(uid, verdict);
        }

        (!missing.is_empty()).then_some(HeldChange { change: held, missing })
    }

    /// Returns the role and the key ID of the approver who has signed `held`.
    fn find_approver(
        &self,
        held: &Held,
        approval: &review::Approval,
        owners: &VerifyKeys,
    ) -> Result<(Role, String), ApprovalError> {
        let signer = BundleSigner::Keys(&self.keys.verify_keys);
        match held.check(approval, self.security_approvers, signer) {
            Err(ApprovalError::Key(_)) => Ok((Role::Owner, held.check(approval, owners, signer)?)),
            checked => Ok((Role::Security, checked?)),
        }
    }

    /// Returns the signed file without its indentation, which would triple its size.
    fn sign(&self, profile: &Profile) -> Result<String, String> {
        let signed = nova_profile::sign_without_approvals(profile, &self.keys.signing, &self.keys.key_id)
            .map_err(|error| error.to_string())?;
        Ok(signed.lines().map(str::trim_start).collect())
    }
}

impl HeldChange {
    fn describe(&self) -> String {
        format!("{}; pass this status to `nova-policy approve --kubernetes`", needed_keys(&self.missing))
    }
}

/// Names the chart values that list the keys of `roles`.
fn needed_keys(roles: &BTreeSet<Role>) -> &'static str {
    match (roles.contains(&Role::Owner), roles.contains(&Role::Security)) {
        (true, true) => "it needs a key from approvers and one from securityApprovers",
        (false, true) => "it needs a key from securityApprovers",
        (_, false) => "it needs a key from approvers",
    }
}

/// Returns the profile that `object` describes, or the reason why it is invalid.
pub(crate) fn parse(object: &SyscallProfile, serial: u64) -> Result<Profile, String> {
    let spec = &object.spec;
    let profile: Value = json!({
        "version": nova_profile::VERSION, "tenant": object.namespace(), "workload": workload_id(&spec.service_account),
        "image": spec.image, "serial": serial, "seccomp": spec.seccomp, "nova": spec.nova,
    });

    let text = profile.to_string();
    if text.len() > MAX_PROFILE_BYTES {
        return Err(format!("the profile is larger than {} KiB; list fewer programs", MAX_PROFILE_BYTES >> 10));
    }

    Profile::parse(text.as_bytes()).map_err(|error| error.to_string())
}

/// Describes what `next` allows beyond `live`, or returns `None` if that is nothing.
fn describe_change(object: &SyscallProfile, live: Option<&Profile>, next: &Profile) -> Option<Held> {
    let added = nova_profile::compare(live, next).into_iter().filter(|change| change.added);
    let (plain, risky): (Vec<Change>, Vec<Change>) = added.partition(|change| change.risk.is_empty());

    let mut risks = Vec::new();
    for change in risky {
        let detail = format!("{} ({})", change.description, change.risk);
        risks.push(Risk { kind: RiskKind::NewAccess, detail });
    }
    if !plain.is_empty() {
        let descriptions: Vec<_> = plain.into_iter().map(|change| change.description).collect();
        risks.push(Risk { kind: RiskKind::NewAccess, detail: descriptions.join(", ") });
    }
    if risks.is_empty() {
        return None;
    }

    // The serial is left out, because it changes while the profile waits.
    let describe = |profile: &Profile| {
        let sha256 = Profile { serial: 0, ..profile.clone() }.sha256();
        format!("ServiceAccount {}, image {}, profile {sha256}", object.spec.service_account, profile.image)
    };

    Some(Held {
        object: format!("profile/{}/{}", next.tenant, object.name_any()),
        nonce: format!("{}/{}", object.uid().unwrap_or_default(), object.metadata.generation.unwrap_or_default()),
        before: live.map(describe),
        after: describe(next),
        credentials: Default::default(),
        risks,
        waits_for: None,
        refused: None,
    })
}
