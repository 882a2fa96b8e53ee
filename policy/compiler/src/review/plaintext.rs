//! Keeps an unapproved change from forwarding the plaintext to which a rule added TLS.
//!
//! A node does most of that by itself, in [`nova_engine::transport`]. It forwards such plaintext only under `tls: none`,
//! under a more specific rule for port 80, and once no rule adds TLS any more.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use nova_engine::data::Specificity;
use nova_engine::transport::{HTTP_PORT, HTTPS_PORT};
use nova_proto::ids::TenantId;

use super::budget::Budget;
use super::grant::{Grant, Plaintext, rules_of};
use super::held::Accepted;
use super::risk::{Risk, RiskKind};
use super::scope::{self, CallerHash, OverlapIndex, PairKey};
use super::widening;
use crate::rules::{ObjectId, Proposal, Rule};

/// Maximum number of revoked forms of a tenant, beyond one for each of its waiting rules. The oldest count as removed.
const MAX_SPARE_REVOKED: usize = 1_000;

/// The consequences of the rules that add TLS, and are not in force after a step.
pub(super) struct TlsLoss {
    /// See [`RuleSet::inactive`](crate::rules::RuleSet::inactive).
    pub(super) inactive: Vec<Arc<Rule>>,
    /// The last approved forms that a written rule is waiting to replace. Their removal is still to come.
    pub(super) revoked: Vec<Arc<Grant>>,
    /// The named passthrough rules that would forward the plaintext of a removed rule.
    pub(super) exposed: HashSet<ObjectId>,
}

/// Reviews the end of the forms that are `leaving`, or were revoked earlier. `staying` will be in force.
pub(super) fn find_loss<'a>(
    leaving: impl Iterator<Item = &'a Arc<Grant>>,
    staying: &[Arc<Grant>],
    proposal: &Proposal,
    accepted: &Accepted,
) -> TlsLoss {
    let mut leaving: Vec<_> = leaving.filter(|grant| grant.rule.adds_tls()).cloned().collect();
    if !leaving.is_empty() {
        let secure = staying.iter().filter(|grant| grant.rule.adds_tls());
        let replaced: HashSet<_> = secure.map(|grant| PairKey::new(&grant.rule)).collect();
        leaving.retain(|grant| !replaced.contains(&PairKey::new(&grant.rule)));
    }

    let waiting = waiting_rules(staying, proposal);

    // Without approvals nothing is held, so the result does not depend on earlier rules.
    let replacements = if matches!(accepted, Accepted::All) { &[] } else { waiting.as_slice() };
    let waiting_index = OverlapIndex::new(replacements.iter().map(|rule| (&***rule, CallerHash::new(rule))));
    let budget = Budget::new(leaving.iter().map(Arc::as_ref));

    // One waiting rule can overlap any number of forms, which must not pile up in the gate.
    let mut room: HashMap<&TenantId, usize> = HashMap::new();
    for rule in replacements {
        *room.entry(&rule.tenant).or_insert(MAX_SPARE_REVOKED) += 1;
    }

    let mut revoked = Vec::new();
    let mut removed = Vec::new();
    for grant in &leaving {
        let is_awaited = budget.overlapping(&waiting_index, grant, |_| 0).is_none_or(|found| !found.is_empty());

        if proposal.is_unknown(&grant.id, &grant.declaration) {
            revoked.push(Arc::clone(grant));
        } else if is_awaited && let Some(left @ 1..) = room.get_mut(&grant.rule.tenant) {
            *left -= 1;
            revoked.push(Arc::clone(grant));
        } else {
            removed.push(Arc::clone(grant));
        }
    }

    TlsLoss {
        inactive: inactive_rules(&waiting, &revoked, staying),
        exposed: exposed_rules(&removed, staying),
        revoked,
    }
}

/// Returns the risk of a new form with `tls: none` that needs a passthrough rule to cover it. Unlike that rule, it
/// forwards plaintext even while one of the `related` rules adds TLS.
pub(super) fn tls_none_risk(grant: &Grant, covering: &[&Grant], related: &[&Grant]) -> Option<Risk> {
    let has_tls_none = |grant: &Grant| grant.plaintext() == Plaintext::Always;
    let secure = related.iter().find(|other| other.rule.adds_tls()).filter(|_| has_tls_none(grant))?;

    let without_tls: Vec<_> = covering.iter().copied().filter(|other| has_tls_none(other)).collect();
    let is_approved = widening::risks(grant, &without_tls, &[]).is_empty();
    (!is_approved).then(|| downgrade_risk(secure))
}

