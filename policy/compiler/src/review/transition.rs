//! Moves the list of rules in force one step towards the proposed list.
//!
//! Every form of a rule (in force, proposed or retired) is an [`Entry`] with its rank before and after the step. The
//! step starts from the proposed ranks, and withdraws whatever is risky:
//!
//! | Finding | Remedy |
//! |---|---|
//! | A new form widens, or takes over requests | Its previous form, if any, takes its rank |
//! | A rule moved ahead of one with other settings | It stays behind that rule |
//! | A rule takes over from a removed or narrowed one | It is suspended, and the removal publishes |
//! | A filter loses a name that a revoked credential declared | It is suspended, and the removal publishes |
//! | An audit-mode rule loses the rule that enforced its pair | It is enforced, and the removal publishes |
//!
//! The next step sees a suspended or enforced rule as a proposed change, and holds it.
//!
//! A tenant that exceeds its [`Budget`] gets a coarser review, in which only removals and approved forms publish.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use super::budget::Budget;
use super::custom_names::{CustomName, CustomNames};
use super::grant::{Grant, rules_of};
use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind, Risks, join};
use super::scope::{self, OverlapIndex};
use super::{precedence, widening};
use crate::rules::{ObjectId, Preference, Proposal, RuleSet, match_rules};

/// Maximum number of retired rules per tenant and in total. The oldest are forgotten first.
pub(super) const MAX_RETIRED_PER_TENANT: usize = 1_000;
const MAX_RETIRED: usize = 20_000;

/// A position in the proposed list, and a tie-breaker for the rules that are placed behind it.
type Rank = (usize, usize);

/// The rules before a step, and the proposed ones.
pub(super) struct Inputs<'a> {
    pub(super) in_force: &'a [Arc<Grant>],
    pub(super) retired: &'a [Arc<Grant>],
    pub(super) proposed: &'a [Arc<Grant>],
    pub(super) proposal: &'a Proposal,
    /// The credentials and CAs in force after the step.
    pub(super) definitions: &'a RuleSet,
    pub(super) custom_names: CustomNames<'a>,
    pub(super) accepted: &'a Accepted,
}

/// The rules after a step.
pub(super) struct Outcome {
    pub(super) in_force: Vec<Arc<Grant>>,
    pub(super) retired: Vec<Arc<Grant>>,
    pub(super) held: Vec<Held>,
    /// Whether nothing was withdrawn, so that another step would find nothing to do.
    pub(super) is_complete: bool,
}

/// One form of a rule. The entries in force come first, so their index is their previous rank. Retired ones follow.
struct Entry<'a> {
    grant: &'a Arc<Grant>,
    /// The rank after the step, or `None` if this form will not be in force.
    rank: Option<Rank>,
    /// The entry in force for a proposed form, and the reverse.
    other_form: Option<usize>,
    is_moved: bool,
    is_enforced: bool,
}

/// A remedy for an entry, in the order of preference.
#[derive(PartialEq, Eq, PartialOrd, Ord, Clone, Copy)]
enum Remedy {
    KeepBehind,
    Hold,
    Enforce,
    Suspend,
}

struct Transition<'a> {
    inputs: &'a Inputs<'a>,
    entries: Vec<Entry<'a>>,
    /// The number of entries that are in force or retired.
    known: usize,
    known_index: OverlapIndex<'a>,
    full_index: OverlapIndex<'a>,
    budget: Budget<'a>,
    /// The entries of the tenants that may still need a remedy.
    unsettled: Vec<usize>,
    /// The held entries, with their proposed rank and their risks.
    held: BTreeMap<usize, (Rank, Risks)>,
    is_complete: bool,
}

/// Puts every proposed change in force that is harmless or accepted.
pub(super) fn step(inputs: &Inputs<'_>) -> Outcome {
    let mut limited = HashSet::new();
    loop {
        let mut transition = Transition::new(inputs, &limited);
        transition.review_coarsely(&limited);
        transition.hold_widenings();
        while transition.apply_best_remedies() {}

        // The findings for an exhausted tenant are incomplete, so the step starts again without comparing its rules.
        let exhausted = transition.budget.exhausted();
        if exhausted.is_empty() {
            return transition.finish();
        }

        limited.extend(exhausted);
    }
}

