//! Limits the size and the evaluation cost of each tenant's rules. Tenants share bundles, and a node rejects a bundle
//! that is too large or fails its self-test.

use std::collections::{BTreeMap, BTreeSet};

use nova_engine::data::{RuleEntry, StringSet};

use super::groups::Groups;
use super::interner::Interner;
use crate::rules::Rule;

/// Maximum size of one tenant's rule entries and group members. Nodes reject bundles over 64 MiB.
const MAX_TENANT_BYTES: usize = 16 << 20;
/// Maximum cost of one decision. A unit is one segment comparison, about 10 of the engine's 200,000 instructions.
pub(super) const MAX_COST: usize = 20_000;
/// The cost of a rule, apart from its path patterns.
pub(super) const RULE_COST: usize = 10;

/// A message and a remedy.
pub(super) type Problem = (String, &'static str);

/// The resources that one rule needs, apart from its groups.
#[derive(Clone, Copy)]
pub(super) struct Charge {
    /// The interned name of the rule's tenant.
    pub(super) tenant: usize,
    /// The interned source and destination.
    pair: usize,
    bytes: usize,
    /// The most that the rule can add to the cost of a decision.
    max_cost: usize,
}

/// The resources used by the rules so far.
#[derive(Default)]
pub(super) struct Budget<'a> {
    /// The size of each tenant.
    bytes: BTreeMap<usize, usize>,
    /// The selector groups that each tenant has paid for.
    groups: BTreeSet<(usize, usize)>,
    /// The rules for each source and destination that may exceed [`MAX_COST`].
    pairs: BTreeMap<usize, RequestCosts<'a>>,
}

/// The cost of evaluating a request against a list of rules, by the request's methods and number of path segments.
#[derive(Default)]
pub(super) struct RequestCosts<'a> {
    rules: usize,
    patterns: BTreeMap<(&'a StringSet, usize), (usize, &'a RuleEntry)>,
}

impl Charge {
    pub(super) fn new(rule: &Rule, accounts: &mut Interner) -> Self {
        // Serialization cannot fail.
        let entry = serde_json::to_vec(&rule.entry).map_or(0, |json| json.len());
        // Each alias has its own copy of the entry.
        let aliases: usize = rule.aliases.iter().flatten().map(|alias| 2 * alias.len() + entry).sum();

        Self {
            tenant: accounts.intern(rule.tenant.to_string()),
            pair: accounts.intern(format!("{} {:?} {:?} {:?}", rule.tenant, rule.peer_tenant, rule.from, rule.to)),
            bytes: entry + aliases,
            max_cost: RequestCosts::default().add(&rule.entry),
        }
    }
}

impl<'a> Budget<'a> {
    /// Prepares for any of `charges`, which were created with `accounts`.
    pub(super) fn new(charges: impl Iterator<Item = Charge>, accounts: &Interner) -> Self {
        let mut budget = Self::default();
        let mut max_costs = vec![0; accounts.len()];
        for Charge { pair, max_cost, .. } in charges {
            max_costs[pair] += max_cost;
            if max_costs[pair] > MAX_COST {
                budget.pairs.entry(pair).or_default();
            }
        }

        budget
    }

    /// Charges the rule's entry, and the members of its groups unless an earlier rule has the same selectors.
    pub(super) fn charge_size(
        &mut self,
        charge: Charge,
        sides: impl Iterator<Item = usize>,
        groups: &Groups,
    ) -> Result<(), Problem> {
        let selectors = sides.filter(|index| groups.all[*index].is_selector && !groups.all[*index].is_any_caller());
        let unpaid: Vec<_> = selectors.filter(|index| !self.groups.contains(&(charge.tenant, *index))).collect();
        let new_groups = unpaid.iter().map(|index| &groups.all[*index]);
        let members: usize = new_groups.map(|group| group.members.len() * (group.id.len() + 3)).sum();

        let used = self.bytes.entry(charge.tenant).or_default();
        let total = *used + members + charge.bytes;
        if total > MAX_TENANT_BYTES {
            let message = format!("this rule takes the tenant over the limit of {} MiB", MAX_TENANT_BYTES >> 20);
            return Err((message, "use fewer distinct selectors, or list fewer paths"));
        }

        *used = total;
        self.groups.extend(unpaid.into_iter().map(|index| (charge.tenant, index)));
        Ok(())
    }

    /// Adds the rule to the cost of deciding a request between its source and destination.
    pub(super) fn charge_evaluation(&mut self, rule: &'a Rule, charge: Charge) -> Result<(), Problem> {
        let Some(costs) = self.pairs.get_mut(&charge.pair) else { return Ok(()) };
        if costs.add(&rule.entry) > MAX_COST {
            let message = "the rules for this source and destination are too expensive to evaluate".to_owned();
            return Err((message, "use exact paths and /prefix/** in fewer rules"));
        }
        Ok(())
    }
}

impl<'a> RequestCosts<'a> {
    /// Adds a rule, and returns the cost of the most expensive request that it is compared with.
    pub(super) fn add(&mut self, rule: &'a RuleEntry) -> usize {
        self.rules += 1;
        let charge = |segments| {
            let (cost, _) = self.patterns.entry((&rule.methods, segments)).or_insert((0, rule));
            *cost += segments + 2;
            *cost
        };
        rule.compared_lengths().chain([1]).map(charge).max().unwrap_or_default() + RULE_COST * self.rules
    }

    /// Returns the cost of the most expensive request, a rule that has its method, and its number of path segments.
    pub(super) fn costliest(&self) -> Option<(usize, &'a RuleEntry, usize)> {
        let costliest = self.patterns.iter().max_by_key(|(_, (cost, _))| *cost);
        costliest.map(|((_, segments), (cost, rule))| (cost + RULE_COST * self.rules, *rule, *segments))
    }
}
