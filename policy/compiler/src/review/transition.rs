//! Moves the list of rules in force one step towards the proposed list.
//!
//! An approved rule may serve any call that it matches, so the order of rules needs no review, and neither does a
//! removal. The step starts from the proposed list, and withdraws two kinds of rule:
//!
//! | Finding | Remedy |
//! |---|---|
//! | A new form allows more than the rules in force | It is held. Its previous form, if any, takes its place |
//! | A named passthrough rule loses the rule that added TLS for it | It is suspended, and the removal publishes |
//!
//! The next step sees a suspended rule as a new one, and holds it. If a tenant exceeds its [`Budget`], all of its new
//! forms are held.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use super::budget::Budget;
use super::grant::{Grant, rules_of};
use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind, Risks, join};
use super::scope::{self, OverlapIndex};
use super::{definitions, plaintext, widening};
use crate::rules::{Declaration, ObjectId, Proposal, Rule, RuleSet, match_rules};

/// Maximum number of retired rules per tenant and in total. The oldest are forgotten first.
pub(super) const MAX_RETIRED_PER_TENANT: usize = 1_000;
const MAX_RETIRED: usize = 20_000;

/// The rules before a step, and the proposed ones.
pub(super) struct Inputs<'a> {
    pub(super) in_force: &'a [Arc<Grant>],
    pub(super) retired: &'a [Arc<Grant>],
    pub(super) revoked: &'a [Arc<Grant>],
    pub(super) proposed: &'a [Arc<Grant>],
    pub(super) proposal: &'a Proposal,
    /// The credentials and CAs in force before the step.
    pub(super) previous_definitions: &'a BTreeMap<ObjectId, Declaration>,
    /// The credentials and CAs in force after the step.
    pub(super) definitions: &'a RuleSet,
    pub(super) accepted: &'a Accepted,
}

/// The rules after a step.
pub(super) struct Outcome {
    pub(super) in_force: Vec<Arc<Grant>>,
    pub(super) retired: Vec<Arc<Grant>>,
    pub(super) revoked: Vec<Arc<Grant>>,
    /// See [`RuleSet::inactive`].
    pub(super) inactive: Vec<Arc<Rule>>,
    pub(super) held: Vec<Held>,
    /// Whether nothing was withdrawn, so that another step would find nothing to do.
    pub(super) is_complete: bool,
}

/// The place of a rule in the list after a step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The position in the proposed list, from 1.
    position: usize,
    /// Orders the rules that stay behind that position because their file cannot be read.
    offset: usize,
}

/// One form of a rule. The entries in force come first, then the retired ones, and then the new forms.
struct Entry<'a> {
    grant: &'a Arc<Grant>,
    /// `None` if this form will not be in force.
    rank: Option<Rank>,
    /// For a new form, the entry of the same rule that is in force.
    previous_form: Option<usize>,
}

struct Transition<'a> {
    inputs: &'a Inputs<'a>,
    entries: Vec<Entry<'a>>,
    /// The number of entries that are in force or retired.
    known: usize,
    known_index: OverlapIndex<'a>,
    full_index: OverlapIndex<'a>,
    budget: Budget<'a>,
    /// The risks of each held entry.
    held: BTreeMap<usize, Risks>,
}

/// Puts every proposed change in force that is harmless or accepted.
pub(super) fn step(inputs: &Inputs<'_>) -> Outcome {
    let mut limited = HashSet::new();
    loop {
        let mut transition = Transition::new(inputs, &limited);
        transition.hold_widenings(&limited);

        // The findings for an exhausted tenant are incomplete, so the step starts again without comparing its rules.
        let exhausted = transition.budget.exhausted();
        if exhausted.is_empty() {
            return transition.finish();
        }

        limited.extend(exhausted);
    }
}

/// Returns every form of every rule, with the rank that it has if nothing is withdrawn.
fn proposed_entries<'a>(inputs: &Inputs<'a>) -> Vec<Entry<'a>> {
    let known = inputs.in_force.iter().chain(inputs.retired);
    let mut entries: Vec<_> = known.map(|grant| Entry { grant, rank: None, previous_form: None }).collect();

    let matches = match_rules(rules_of(inputs.in_force), rules_of(inputs.proposed));
    let mut positions = vec![None; inputs.in_force.len()];
    for ((position, grant), previous_form) in (1..).zip(inputs.proposed).zip(matches) {
        let rank = Some(Rank { position, offset: 0 });
        if let Some(index) = previous_form {
            positions[index] = Some(position);
        }

        match previous_form.filter(|index| entries[*index].grant.has_source_of(grant)) {
            Some(index) => entries[index] = Entry { grant, rank, previous_form: None },
            None => entries.push(Entry { grant, rank, previous_form }),
        }
    }

    let mut last_position = 0;
    for (index, (entry, position)) in entries.iter_mut().zip(positions).enumerate() {
        last_position = position.unwrap_or(last_position);
        if position.is_none() && inputs.proposal.is_unknown(&entry.grant.id, &entry.grant.declaration) {
            entry.rank = Some(Rank { position: last_position, offset: index + 1 });
        }

        // Removing a credential or a CA revokes the rules that use it.
        if entry.rank.is_some() && !entry.grant.is_permitted_by(inputs.definitions) {
            entry.rank = None;
        }
    }

    entries
}

