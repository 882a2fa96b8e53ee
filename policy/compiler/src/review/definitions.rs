//! Reviews the objects other than rules: credential declarations, external CAs and the set of revoked profiles.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_engine::credential_names::{fold, is_header, is_parameter};
use nova_engine::data::{CredentialEntry, TokenEndpoint, TokenSource};

use super::grant::Grant;
use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind, join, sha256};
use crate::rules::{self, CaKeys, Declaration, ExternalCa, MAX_REVOKED_PROFILES, ObjectId, Proposal, RuleSet};

/// The object name of the set of revoked profiles.
const REVOKED_PROFILES: &str = "revoked_profiles";
/// The object name of the revocations that do not fit into that set.
const EXCESS_REVOCATIONS: &str = "revoked_profiles/excess";

/// Updates the credentials and CAs in `approved`, and returns the held changes.
pub(super) fn step(
    approved: &mut BTreeMap<ObjectId, Declaration>,
    in_force: &[Arc<Grant>],
    proposal: &Proposal,
    accepted: &Accepted,
) -> Vec<Held> {
    approved.retain(|id, last| match proposal.objects.get(id) {
        Some(next) => next.file == last.file || !changes_tenant(last, proposal),
        None => proposal.is_unknown(id, last),
    });

    let previous = approved.clone();
    let used = LazyCell::new(|| BTreeSet::from_iter(in_force.iter().flat_map(|grant| grant.rule.credentials())));

    let mut held = Vec::new();
    let mut review = |id: ObjectId, find_risk: &dyn Fn(RuleSet) -> Option<Risk>| {
        let Some(after) = proposal.objects.get(&id) else { return };
        let before = approved.get(&id);
        let is_exempt = before.is_some_and(|before| before.source == after.source) || accepted.contains(&id);
        if !is_exempt && let Some(risk) = find_risk(rules::restore(before).rules) {
            held.push(Held::new(&id, before.map(|old| old.source.clone()), after.source.clone(), [risk]));
        } else {
            approved.insert(id, after.clone());
        }
    };

    for (name, after) in &proposal.rules.credentials {
        // An unused definition grants nothing, and the approval of the first rule that uses it covers it.
        let find_risk =
            |old: RuleSet| if used.contains(name) { credential_risk(old.credentials.get(name)?, after) } else { None };
        review(ObjectId::Credential(name.clone()), &find_risk);
    }

    for after in &proposal.rules.external_cas {
        review(ObjectId::ExternalCa(after.name.clone()), &|old| ca_risk(old.external_cas.first(), after));
    }

    held.extend(revert_shared_cas(approved, &previous));
    for change in &mut held {
        if let Some(ca) = missing_token_ca(change, approved, proposal) {
            change.waits_for = Some(ca.to_string());
        }
    }

    held
}

/// Returns the CA that the token endpoint of a held credential needs, unless it is in force. Approving the credential
/// first would revoke its rules.
fn missing_token_ca(held: &Held, approved: &BTreeMap<ObjectId, Declaration>, proposal: &Proposal) -> Option<ObjectId> {
    let Ok(ObjectId::Credential(name)) = held.object.parse() else { return None };
    let ca = proposal.rules.credentials.get(&name)?.token_ca()?;

    let id = ObjectId::ExternalCa(ca.clone());
    (!approved.contains_key(&id)).then_some(id)
}

/// Returns the risk if the `app_credentials` of `other` recognizes a header or parameter, and that of `grant` does not
/// because it lacks the credential which declares it in `definitions`.
pub(super) fn lost_filter_name(
    grant: &Grant,
    other: &Grant,
    definitions: &BTreeMap<ObjectId, Declaration>,
) -> Option<Risk> {
    if other.rule.app_credentials.is_allow() {
        return None;
    }

    let mut dropped = other.rule.credentials().filter(|name| grant.rule.credentials().all(|own| own != *name));
    let name = dropped.find(|name| {
        let declared = rules::restore(definitions.get(&ObjectId::Credential((*name).clone())));
        declared.rules.credentials.values().any(has_unusual_name)
    })?;
    Some(Risk::new(RiskKind::FilterRelaxed, format!("no longer filters the header or parameter of credential {name}")))
}

fn has_unusual_name(credential: &CredentialEntry) -> bool {
    credential.form.headers().any(|name| !is_header(&fold(name.bytes())))
        || credential.form.parameters().any(|name| !is_parameter(&fold(name.bytes())))
}

/// Returns whether another tenant declares the credential `last` now. In another file, that is a new object that must
/// not delay the removal of the old one.
fn changes_tenant(last: &Declaration, proposal: &Proposal) -> bool {
    let mut old = rules::restore([last]).rules.credentials.into_iter();
    old.any(|(name, old)| proposal.rules.credentials.get(&name).is_some_and(|new| new.tenant != old.tenant))
}

/// Reverts each change that gives a CA a certificate of another, since nodes reject such a set. The parser cannot rule
/// this out, because a held CA keeps certificates that it no longer declares.
fn revert_shared_cas(
    approved: &mut BTreeMap<ObjectId, Declaration>,
    previous: &BTreeMap<ObjectId, Declaration>,
) -> Vec<Held> {
    let source = |declaration: &Declaration| declaration.source.clone();
    let mut held = Vec::new();
    loop {
        let mut cas: Vec<_> = approved.iter().filter(|(id, _)| matches!(id, ObjectId::ExternalCa(_))).collect();
        cas.sort_by_key(|(id, form)| previous.get(*id).is_none_or(|old| old.source != form.source));
        let mut keys = CaKeys::default();
        let count = held.len();

        for ca in rules::restore(cas.into_iter().map(|(_, form)| form)).rules.external_cas {
            let Some(owner) = keys.insert(&ca) else { continue };
            let id = ObjectId::ExternalCa(ca.name);
            let Some(after) = approved.remove(&id) else { continue };
            let before = previous.get(&id).filter(|old| old.source != after.source);
            let waits_for = Some(ObjectId::ExternalCa(owner).to_string());
            held.push(Held { waits_for, ..Held::new(&id, before.map(source), after.source, []) });
            approved.extend(before.map(|old| (id, old.clone())));
        }

        if held.len() == count {
            return held;
        }
    }
}

