//! Limits the comparisons that one step spends on each tenant, since their number is quadratic in the rules of a pair.

use std::cell::Cell;
use std::collections::HashMap;

use super::grant::Grant;
use super::scope::OverlapIndex;

/// The budget of every tenant, in units of one overlap test. It suffices to replace about 200 rules of one pair.
const BASE: usize = 8_000_000;
/// The additional budget for each form of a rule, so that a large rule set is limited only by how much it overlaps.
const PER_RULE: usize = 1_024;
/// The cost of comparing two overlapping rules, apart from their paths.
const COMPARISON_COST: usize = 32;
/// The number of path comparisons that cost one unit.
const PATHS_PER_UNIT: usize = 8;

/// The remaining budget of each tenant.
pub(super) struct Budget<'a>(HashMap<&'a str, Cell<usize>>);

impl<'a> Budget<'a> {
    /// Creates a budget for the tenants of `grants`. Other tenants have none.
    pub(super) fn new(grants: impl Iterator<Item = &'a Grant>) -> Self {
        let owners: Vec<&str> = grants.map(|grant| grant.rule.tenant.as_str()).collect();

        let mut tenants = HashMap::new();
        for run in owners.chunk_by(PartialEq::eq) {
            *tenants.entry(run[0]).or_insert(Cell::new(BASE)).get_mut() += PER_RULE * run.len();
        }
        Self(tenants)
    }

    /// Returns the rules in `index` that overlap `grant`, or `None` if its tenant cannot afford to compare them.
    /// `paths` returns the number of paths of a rule in the index.
    pub(super) fn overlapping(
        &self,
        index: &OverlapIndex<'a>,
        grant: &Grant,
        paths: impl Fn(usize) -> usize,
    ) -> Option<Vec<usize>> {
        let left = self.0.get(grant.rule.tenant.as_str()).filter(|left| left.get() > 0)?;
        let (found, tests) = index.search(&grant.rule);
        let cost = |other: &usize| COMPARISON_COST + grant.paths.len() * paths(*other) / PATHS_PER_UNIT;
        left.set(left.get().saturating_sub(tests + found.iter().map(cost).sum::<usize>()));
        (left.get() > 0).then_some(found)
    }

    /// Charges for rewriting `grant` and comparing it with `other`, at one unit for each byte that is parsed. Returns
    /// whether its tenant can afford that.
    pub(super) fn spend_on_rewrite(&self, grant: &Grant, other: &Grant) -> bool {
        let parsing = grant.declaration.source.len() + other.declaration.source.len();
        let paths = grant.paths.len() * other.paths.len() / PATHS_PER_UNIT;
        self.spend(grant, parsing + paths)
    }

    /// Charges the tenant of `grant` for a number of overlap tests, and returns whether it can afford them.
    pub(super) fn spend(&self, grant: &Grant, tests: usize) -> bool {
        let Some(left) = self.0.get(grant.rule.tenant.as_str()) else { return false };

        left.set(left.get().saturating_sub(tests));
        left.get() > 0
    }

    /// Returns the tenants that have spent their budget.
    pub(super) fn exhausted(&self) -> Vec<&'a str> {
        self.0.iter().filter(|(_, left)| left.get() == 0).map(|(tenant, _)| *tenant).collect()
    }
}