impl<'a> Transition<'a> {
    fn new(inputs: &'a Inputs<'a>, limited: &HashSet<&str>) -> Self {
        let entry = |grant| Entry { grant, rank: None, other_form: None, is_moved: false, is_enforced: false };
        let mut entries: Vec<_> = inputs.in_force.iter().chain(inputs.retired).map(entry).collect();
        let known = entries.len();

        let matches = match_rules(rules_of(inputs.in_force), rules_of(inputs.proposed));
        let mut positions = vec![None; inputs.in_force.len()];
        for ((position, grant), previous) in (1..).zip(inputs.proposed).zip(matches) {
            let rank = Some((position, 0));
            if let Some(index) = previous {
                positions[index] = Some(position);
            }

            let is_same =
                |old: &Arc<Grant>| Arc::ptr_eq(old, grant) || old.declaration.source == grant.declaration.source;
            match previous.filter(|index| is_same(entries[*index].grant)) {
                Some(index) => entries[index] = Entry { rank, ..entry(grant) },
                None => {
                    let own = entries.len();
                    if let Some(index) = previous {
                        entries[index].other_form = Some(own);
                    }
                    entries.push(Entry { rank, other_form: previous, ..entry(grant) });
                }
            }
        }

        // Of any two rules that swap places, this marks the one that used to be later.
        let mut last = 0;
        let mut highest = 0;
        for (index, (entry, position)) in entries.iter_mut().zip(positions).enumerate() {
            last = position.unwrap_or(last);
            highest = highest.max(last);
            entry.is_moved = last < highest;

            if position.is_none() && inputs.proposal.is_unknown(&entry.grant.id, &entry.grant.declaration) {
                entry.rank = Some((last, index + 1));
            }

            // Removing a credential or a CA revokes the rules that use it.
            if entry.rank.is_some() && !entry.grant.is_permitted_by(inputs.definitions) {
                entry.rank = None;
            }
        }

        let index = |entries: &[Entry<'a>]| OverlapIndex::new(entries.iter().map(|entry| entry.grant.index_entry()));
        let known_index = index(&entries[..known]);
        let full_index = index(&entries);
        let grants = entries.iter().map(|entry| &**entry.grant);
        let budget = Budget::new(grants.filter(|grant| !limited.contains(grant.rule.tenant.as_str())));
        let unsettled = (0..entries.len()).collect();
        let held = BTreeMap::new();
        Self { inputs, entries, known, known_index, full_index, budget, unsettled, held, is_complete: true }
    }

    /// Holds the new forms of the `limited` tenants, and assumes that any rule takes over from an overlapping one that
    /// is removed or moved. If even that is too expensive, the rules that could not be checked are suspended.
    fn review_coarsely(&mut self, limited: &HashSet<&str>) {
        if limited.is_empty() {
            return;
        }

        let mut own: Vec<_> = (0..self.entries.len()).filter(|index| limited.contains(self.tenant(*index))).collect();
        let budget = Budget::new(own.iter().map(|index| self.grant(*index)));
        let known: Vec<_> = own.iter().copied().filter(|index| *index < self.known).collect();
        own.retain(|index| !self.inputs.accepted.contains(&self.grant(*index).id));

        for index in own.split_off(own.partition_point(|index| *index < self.known)) {
            let detail = "was not compared, because too many overlapping rules changed at once";
            self.hold(index, [Risk::new(RiskKind::ReviewLimit, detail)].into());
        }

        let all = self.distinct_settings(known.iter().copied());

        // A suspended rule counts as removed in the next round.
        let is_vacated = |index: &usize| {
            let old = &self.entries[*index];
            self.was_in_force(*index) && (old.is_moved || old.rank.is_none() || self.drops_names(*index))
        };
        let mut vacated: Vec<_> = known.into_iter().filter(is_vacated).collect();
        while !vacated.is_empty() {
            let tenants: HashSet<_> = vacated.iter().map(|index| self.tenant(*index)).collect();
            own.retain(|index| tenants.contains(self.tenant(*index)));

            let dropping = vacated.iter().filter(|index| self.drops_names(**index));
            let tenants_losing_names: HashSet<_> = dropping.map(|index| self.tenant(*index)).collect();

            let latest = self.distinct_settings(vacated.drain(..));
            for index in &own {
                let Some(entry) = self.entries.get_mut(*index).filter(|entry| entry.rank.is_some()) else { continue };
                let next = entry.grant;

                let (grants, overlaps) = if entry.is_moved { &all } else { &latest };
                let found = budget.overlapping(overlaps, next, |_| 0);
                let mut others = found.iter().flatten().filter_map(|other| grants.get(*other));
                let takes_over = others.clone().any(|other| !precedence::differences(next, other).is_empty());
                let is_weakened =
                    !next.rule.app_credentials.is_allow() && tenants_losing_names.contains(next.rule.tenant.as_str());

                if found.is_none() || takes_over || is_weakened {
                    entry.rank = None;
                    self.is_complete = false;
                    vacated.push(*index);
                } else if next.audits() && others.any(|other| other.enforces()) {
                    entry.is_enforced = true;
                    self.is_complete = false;
                }
            }
        }
    }

    /// Indexes one of each group of entries that differ only in their IDs and in the requests that they match.
    fn distinct_settings(&self, entries: impl Iterator<Item = usize>) -> (Vec<&'a Grant>, OverlapIndex<'a>) {
        let mut seen = HashSet::new();
        let grants = entries.map(|index| self.grant(index)).filter(|grant| seen.insert(grant.settings_key()));
        let grants: Vec<_> = grants.collect();
        let index = OverlapIndex::new(grants.iter().map(|grant| grant.index_entry()));
        (grants, index)
    }

    fn hold_widenings(&mut self) {
        for index in self.known..self.entries.len() {
            let grant = self.grant(index);
            let mut risks = Risks::new();
            if !self.inputs.accepted.contains(&grant.id) {
                let related = self.known_overlapping(index);
                let in_force =
                    related.iter().filter(|other| self.was_in_force(**other)).map(|other| self.grant(*other));
                let covering: Vec<_> = in_force.filter(|other| other.vouches_for(grant)).collect();
                let related: Vec<_> = related.iter().map(|other| self.grant(*other)).collect();
                risks = widening::risks(grant, &covering, &related);
            }

            if !risks.is_empty() || !grant.is_permitted_by(self.inputs.definitions) {
                self.hold(index, risks);
            }
        }
    }

    fn hold(&mut self, index: usize, risks: Risks) {
        let Some(rank) = self.entries[index].rank.take() else { return };
        self.is_complete = false;
        self.held.entry(index).or_insert((rank, Risks::new())).1.extend(risks);
        let previous = self.entries[index].other_form;
        if let Some(previous) = previous.filter(|index| self.grant(*index).is_permitted_by(self.inputs.definitions)) {
            self.entries[previous].rank = Some(rank);
        }
    }

    /// Applies the mildest kind of remedy that each tenant needs, since it may make the others unnecessary. Returns
    /// `false` if there is none.
    fn apply_best_remedies(&mut self) -> bool {
        let findings = self.findings();
        if findings.is_empty() {
            return false;
        }

        let mut best = HashMap::new();
        for (remedy, next, _) in &findings {
            let mildest = best.entry(self.tenant(*next)).or_insert(*remedy);
            *mildest = (*mildest).min(*remedy);
        }

        // Otherwise the rounds of one tenant would spend the budget of the others.
        self.unsettled =
            self.unsettled.iter().copied().filter(|index| best.contains_key(self.tenant(*index))).collect();
        self.is_complete = false;

        for (remedy, next, previous) in findings {
            match remedy {
                _ if best.get(self.tenant(next)) != Some(&remedy) => {}
                Remedy::KeepBehind => self.keep_behind(next, previous),
                Remedy::Hold => {
                    let risks = self.entries[next].rank.map(|rank| self.takeover_risks(next, rank, previous));
                    self.hold(next, risks.into_iter().flatten().collect());
                }
                Remedy::Enforce => self.entries[next].is_enforced = true,
                Remedy::Suspend => self.entries[next].rank = None,
            }
        }

        true
    }

    /// Returns each remedy with the entry that needs it and the entry whose requests it would take over. One of the two
    /// always changes in this step, so unchanged rules are never compared with each other.
    fn findings(&self) -> Vec<(Remedy, usize, usize)> {
        if matches!(self.inputs.accepted, Accepted::All) {
            return Vec::new();
        }

        let mut findings = Vec::new();
        let credential_rules = LazyCell::new(|| self.credential_rules());
        for (index, entry) in self.unsettled.iter().filter_map(|index| Some((*index, self.entries.get(*index)?))) {
            if entry.rank.is_some() && (entry.is_moved || index >= self.known) {
                findings.extend(self.known_overlapping(index).into_iter().filter_map(|old| self.finding(index, old)));
            }
            if self.was_in_force(index) && (entry.is_moved || entry.rank.is_none()) {
                findings.extend(self.overlapping(index).into_iter().filter_map(|next| self.finding(next, index)));
            }

            if self.was_in_force(index)
                && self.drops_names(index)
                && let Some(remaining) = credential_rules.get(self.tenant(index))
            {
                let weakened = self.weakened_filters(index, remaining);
                findings.extend(weakened.into_iter().map(|filter| (Remedy::Suspend, filter, index)));
            }
        }

        findings
    }

    fn drops_names(&self, index: usize) -> bool {
        self.dropped_names(index).next().is_some()
    }

    fn dropped_names(&self, index: usize) -> impl Iterator<Item = &CustomName<'a>> {
        self.inputs.custom_names.dropped_by(&self.grant(index).rule, self.entries[index].rank.is_some())
    }

