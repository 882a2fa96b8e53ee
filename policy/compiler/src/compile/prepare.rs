//! The part of compilation that depends on one rule at a time. Its results are kept until the rule changes.

use std::sync::Arc;

use super::budget::Charge;
use super::conflicts::InternedClaim;
use super::fleet::Fleet;
use super::groups::Groups;
use super::interner::Interner;
use crate::rules::{PeerTenant, Rule, Source, match_rules};

/// Number of replaced rules whose groups and interned strings may be kept, in addition to one per current rule.
const MAX_REPLACED_RULES: usize = 1_000;

/// A rule with everything that resolving it needs, so that a pass over all rules rarely has to read one.
#[derive(Clone)]
pub(super) struct PreparedRule {
    pub(super) rule: Arc<Rule>,
    /// A number that changes whenever the rule does, apart from its location.
    pub(super) version: usize,
    /// The group of `from`, or `None` if that side is not a workload.
    pub(super) callers: Option<usize>,
    /// The group of `to`, or `None` if that side is not a workload.
    pub(super) callees: Option<usize>,
    /// Whether the callers belong to the rule's tenant, which can grant only what its own workloads send and accept.
    pub(super) grants_egress: bool,
    /// Whether the callees belong to the rule's tenant.
    pub(super) grants_ingress: bool,
    pub(super) has_external_caller: bool,
    pub(super) has_server_id: bool,
    pub(super) charge: Charge,
    pub(super) claims: Box<[InternedClaim]>,
}

/// The prepared rules, in file order.
#[derive(Clone, Default)]
pub(super) struct PreparedRules {
    pub(super) all: Vec<PreparedRule>,
    /// The strings in the charges.
    pub(super) accounts: Interner,
    /// The strings in the claims.
    pub(super) slots: Interner,
    versions: usize,
}

impl PreparedRules {
    /// Replaces the rules, and prepares those that are new or changed.
    pub(super) fn update(&mut self, rules: &[Arc<Rule>], groups: &mut Groups, fleet: &Fleet) {
        let matches = match_rules(self.all.iter().map(|prepared| &prepared.rule), rules);
        let previous = std::mem::replace(&mut self.all, Vec::with_capacity(rules.len()));
        let mut previous: Vec<_> = previous.into_iter().map(Some).collect();

        for (rule, index) in rules.iter().zip(matches) {
            let prepared = match index.and_then(|index| previous[index].take()) {
                Some(old) if Arc::ptr_eq(&old.rule, rule) => old,
                Some(old) if is_relocated(&old.rule, rule) => PreparedRule { rule: Arc::clone(rule), ..old },
                _ => self.prepare(rule, groups, fleet),
            };
            self.all.push(prepared);
        }
    }

    /// Returns whether most of the groups and interned strings may belong to rules that no longer exist.
    pub(super) fn is_mostly_stale(&self) -> bool {
        self.versions > 2 * self.all.len() + MAX_REPLACED_RULES
    }

    fn prepare(&mut self, rule: &Arc<Rule>, groups: &mut Groups, fleet: &Fleet) -> PreparedRule {
        self.versions += 1;
        PreparedRule {
            rule: Arc::clone(rule),
            version: self.versions,
            callers: groups.callers(fleet, rule),
            callees: groups.callees(fleet, rule),
            grants_egress: !matches!(rule.peer_tenant, Some(PeerTenant::Caller(_))),
            grants_ingress: !matches!(rule.peer_tenant, Some(PeerTenant::Callee(_))),
            has_external_caller: matches!(rule.from, Source::External { .. }),
            has_server_id: rule.to.spiffe_id().is_some(),
            charge: Charge::new(rule, &mut self.accounts),
            claims: InternedClaim::all_of(rule, &mut self.slots),
        }
    }
}

/// Returns whether two rules differ at most in their file and position.
fn is_relocated(old: &Rule, new: &Rule) -> bool {
    old == new || *old == Rule { file: Arc::clone(&old.file), position: old.position, ..new.clone() }
}