/// Returns a rule for port 80 as one for port 443, so that it overlaps the rules there.
pub(super) fn on_https_port(grant: &Grant) -> Option<Arc<Grant>> {
    (grant.rule.to.tcp_port() == Some(HTTP_PORT)).then(|| grant.on_port(HTTPS_PORT))
}

/// Returns a risk for each of `secure_rules`, which are for port 443, whose calls the new form `grant` is the first to
/// keep on port 80.
pub(super) fn override_risks<'a>(
    grant: &Grant,
    covering: &[&Grant],
    secure_rules: impl Iterator<Item = &'a Grant>,
) -> Vec<Risk> {
    let mut overridden: Vec<_> = secure_rules.filter(|secure| secure.rule.adds_tls()).collect();
    overridden.retain(|secure| overrides(&grant.rule, &secure.rule));
    overridden.retain(|secure| !covering.iter().any(|other| overrides(&other.rule, &secure.rule)));

    overridden.into_iter().map(downgrade_risk).collect()
}

/// Returns whether `plain`, a rule for port 80, keeps the calls there that `secure` would get on port 443.
pub(super) fn overrides(plain: &Rule, secure: &Rule) -> bool {
    let secure_host = secure.to.specificity();
    secure_host == Specificity::ANY_HOST || plain.to.specificity() > secure_host
}

/// Returns the written rules that add TLS, and are held or refer to a missing credential or CA.
fn waiting_rules<'a>(staying: &[Arc<Grant>], proposal: &'a Proposal) -> Vec<&'a Arc<Rule>> {
    let secure = staying.iter().filter(|grant| grant.rule.adds_tls());
    let in_force: HashSet<_> = secure.map(|grant| Arc::as_ptr(&grant.rule)).collect();

    let written = proposal.rules.rules.iter().chain(&proposal.rules.inactive);
    written.filter(|rule| rule.adds_tls() && !in_force.contains(&Arc::as_ptr(rule))).collect()
}

/// Returns the `revoked` forms, and the `waiting` rules with a credential or CA that have no form in `staying`.
///
/// The latter count even if they were never approved, because their apps were not written to work in plaintext. Any
/// other held rule changes nothing.
fn inactive_rules(waiting: &[&Arc<Rule>], revoked: &[Arc<Grant>], staying: &[Arc<Grant>]) -> Vec<Arc<Rule>> {
    let mut unapproved: Vec<_> = waiting.iter().copied().filter(|rule| rule.has_references()).collect();
    if !unapproved.is_empty() {
        let in_force: HashSet<_> = staying.iter().map(|grant| &grant.id).collect();
        unapproved.retain(|rule| !in_force.contains(&rule.object_id()));
    }

    let mut pairs = HashSet::new();
    rules_of(revoked).chain(unapproved).filter(|rule| pairs.insert(PairKey::new(rule))).cloned().collect()
}

/// Returns the named passthrough rules in `staying` that share a pair with a `removed` rule, and with none that still
/// adds TLS. A rule that its tenant cannot afford to compare counts as exposed.
fn exposed_rules(removed: &[Arc<Grant>], staying: &[Arc<Grant>]) -> HashSet<ObjectId> {
    if removed.is_empty() {
        return HashSet::new();
    }

    let ports: HashSet<_> = removed.iter().map(|grant| (&grant.rule.tenant, grant.rule.to.tcp_port())).collect();
    let mut nearby: Vec<&Grant> = staying.iter().map(Arc::as_ref).collect();
    nearby.retain(|grant| ports.contains(&(&grant.rule.tenant, grant.rule.to.tcp_port())));

    let secure: Vec<_> = nearby.iter().filter(|grant| grant.rule.adds_tls()).collect();
    let removed_index = OverlapIndex::new(removed.iter().map(|grant| grant.index_entry()));
    let budget = Budget::new(nearby.iter().copied());

    let mut exposed = HashSet::new();
    for passthrough in nearby.iter().filter(|grant| grant.is_named_passthrough()) {
        let is_protected = |index: &usize| {
            let lost = &removed[*index].rule;
            budget.spend(passthrough, secure.len())
                && secure.iter().any(|other| scope::covers_shared(&other.rule, lost, &passthrough.rule))
        };

        let lost = budget.overlapping(&removed_index, passthrough, |_| 0);
        if !lost.is_some_and(|lost| lost.iter().all(is_protected)) {
            exposed.insert(passthrough.id.clone());
        }
    }

    exposed
}

pub(super) fn downgrade_risk(secure: &Grant) -> Risk {
    Risk::new(RiskKind::TlsChanged, format!("forwards the plaintext that rule {} adds TLS to", secure.rule.entry.id))
}
