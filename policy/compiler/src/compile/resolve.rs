//! Decides which rules are emitted, and for which groups. A problem with one rule never affects another tenant.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::Diagnostic;
use nova_proto::ids::TenantId;

use super::budget::Budget;
use super::conflicts::Conflicts;
use super::fleet::Fleet;
use super::groups::{Group, Groups, Mismatch};
use crate::rules::{PeerPattern, PeerTenant, Rule, Source, is_foreign_uri};

/// A rule with the groups that it connects. A group is `None` if that side is not a workload.
#[derive(Clone, Copy)]
pub(super) struct Resolved<'a> {
    pub(super) rule: &'a Rule,
    pub(super) callers: Option<usize>,
    pub(super) callees: Option<usize>,
    /// Set if the rule grants nothing, and is emitted only because it keeps its pairs out of audit mode.
    pub(super) is_disabled: bool,
}

/// The rules to emit, in rank order, and the problems with the others.
#[derive(Default)]
pub(super) struct Resolution<'a> {
    pub(super) groups: Groups<'a>,
    pub(super) rules: Vec<Resolved<'a>>,
    pub(super) problems: Vec<(&'a Rule, Diagnostic)>,
    /// Tenants over their size limit. Their audit mode is off, because it may depend on an omitted rule.
    pub(super) oversized: BTreeSet<&'a TenantId>,
}

impl<'a> Resolution<'a> {
    pub(super) fn new(rules: &'a [Rule], fleet: &Fleet<'a>, trust_domain: &str) -> Self {
        let mut resolution = Self::default();
        let mut conflicts = Conflicts::new(rules);

        let mut budget = Budget::default();
        let audited: BTreeSet<&TenantId> =
            rules.iter().filter(|rule| rule.entry.audit).map(|rule| &rule.tenant).collect();
        for rule in rules {
            let Some(resolved) = resolution.resolve(rule, fleet, trust_domain) else { continue };

            // Omitting an enforcing rule would let an audit-mode rule of the same pair allow every request.
            let guards_audit =
                audited.contains(&rule.tenant) && !(rule.entry.audit && rule.entry.credential.is_empty());
            let has_mismatch = resolution.sides(&resolved).any(|group| !group.mismatches.is_empty());
            let skips_ports = rule.grpc || rule.port_numbers.is_some();
            if guards_audit && skips_ports && has_mismatch && resolved.callees.is_some() {
                let callees = resolution.groups.callees(fleet, rule, true);
                resolution.emit(Resolved { callees, is_disabled: true, ..resolved }, &mut budget);
            }

            let callers = resolved.callers.map_or(&[][..], |index| &resolution.groups.all[index].members);
            let problem = budget.charge_evaluation(rule).err().or_else(|| conflicts.add(rule, callers).err());
            let is_disabled = problem.is_some();

            if let Some((message, remedy)) = problem {
                resolution.report(rule, message, remedy);
            }
            if !is_disabled || guards_audit {
                resolution.emit(Resolved { is_disabled, ..resolved }, &mut budget);
            }
        }

        resolution
    }

    /// Returns, for each group, the indices of the rules that are stored on the nodes of its members.
    pub(super) fn rules_by_group(&self) -> BTreeMap<usize, Vec<usize>> {
        let mut rules: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (index, resolved) in self.rules.iter().enumerate() {
            // A tenant can grant only what its own workloads send and accept.
            let own_sides = match resolved.rule.peer_tenant {
                None => [resolved.callers, resolved.callees],
                Some(PeerTenant::Caller(_)) => [None, resolved.callees],
                Some(PeerTenant::Callee(_)) => [resolved.callers, None],
            };
            for group in own_sides.into_iter().flatten() {
                rules.entry(group).or_default().push(index);
            }
        }

        rules
    }

    fn resolve(&mut self, rule: &'a Rule, fleet: &Fleet<'a>, trust_domain: &str) -> Option<Resolved<'a>> {
        let callers = self.groups.callers(fleet, rule);
        let callees = self.groups.callees(fleet, rule, false);
        let resolved = Resolved { rule, callers, callees, is_disabled: false };
        let mismatches: Vec<_> = self.sides(&resolved).flat_map(|group| group.mismatches.clone()).collect();
        for Mismatch { code, message, remedy } in mismatches {
            self.problems.push((rule, Diagnostic { code, ..rule.diagnostic(message, remedy) }));
        }

        if let Source::External { name: PeerPattern::Uri(uri), .. } = &rule.from
            && !is_foreign_uri(uri, trust_domain)
        {
            let message = format!("an external CA cannot issue identities in the local trust domain {trust_domain}");
            self.report(rule, message, "specify a workload, or an identity in the CA's own trust domain");
            return None;
        }

        Some(resolved)
    }

    fn emit(&mut self, resolved: Resolved<'a>, budget: &mut Budget<'a>) {
        if self.sides(&resolved).any(|group| group.members.is_empty()) {
            return;
        }

        let sides: Vec<usize> = resolved.callers.into_iter().chain(resolved.callees).collect();
        match budget.charge_size(resolved.rule, &sides, &self.groups) {
            Ok(()) => self.rules.push(resolved),
            Err((message, remedy)) => {
                self.oversized.insert(&resolved.rule.tenant);
                self.report(resolved.rule, message, remedy);
            }
        }
    }

    fn sides(&self, resolved: &Resolved<'a>) -> impl Iterator<Item = &Group<'a>> {
        [resolved.callers, resolved.callees].into_iter().flatten().map(|index| &self.groups.all[index])
    }

    fn report(&mut self, rule: &'a Rule, message: String, remedy: impl Into<String>) {
        self.problems.push((rule, rule.diagnostic(message, remedy.into())));
    }
}