    /// Returns the entries of each tenant that will be in force, and that inject or filter credentials.
    fn credential_rules(&self) -> HashMap<&'a str, Vec<usize>> {
        let mut by_tenant: HashMap<_, Vec<_>> = HashMap::new();
        for index in self.unsettled.iter().copied().filter(|index| self.entries[*index].rank.is_some()) {
            let rule = &self.grant(index).rule;
            if !rule.entry.credential.is_empty() || !rule.app_credentials.is_allow() {
                by_tenant.entry(self.tenant(index)).or_default().push(index);
            }
        }

        by_tenant
    }

    /// Returns those of the `remaining` entries that filtered a name for some caller only because of `previous`. The
    /// result is incomplete once the tenant's budget is spent.
    fn weakened_filters(&self, previous: usize, remaining: &[usize]) -> BTreeSet<usize> {
        let revoked = self.grant(previous);
        let can_afford_scan = || self.budget.spend(revoked, remaining.len());

        let mut weakened = BTreeSet::new();
        for name in self.dropped_names(previous).take_while(|_| can_afford_scan()) {
            if self.is_declared_for(revoked, name, remaining) {
                continue;
            }

            let filters =
                remaining.iter().filter(|index| name.is_filtered_by(&self.grant(**index).rule, &revoked.rule));
            let filters = filters.take_while(|_| can_afford_scan());
            weakened.extend(filters.filter(|index| !self.is_declared_for(self.grant(**index), name, remaining)));
        }

        weakened.retain(|index| !self.inputs.accepted.contains(&self.grant(*index).id));
        weakened
    }

    /// Returns whether one of the `remaining` entries declares `name` for every caller of `grant`.
    fn is_declared_for(&self, grant: &Grant, name: &CustomName<'a>, remaining: &[usize]) -> bool {
        let rules = remaining.iter().map(|index| &self.grant(*index).rule);
        let mut covering = rules.filter(|rule| scope::source_covers(&rule.from, &grant.rule.from));
        covering.any(|rule| self.inputs.custom_names.is_declared_by(rule, name))
    }

    fn finding(&self, next: usize, previous: usize) -> Option<(Remedy, usize, usize)> {
        let rank = self.entries[next].rank?;
        let remedy = if !self.takeover_risks(next, rank, previous).is_empty() {
            let was_later = self.previous_form(next).is_some_and(|own| own > previous);
            let order_decides = self.preference(next) == self.preference(previous);
            match self.current_rank(previous) {
                Some(other) if order_decides && was_later && other >= rank => Remedy::KeepBehind,
                _ if next >= self.known => Remedy::Hold,
                _ => Remedy::Suspend,
            }
        } else if self.opens_pair(next, previous) {
            Remedy::Enforce
        } else {
            return None;
        };
        (!self.inputs.accepted.contains(&self.grant(next).id)).then_some((remedy, next, previous))
    }

    fn takeover_risks(&self, next: usize, rank: Rank, previous: usize) -> Vec<Risk> {
        let mut risks = precedence::differences(self.grant(next), self.grant(previous));
        let earlier = || {
            let is_earlier = |other: &usize| self.will_precede(*other, next, rank) || self.preceded(*other, previous);
            self.overlapping(next).into_iter().filter(is_earlier).map(|other| self.grant(other)).collect()
        };

        if !risks.is_empty() && !precedence::takes_over(self.grant(next), self.grant(previous), earlier()) {
            risks.clear();
        }

        risks
    }

    /// Returns whether `own` will be in force, and preferred to `other` at `rank`.
    fn will_precede(&self, own: usize, other: usize, rank: Rank) -> bool {
        let Some(own_rank) = self.entries[own].rank else { return false };
        (self.preference(own), own_rank) < (self.preference(other), rank)
    }

    /// Returns whether `own` was in force, and preferred to `other`, which may be retired.
    fn preceded(&self, own: usize, other: usize) -> bool {
        let is_preferred = (self.preference(own), own) < (self.preference(other), other);
        self.was_in_force(own) && (is_preferred || !self.was_in_force(other))
    }

    /// Returns whether `next` would start to allow would-be denials on a pair that `previous` enforced.
    fn opens_pair(&self, next: usize, previous: usize) -> bool {
        let audit = self.grant(next);
        let enforcing = self.grant(previous);
        let still_enforces = |other: usize| {
            let Entry { grant, rank, is_enforced, .. } = &self.entries[other];
            rank.is_some()
                && (grant.enforces() || *is_enforced)
                && scope::covers_shared(&grant.rule, &audit.rule, &enforcing.rule)
        };

        audit.audits()
            && enforcing.enforces()
            && self.was_in_force(previous)
            && !self.overlapping(previous).into_iter().any(still_enforces)
    }

    fn keep_behind(&mut self, next: usize, previous: usize) {
        let Some(rank) = self.entries[next].rank else { return };
        let Some(other) = self.current_rank(previous) else { return };
        let detail = format!("moves ahead of rule {}, which has other settings", self.grant(previous).rule.entry.id);

        // If a proposed form is held, the order is one more of its risks.
        let object = match self.entries[next].other_form {
            Some(proposed) if next < self.known => proposed,
            _ => next,
        };
        self.held.entry(object).or_insert((rank, Risks::new())).1.insert(Risk::new(RiskKind::RuleOrder, detail));
        self.entries[next].rank = Some(rank.max((other.0, other.1 + 1)));

        // The rules that it falls behind must be checked in turn.
        if let Some(index) = self.previous_form(next) {
            self.entries[index].is_moved = true;
        }
    }

    fn finish(self) -> Outcome {
        let mut ranked: Vec<_> = self.entries.iter().filter_map(|entry| Some((entry.rank?, entry))).collect();
        ranked.sort_by_key(|(rank, _)| *rank);

        let form =
            |entry: &Entry<'_>| if entry.is_enforced { entry.grant.enforced() } else { Some(entry.grant.clone()) };
        Outcome {
            in_force: ranked.into_iter().filter_map(|(_, entry)| form(entry)).collect(),
            retired: self.retired(),
            held: self.held.iter().map(|(index, (rank, risks))| self.describe(*index, *rank, risks.clone())).collect(),
            is_complete: self.is_complete,
        }
    }

    fn describe(&self, index: usize, rank: Rank, mut risks: Risks) -> Held {
        let grant = self.grant(index);
        let Inputs { proposal, definitions, .. } = self.inputs;

        if self.entries[index].rank.is_none() {
            for old in self.known_overlapping(index) {
                risks.extend(self.takeover_risks(index, rank, old));
                if !self.was_in_force(old) {
                    risks.extend(self.inputs.custom_names.risks(&grant.rule, &self.grant(old).rule));
                }
            }
        }

        let before = self.previous_form(index).map(|previous| self.grant(previous).declaration.source.clone());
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

        let is_replaced = |index: usize| {
            let grant = self.grant(index);
            let others = self.overlapping(index).into_iter().filter(|other| self.entries[*other].rank.is_some());
            let others = others.map(|other| self.grant(other)).filter(|other| scope::covers(&other.rule, &grant.rule));
            let others = others.filter(|other| grant.is_tool_rule() || !other.is_tool_rule());
            grant.is_granted_by(&others.collect::<Vec<_>>())
        };

        let published = (self.known..self.entries.len()).filter(|index| self.entries[*index].rank.is_some());
        let revisited: HashSet<_> = match self.inputs.retired {
            [] => HashSet::new(),
            _ => published.flat_map(|index| self.known_overlapping(index)).collect(),
        };

        let count = self.inputs.in_force.len();
        let older = (count..self.known).filter(|index| !revisited.contains(index) || !is_replaced(*index));

        let newer = (0..count).filter(|index| self.entries[*index].rank.is_none() && !is_replaced(*index));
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

    fn grant(&self, index: usize) -> &'a Grant {
        self.entries[index].grant
    }

    fn preference(&self, index: usize) -> Preference {
        self.grant(index).rule.preference()
    }

    fn tenant(&self, index: usize) -> &'a str {
        self.grant(index).rule.tenant.as_str()
    }

    fn was_in_force(&self, index: usize) -> bool {
        index < self.inputs.in_force.len()
    }

    /// Returns the entry of the same rule that was in force.
    fn previous_form(&self, index: usize) -> Option<usize> {
        if self.was_in_force(index) { Some(index) } else { self.entries[index].other_form }
    }

    /// Returns the rank of whichever form of the same rule will be in force.
    fn current_rank(&self, index: usize) -> Option<Rank> {
        self.entries[index].rank.or_else(|| self.entries[self.entries[index].other_form?].rank)
    }

    fn known_overlapping(&self, index: usize) -> Vec<usize> {
        self.search(&self.known_index, index)
    }

    fn overlapping(&self, index: usize) -> Vec<usize> {
        self.search(&self.full_index, index)
    }

    /// Finds nothing once the tenant's budget is spent. In [`Self::finish`], that only retires more rules.
    fn search(&self, overlaps: &OverlapIndex<'a>, index: usize) -> Vec<usize> {
        self.budget.overlapping(overlaps, self.grant(index), |other| self.grant(other).paths.len()).unwrap_or_default()
    }
}

/// Returns a credential that `held` shows with another definition than the one in force. The rule would get that one,
/// which its approver has not seen.
fn held_credential(held: &Held, definitions: &RuleSet) -> Option<ObjectId> {
    let (name, _) = held.credentials.iter().find(|(name, shown)| definitions.credentials.get(*name) != Some(shown))?;
    Some(ObjectId::Credential(name.clone()))
}
