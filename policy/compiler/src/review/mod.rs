//! The change gate: decides which proposed objects take effect, and holds risky changes for approval.
//!
//! ```text
//!   Proposal, workload table --+                       +--> the rules in force --> compile
//!                              +--> Gate::review ------+
//!   approvals -----------------+    (approved state)   +--> Held --> Held::approve --> Approval
//! ```
//! The unit of review is an object: a rule, a credential declaration, an external CA, the set of revoked profiles, a
//! tenant's settings, a site module, or the mode and protocol of a port. A held or invalid object keeps its last
//! approved form, and all others take effect. Rules are compared with rules, so neither placement nor the existence of
//! a workload affects the result.
//!
//! The gate does no I/O and reads no clock. The caller persists it.

mod budget;
mod definitions;
mod delta;
mod downgrades;
mod grant;
mod held;
mod limits;
mod pinning;
mod plaintext;
mod ports;
mod revocation;
mod risk;
mod scope;
mod site;
mod tenants;
mod transition;
mod widening;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use nova_engine::data::SiteSources;
use nova_model::{Table, TenantSettings, Workload};
use nova_proto::ids::PortName;
use serde::{Deserialize, Serialize};

pub(crate) use self::delta::{GateDelta, GateSnapshot};
pub use self::downgrades::plaintext_warnings;
use self::grant::{Grant, rules_of};
use self::held::Accepted;
pub use self::held::{Approval, ApprovalError, Approvals, BundleSigner, Held};
pub use self::limits::{IneffectiveLimit, ineffective_limits};
pub(crate) use self::ports::SettledPorts;
pub use self::risk::{Risk, RiskKind};
use crate::rules::{self, Approved, Declaration, ObjectId, Proposal, Rule, RuleSet};

/// Maximum number of steps towards a proposal. Every step is safe by itself, and three normally reach a fixed point.
const MAX_STEPS: usize = 16;

/// The approved state. Objects are stored in the syntax of rules files, so that later releases can read them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gate {
    id: String,
    /// The rules in force, in file order.
    #[serde(with = "grant::as_declarations")]
    rules: Vec<Arc<Grant>>,
    /// Recently removed or narrowed rules. Without them, removing a rule and adding a wider one would look like a new
    /// pair.
    #[serde(with = "grant::as_declarations")]
    retired: Vec<Arc<Grant>>,
    /// The last approved forms of the rules that add TLS, and are out of force while a rule for their pairs is still
    /// written: it has lost its credential or CA, or is held.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "grant::as_declarations")]
    revoked: Vec<Arc<Grant>>,
    /// The credentials and CAs in force.
    definitions: BTreeMap<ObjectId, Declaration>,
    revoked_profiles: BTreeSet<String>,
    ports: ports::ApprovedPorts,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    tenants: tenants::Tenants,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    site_modules: SiteSources,
    /// The value of `counter` when each held object was first held.
    pending: BTreeMap<String, u64>,
    counter: u64,
}

/// The result of a review.
#[derive(Debug, Clone)]
#[must_use]
pub struct Review {
    /// The objects in force, ready to compile.
    pub rules: RuleSet,
    /// The tenant settings in force. Compile with these instead of the table's own.
    pub tenants: BTreeMap<String, TenantSettings>,
    /// The changes that are not in force, sorted by object.
    pub held: Vec<Held>,
    /// The objects whose approval this review used, each with the ID of the approver's key.
    pub approved: Vec<(String, String)>,
    /// Whether the gate changed. If so, persist it before publishing `rules` or `held`.
    pub changed: bool,
}

/// The parts of a workload table that a review depends on.
#[derive(Clone, Copy)]
pub(crate) struct ReviewedTable<'a> {
    /// Each distinct form of a workload's replicas, at least once.
    pub(crate) workloads: &'a [&'a Workload],
    pub(crate) tenants: &'a BTreeMap<String, TenantSettings>,
}

impl Review {
    /// Removes the rules that are approved, but must grant nothing at present.
    pub fn withhold(&mut self, is_unused: impl Fn(&Rule) -> bool) {
        let withheld = self.rules.rules.extract_if(.., |rule| is_unused(rule));
        self.rules.inactive.extend(withheld.filter(|rule| rule.adds_tls()));
    }
}

