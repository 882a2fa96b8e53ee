//! Reviews the objects other than rules: credential declarations, external CAs and the set of revoked profiles.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_engine::data::CredentialEntry;

use super::grant::Grant;
use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind, join, sha256};
use crate::rules::{self, Declaration, ExternalCa, ObjectId, Proposal, RuleSet};

/// The object name of the set of revoked profiles.
const REVOKED_PROFILES: &str = "revoked_profiles";

/// Updates the credentials and CAs in `approved`, and returns the held changes.
pub(super) fn step(
    approved: &mut BTreeMap<ObjectId, Declaration>,
    in_force: &[Arc<Grant>],
    proposal: &Proposal,
    accepted: &Accepted,
) -> Vec<Held> {
    approved.retain(|id, declaration| proposal.objects.contains_key(id) || proposal.is_unknown(id, declaration));
    let used: BTreeSet<&String> = in_force.iter().map(|grant| &grant.rule.entry.credential).collect();
    let mut held = Vec::new();
    let mut review = |id: ObjectId, find_risk: &dyn Fn(RuleSet) -> Option<Risk>| {
        let Some(after) = proposal.objects.get(&id) else { return };
        let before = approved.get(&id);
        let is_exempt = before.is_some_and(|before| before.source == after.source) || accepted.contains(&id);
        match (!is_exempt).then(|| find_risk(rules::restore(before).rules)).flatten() {
            Some(risk) => held.push(Held::new(&id, before.map(|old| old.source.clone()), after.source.clone(), [risk])),
            None => _ = approved.insert(id, after.clone()),
        }
    };
    for (name, after) in &proposal.rules.credentials {
        // An unused definition grants nothing, and the approval of the first rule that uses it covers it.
        let find_risk =
            |old: RuleSet| credential_risk(old.credentials.get(name)?, after).filter(|_| used.contains(name));
        review(ObjectId::Credential(name.clone()), &find_risk);
    }
    for after in &proposal.rules.external_cas {
        review(ObjectId::ExternalCa(after.name.clone()), &|old| ca_risk(old.external_cas.first(), after));
    }
    held
}

fn credential_risk(before: &CredentialEntry, after: &CredentialEntry) -> Option<Risk> {
    let CredentialEntry { form, hosts, owner, tenant } = after;
    let changes = [
        ("form", *form != before.form),
        ("hosts", hosts.iter().any(|host| !before.hosts.contains(host))),
        ("owner", *owner != before.owner),
        ("tenant", *tenant != before.tenant),
    ];
    let changes = join(changes.into_iter().filter_map(|(key, is_changed)| is_changed.then_some(key)));
    (!changes.is_empty()).then(|| Risk::new(RiskKind::CredentialDefinition, format!("changes {changes}")))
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

/// Adds new revocations to `revoked` even if the same change lifts others, which is held.
pub(super) fn step_revoked(revoked: &mut BTreeSet<String>, proposal: &Proposal, accepted: &Accepted) -> Option<Held> {
    let proposed = &proposal.rules.revoked_profiles;
    revoked.extend(proposed.iter().cloned());
    // A missing entry may be in a file that cannot be parsed.
    if revoked.len() == proposed.len() || !proposal.unparsable.is_empty() {
        return None;
    }
    if accepted.contains(&REVOKED_PROFILES) {
        revoked.clone_from(proposed);
        return None;
    }
    // Only the lifted entries are described, so that a further revocation leaves an approval valid.
    let lifted = join(revoked.difference(proposed));
    let risk = Risk::new(RiskKind::ProfileUnrevoked, "nodes accept these profiles again");
    Some(Held::new(&REVOKED_PROFILES, Some(format!("revoked: {lifted}")), "not revoked".to_owned(), [risk]))
}