impl<'a> Transition<'a> {
    fn new(inputs: &'a Inputs<'a>, limited: &HashSet<&str>) -> Self {
        let entries = proposed_entries(inputs);
        let known = inputs.in_force.len() + inputs.retired.len();

        let known_index = OverlapIndex::new(entries[..known].iter().map(|entry| entry.grant.index_entry()));
        let full_index = OverlapIndex::new(entries.iter().map(|entry| entry.grant.index_entry()));

        let grants = entries.iter().map(|entry| &**entry.grant);
        let budget = Budget::new(grants.filter(|grant| !limited.contains(grant.rule.tenant.as_str())));
        Self { inputs, entries, known, known_index, full_index, budget, held: BTreeMap::new() }
    }

    fn hold_widenings(&mut self, limited: &HashSet<&str>) {
        for index in self.known..self.entries.len() {
            let grant = self.grant(index);
            let risks = if self.inputs.accepted.contains(&grant.id) {
                Risks::new()
            } else if limited.contains(grant.rule.tenant.as_str()) {
                let detail = "was not compared, because too many overlapping rules changed at once";
                [Risk::new(RiskKind::ReviewLimit, detail)].into()
            } else {
                self.risks(grant)
            };

            if !risks.is_empty() || !grant.is_permitted_by(self.inputs.definitions) {
                self.hold(index, risks);
            }
        }
    }

    /// Returns the ways in which the new form `grant` allows more than the rules in force.
    fn risks(&self, grant: &Grant) -> Risks {
        let overlapping = self.known_overlapping(grant);
        let related: Vec<_> = overlapping.iter().map(|other| self.grant(*other)).collect();

        let in_force = overlapping.iter().filter(|other| **other < self.inputs.in_force.len());
        let mut covering: Vec<_> = in_force.map(|other| self.grant(*other)).collect();
        covering.retain(|other| other.vouches_for(grant));

        // A filter recognizes the names that its own rule's credentials declare, so it may weaken without them.
        let mut lost_names = Risks::new();
        covering.retain(|other| {
            let lost = definitions::lost_filter_name(grant, other, self.inputs.previous_definitions);
            lost_names.extend(lost.clone());
            lost.is_none()
        });

        let mut risks = widening::risks(grant, &covering, &related);
        if !risks.is_empty() {
            risks.extend(lost_names);

            // This tells the approver of a suspended rule which removal caused that.
            let retired = overlapping.iter().filter(|other| **other >= self.inputs.in_force.len());
            let lost = retired.map(|other| self.grant(*other)).find(|other| other.rule.adds_tls());
            risks.extend(lost.filter(|_| grant.is_named_passthrough()).map(plaintext::downgrade_risk));
        }

        risks.extend(plaintext::tls_none_risk(grant, &covering, &related));
        if let Some(secure) = plaintext::on_https_port(grant) {
            let secure_rules = self.known_overlapping(&secure).into_iter().map(|other| self.grant(other));
            risks.extend(plaintext::override_risks(grant, &covering, secure_rules));
        }

        risks
    }

    fn hold(&mut self, index: usize, risks: Risks) {
        let rank = self.entries[index].rank.take();
        self.held.insert(index, risks);

        if let Some(previous) = self.entries[index].previous_form
            && self.grant(previous).is_permitted_by(self.inputs.definitions)
        {
            self.entries[previous].rank = rank;
        }
    }

    fn finish(mut self) -> Outcome {
        let Inputs { in_force, revoked, proposal, accepted, .. } = *self.inputs;
        let leaving = self.entries[..in_force.len()].iter().filter(|entry| entry.rank.is_none());
        let leaving = leaving.map(|entry| entry.grant).chain(revoked);

        let plaintext::TlsLoss { inactive, revoked, mut exposed } =
            plaintext::find_loss(leaving, &self.ranked(), proposal, accepted);
        exposed.retain(|id| !accepted.contains(id));
        if !exposed.is_empty() {
            for entry in self.entries.iter_mut().filter(|entry| exposed.contains(&entry.grant.id)) {
                entry.rank = None;
            }
        }

        Outcome {
            in_force: self.ranked(),
            retired: self.retired(),
            revoked,
            inactive,
            held: self.held.iter().map(|(index, risks)| self.describe(*index, risks.clone())).collect(),
            is_complete: self.held.is_empty() && exposed.is_empty(),
        }
    }