impl Gate {
    /// Creates a gate with nothing in force. Approvals are bound to `id`, so it must never be reused.
    pub fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            rules: Vec::new(),
            retired: Vec::new(),
            revoked: Vec::new(),
            definitions: BTreeMap::new(),
            revoked_profiles: BTreeSet::new(),
            ports: BTreeMap::new(),
            tenants: BTreeMap::new(),
            site_modules: SiteSources::new(),
            pending: BTreeMap::new(),
            counter: 0,
        }
    }

    /// Returns the form in force of each rule, credential and CA.
    pub fn approved(&self) -> Approved<'_> {
        self.forms().collect()
    }

    /// Returns the site modules in force.
    pub fn site_modules(&self) -> &SiteSources {
        &self.site_modules
    }

    /// Returns the entries of [`Self::approved`], unsorted.
    pub(crate) fn forms(&self) -> impl Iterator<Item = (&ObjectId, &Declaration)> {
        self.rules.iter().map(|grant| (&grant.id, &grant.declaration)).chain(&self.definitions)
    }

    /// Puts the credentials and external CAs of `proposal` in force without approval. For drivers that take them only
    /// from the administrators who also choose the approvers.
    pub fn accept_definitions(&mut self, proposal: &Proposal) {
        let definitions = proposal.objects.iter().filter(|(id, _)| !matches!(id, ObjectId::Rule { .. }));
        self.definitions.extend(definitions.map(|(id, declaration)| (id.clone(), declaration.clone())));
    }

    /// Gives the rules of `proposal` the `port_numbers` that their port names have in `table`, so that another number
    /// needs approval. For drivers whose table is not trusted.
    ///
    /// A rule is unchanged if it has `port_numbers`, if its port belongs to another tenant, or if `has_fixed_number`
    /// returns `true` for its port.
    pub fn pin_port_numbers(&self, proposal: &mut Proposal, table: &Table, has_fixed_number: fn(&PortName) -> bool) {
        pinning::pin(proposal, &self.rules, table, has_fixed_number);
    }

    /// Puts the removals and narrowings of `proposal` in force even where they are part of a held rule. For drivers
    /// that resolve destinations from untrusted objects, or derive IDs from positions.
    ///
    /// Call it before [`Self::review`], whose `changed` does not include its changes.
    pub fn apply_revocations(&mut self, proposal: &Proposal) {
        let proposed = self.proposed_grants(proposal);
        for _ in 0..MAX_STEPS {
            let mut trial = self.clone();
            let (_, held) = trial.settle(proposal, &proposed, &Accepted::NONE);
            if held.is_empty() {
                *self = trial;
                return;
            }

            let before = self.rules.clone();
            let replaced = revocation::replace_held(&before, &proposed, &trial.rules);
            self.settle(proposal, &replaced, &Accepted::NONE);
            if self.rules == before {
                return;
            }
        }
    }

    /// Puts the harmless and the approved changes of `proposal` in force. Repeating a review changes nothing.
    pub fn review(&mut self, proposal: &Proposal, table: &Table, approvals: Approvals<'_>) -> Review {
        self.review_with_site(proposal, table, &SiteSources::new(), approvals)
    }

    /// Reviews like [`Self::review`], for a driver that also takes site modules. Those in `site` must be valid.
    pub fn review_with_site(
        &mut self,
        proposal: &Proposal,
        table: &Table,
        site: &SiteSources,
        approvals: Approvals<'_>,
    ) -> Review {
        let initial = self.clone();
        let workloads: Vec<_> = table.endpoints.iter().map(|row| &row.endpoint.workload).collect();
        let table = ReviewedTable { workloads: &workloads, tenants: &table.tenants };

        let review = self.advance(proposal, table, site, approvals, &mut SettledPorts::default());
        Review { changed: *self != initial, ..review }
    }

    /// Reviews like [`Self::review`], but always sets `changed`. Reset `settled` whenever `table` changes.
    pub(crate) fn advance(
        &mut self,
        proposal: &Proposal,
        table: ReviewedTable<'_>,
        site: &SiteSources,
        approvals: Approvals<'_>,
        settled: &mut SettledPorts,
    ) -> Review {
        let proposed = self.proposed_grants(proposal);
        let mut accepted = if matches!(approvals, Approvals::NotRequired) { Accepted::All } else { Accepted::NONE };
        let mut approved = Vec::new();

        // Approvals apply only at a fixed point, because that is where their changes were described.
        loop {
            let (mut rules, mut held) = self.settle(proposal, &proposed, &accepted);
            rules.rules = rules_of(&self.rules).cloned().collect();
            held.extend(definitions::step_revoked(&mut self.revoked_profiles, proposal, &accepted));
            rules.revoked_profiles.clone_from(&self.revoked_profiles);
            held.extend(ports::step(
                &mut self.ports,
                &self.rules,
                &mut rules.rules,
                table.workloads,
                &accepted,
                settled,
            ));
            held.extend(tenants::step(&mut self.tenants, table.tenants, &accepted));
            held.extend(site::step(&mut self.site_modules, site, &accepted));

            held.sort_by(|left, right| left.object.cmp(&right.object));
            self.assign_nonces(&mut held);

            let valid = valid_approvals(&mut held, approvals);
            if valid.is_empty() {
                let tenants = tenants::in_force(&self.tenants, table.tenants);
                return Review { rules, tenants, held, approved, changed: true };
            }

            // Forgetting the nonce spends the approval.
            self.pending.retain(|object, _| !valid.contains_key(object));
            accepted = Accepted::Only(valid.keys().cloned().collect());
            approved.extend(valid);
        }
    }

    fn proposed_grants(&self, proposal: &Proposal) -> Vec<Arc<Grant>> {
        let proposed = &proposal.rules.rules;
        let matches = rules::match_rules(rules_of(&self.rules), proposed);

        let mut grants = Vec::with_capacity(proposed.len());
        for (rule, previous) in proposed.iter().zip(matches) {
            if let Some(grant) = previous.map(|index| &self.rules[index])
                && Arc::ptr_eq(&grant.rule, rule)
            {
                grants.push(Arc::clone(grant));
            } else if let Some(declaration) = proposal.objects.get(&rule.object_id()) {
                grants.push(Grant::new(Arc::clone(rule), declaration.clone()));
            }
        }

        grants
    }

    /// Steps towards the proposal until nothing changes. Returns the definitions in force with the inactive rules, and
    /// the held changes.
    fn settle(&mut self, proposal: &Proposal, proposed: &[Arc<Grant>], accepted: &Accepted) -> (RuleSet, Vec<Held>) {
        let mut result = Default::default();
        let mut accepted = accepted;
        let none = Accepted::NONE;
        for _ in 0..MAX_STEPS {
            let previous = self.definitions.clone();
            let mut held = definitions::step(&mut self.definitions, &self.rules, proposal, accepted);
            let definitions = rules::restore(self.definitions.values()).rules;

            let outcome = transition::step(&transition::Inputs {
                in_force: &self.rules,
                retired: &self.retired,
                revoked: &self.revoked,
                proposed,
                proposal,
                previous_definitions: &previous,
                definitions: &definitions,
                accepted,
            });
            let is_settled = (outcome.is_complete && held.is_empty()) || outcome.in_force == self.rules;
            self.rules = outcome.in_force;
            self.retired = outcome.retired;
            self.revoked = outcome.revoked;
            held.extend(outcome.held);
            result = (RuleSet { inactive: outcome.inactive, ..definitions }, held);

            if is_settled {
                break;
            }

            // An approval covers the risks at the start of the first step only.
            accepted = if matches!(accepted, Accepted::All) { accepted } else { &none };
        }

        result
    }

    fn assign_nonces(&mut self, held: &mut [Held]) {
        let previous = std::mem::take(&mut self.pending);
        self.counter += u64::from(held.iter().any(|held| !previous.contains_key(&held.object)));
        for held in held {
            let count = previous.get(&held.object).copied().unwrap_or(self.counter);
            held.nonce = format!("{}/{count}", self.id);
            self.pending.insert(held.object.clone(), count);
        }
    }
}

/// Returns the approver of each held change that has a valid approval and waits for no other object.
fn valid_approvals(held: &mut [Held], approvals: Approvals<'_>) -> BTreeMap<String, String> {
    let Approvals::Signed { approvals, approvers, signer } = approvals else { return BTreeMap::new() };
    let mut by_object: HashMap<&str, Vec<&Approval>> = HashMap::new();
    for approval in approvals {
        by_object.entry(&approval.object).or_default().push(approval);
    }

    let valid = held.iter_mut().filter_map(|held| {
        let approver = held.find_approver(by_object.get(held.object.as_str())?, approvers, signer)?;
        held.waits_for.is_none().then(|| (held.object.clone(), approver))
    });
    valid.collect()
}

#[cfg(test)]
mod tests;