fn credential_risk(before: &CredentialEntry, after: &CredentialEntry) -> Option<Risk> {
    let CredentialEntry { form, hosts, owner, tenant, token } = after;
    let mut changes = changed_keys([
        ("form", *form != before.form),
        ("hosts", hosts.iter().any(|host| !before.hosts.contains(host))),
        ("owner", *owner != before.owner),
        ("tenant", *tenant != before.tenant),
        ("token", token.is_some() != before.token.is_some()),
    ]);
    if let (Some(before), Some(after)) = (&before.token, token) {
        changes.extend(token_changes(before, after));
    }

    let changes = join(changes);
    (!changes.is_empty()).then(|| Risk::new(RiskKind::CredentialDefinition, format!("changes {changes}")))
}

fn token_changes(before: &TokenSource, after: &TokenSource) -> Vec<&'static str> {
    let TokenSource { audience, endpoint } = after;
    let mut changes = changed_keys([
        ("token.audience", *audience != before.audience),
        ("token.endpoint", endpoint.is_some() != before.endpoint.is_some()),
    ]);
    if let (Some(before), Some(after)) = (&before.endpoint, endpoint) {
        changes.extend(endpoint_changes(before, after));
    }

    changes
}

/// Only the server knows what a parameter means, so even a shorter or absent `scope` may grant more.
fn endpoint_changes(before: &TokenEndpoint, after: &TokenEndpoint) -> Vec<&'static str> {
    let TokenEndpoint { host, port, path, grant, client_id, scope, audience, resource, role_arn, ca, via, addresses } =
        after;
    changed_keys([
        ("token.endpoint.url", *host != before.host || *port != before.port || *path != before.path),
        ("token.endpoint.grant", *grant != before.grant),
        ("token.endpoint.client_id", *client_id != before.client_id),
        ("token.endpoint.scope", *scope != before.scope),
        ("token.endpoint.audience", *audience != before.audience),
        ("token.endpoint.resource", *resource != before.resource),
        ("token.endpoint.role_arn", *role_arn != before.role_arn),
        ("token.endpoint.ca", *ca != before.ca),
        ("token.endpoint.addresses", *addresses != before.addresses),
        ("token.endpoint.via", *via != before.via),
    ])
}

fn changed_keys<const N: usize>(keys: [(&'static str, bool); N]) -> Vec<&'static str> {
    keys.into_iter().filter_map(|(key, is_changed)| is_changed.then_some(key)).collect()
}

fn ca_risk(before: Option<&ExternalCa>, after: &ExternalCa) -> Option<Risk> {
    let known = before.map(|ca| ca.certificates.as_slice());
    let added = after.certificates.iter().filter(|der| known.is_none_or(|known| !known.contains(der)));
    let added = join(added.map(|der| format!("sha256:{}", sha256(der))));

    // A CA without certificates stands for those of a federated trust domain.
    if after.certificates.is_empty() && known.is_none_or(|known| !known.is_empty()) {
        return Some(Risk::new(RiskKind::CaChanged, "trusts a federated trust domain"));
    }

    (!added.is_empty()).then(|| Risk::new(RiskKind::CaChanged, format!("trusts {added}")))
}

/// Adds new revocations to `revoked` even if the same change lifts others, which is held. Revocations beyond
/// [`MAX_REVOKED_PROFILES`] are reported as waiting.
pub(super) fn step_revoked(revoked: &mut BTreeSet<String>, proposal: &Proposal, accepted: &Accepted) -> Vec<Held> {
    let proposed = &proposal.rules.revoked_profiles;
    let lifted = lift_revoked(revoked, proposal, accepted);
    let mut added: Vec<_> = proposed.difference(revoked).cloned().collect();
    let excess = added.split_off(added.len().min(MAX_REVOKED_PROFILES.saturating_sub(revoked.len())));
    revoked.extend(added);

    let excess = excess.first().map(|first| {
        let after = format!("{} profiles from {first} exceed the limit of {MAX_REVOKED_PROFILES}", excess.len());
        Held { waits_for: Some(REVOKED_PROFILES.to_owned()), ..Held::new(&EXCESS_REVOCATIONS, None, after, []) }
    });
    lifted.into_iter().chain(excess).collect()
}

fn lift_revoked(revoked: &mut BTreeSet<String>, proposal: &Proposal, accepted: &Accepted) -> Option<Held> {
    let proposed = &proposal.rules.revoked_profiles;
    // A missing entry may be in a file that cannot be parsed.
    if revoked.is_subset(proposed) || !proposal.unparsable.is_empty() {
        return None;
    }

    if accepted.contains(&REVOKED_PROFILES) {
        revoked.retain(|profile| proposed.contains(profile));
        return None;
    }

    // Only the lifted entries are described, so that a further revocation leaves an approval valid.
    let lifted = join(revoked.difference(proposed));
    let risk = Risk::new(RiskKind::ProfileUnrevoked, "nodes accept these profiles again");
    Some(Held::new(&REVOKED_PROFILES, Some(format!("revoked: {lifted}")), "not revoked".to_owned(), [risk]))
}
