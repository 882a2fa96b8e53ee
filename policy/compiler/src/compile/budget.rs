//! Limits the size and the evaluation cost of each tenant's rules. Tenants share bundles, and a node rejects a bundle
//! that is too large or fails its self-test.

use std::collections::{BTreeMap, BTreeSet};

use nova_engine::data::{RuleEntry, StringSet};
use nova_proto::ids::TenantId;

use super::groups::Groups;
use crate::rules::Rule;

/// Maximum size of one tenant's rule entries and group members. Nodes reject bundles over 64 MiB.
const MAX_TENANT_BYTES: usize = 16 << 20;
/// Maximum cost of one decision. A unit is one segment comparison, about 10 of the engine's 200,000 instructions.
pub(super) const MAX_COST: usize = 20_000;
/// The cost of a rule, apart from its path patterns.
pub(super) const RULE_COST: usize = 10;

/// A message and a remedy.
pub(super) type Problem = (String, &'static str);

/// The resources used by the rules so far.
#[derive(Default)]
pub(super) struct Budget<'a> {
    bytes: BTreeMap<&'a TenantId, usize>,
    /// The groups that each tenant has paid for.
    groups: BTreeSet<(&'a TenantId, usize)>,
    /// The rules for each source and destination.
    pairs: BTreeMap<String, RequestCosts<'a>>,
}

/// The cost of evaluating a request against a list of rules, by the request's methods and number of path segments.
#[derive(Default)]
pub(super) struct RequestCosts<'a> {
    rules: usize,
    patterns: BTreeMap<(&'a StringSet, usize), (usize, &'a RuleEntry)>,
}

impl<'a> Budget<'a> {
    /// Charges the rule's entry, and the members of its groups unless an earlier rule has the same selectors.
    pub(super) fn charge_size(&mut self, rule: &'a Rule, sides: &[usize], groups: &Groups<'_>) -> Result<(), Problem> {
        let new_groups = sides.iter().filter(|index| !self.groups.contains(&(&rule.tenant, **index)));
        let selectors = new_groups.map(|index| &groups.all[*index]).filter(|group| group.is_selector);
        let members: usize = selectors.map(|group| group.members.len() * (group.id.len() + 3)).sum();

        // Serialization cannot fail.
        let entry = serde_json::to_vec(&rule.entry).map_or(0, |json| json.len());
        // Each alias has its own copy of the entry.
        let aliases: usize = rule.aliases.iter().flatten().map(|alias| 2 * alias.len() + entry).sum();
        let used = self.bytes.entry(&rule.tenant).or_default();

        let total = *used + members + aliases + entry;
        if total > MAX_TENANT_BYTES {
            let message = format!("this rule takes the tenant over the limit of {} MiB", MAX_TENANT_BYTES >> 20);
            return Err((message, "use fewer distinct selectors, or list fewer paths"));
        }

        *used = total;
        self.groups.extend(sides.iter().map(|index| (&rule.tenant, *index)));
        Ok(())
    }

    /// Adds the rule to the cost of deciding a request between its source and destination.
    pub(super) fn charge_evaluation(&mut self, rule: &'a Rule) -> Result<(), Problem> {
        let pair = format!("{} {:?} {:?} {:?}", rule.tenant, rule.peer_tenant, rule.from, rule.to);
        let costs = self.pairs.entry(pair).or_default();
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