    /// Returns the forms that have a rank, in its order.
    fn ranked(&self) -> Vec<Arc<Grant>> {
        let mut ranked: Vec<_> = self.entries.iter().filter(|entry| entry.rank.is_some()).collect();
        ranked.sort_by_key(|entry| entry.rank);
        ranked.into_iter().map(|entry| Arc::clone(entry.grant)).collect()
    }

    fn describe(&self, index: usize, risks: Risks) -> Held {
        let Entry { grant, previous_form, .. } = self.entries[index];
        let Inputs { proposal, definitions, .. } = self.inputs;

        let before = previous_form.map(|previous| self.grant(previous).declaration.source.clone());
        let mut held = Held::new(&grant.id, before, grant.declaration.source.clone(), risks);
        for name in grant.rule.credentials() {
            if let Some(entry) = proposal.rules.credentials.get(name).or(definitions.credentials.get(name)) {
                held.credentials.insert(name.clone(), entry.clone());
            }
        }

        if !grant.is_permitted_by(definitions) {
            held.waits_for = Some(join(proposal.rules.dependencies(&grant.rule)));
        } else if let Some(credential) = held_credential(&held, definitions) {
            held.waits_for = Some(credential.to_string());
        }

        held
    }

    /// Returns the forms that are out of force and that no rule in force covers, oldest first.
    fn retired(&self) -> Vec<Arc<Grant>> {
        if matches!(self.inputs.accepted, Accepted::All) {
            return Vec::new();
        }

        let published = (self.known..self.entries.len()).filter(|index| self.entries[*index].rank.is_some());
        let revisited: HashSet<_> = match self.inputs.retired {
            [] => HashSet::new(),
            _ => published.flat_map(|index| self.known_overlapping(self.grant(index))).collect(),
        };

        let count = self.inputs.in_force.len();
        let older = (count..self.known).filter(|index| !revisited.contains(index) || !self.is_replaced(*index));

        let newer = (0..count).filter(|index| self.entries[*index].rank.is_none() && !self.is_replaced(*index));
        let mut counts: HashMap<&str, usize> = HashMap::new();
        let newest = older.chain(newer).rev().map(|index| self.entries[index].grant).filter(|grant| {
            let count = counts.entry(grant.rule.tenant.as_str()).or_default();
            *count += 1;
            *count <= MAX_RETIRED_PER_TENANT
        });

        let mut retired: Vec<_> = newest.take(MAX_RETIRED).cloned().collect();
        retired.reverse();
        retired
    }

    /// Returns whether the rules that will be in force allow all that an entry did, and still add its TLS.
    fn is_replaced(&self, index: usize) -> bool {
        let grant = self.grant(index);
        let staying =
            self.search(&self.full_index, grant).into_iter().filter(|other| self.entries[*other].rank.is_some());

        let mut others: Vec<_> = staying.map(|other| self.grant(other)).collect();
        others.retain(|other| scope::covers(&other.rule, &grant.rule));
        others.retain(|other| grant.is_tool_rule() || !other.is_tool_rule());
        others.retain(|other| other.rule.adds_tls() || !grant.rule.adds_tls());
        grant.is_granted_by(&others)
    }

    fn grant(&self, index: usize) -> &'a Grant {
        self.entries[index].grant
    }

    fn known_overlapping(&self, grant: &Grant) -> Vec<usize> {
        self.search(&self.known_index, grant)
    }

    /// Finds nothing once the tenant's budget is spent. In [`Self::finish`], that only retires more rules.
    fn search(&self, overlaps: &OverlapIndex<'a>, grant: &Grant) -> Vec<usize> {
        self.budget.overlapping(overlaps, grant, |other| self.grant(other).paths.len()).unwrap_or_default()
    }
}

/// Returns a credential that `held` shows with another definition than the one in force. The rule would get that one,
/// which its approver has not seen.
fn held_credential(held: &Held, definitions: &RuleSet) -> Option<ObjectId> {
    let (name, _) = held.credentials.iter().find(|(name, shown)| definitions.credentials.get(*name) != Some(shown))?;
    Some(ObjectId::Credential(name.clone()))
}
