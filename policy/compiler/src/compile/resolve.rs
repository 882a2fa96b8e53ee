//! Decides which rules are emitted, and for which groups. A problem with one rule never affects another tenant.

use std::sync::Arc;

use nova_daemon::report::{Diagnostic, DiagnosticCode};

use super::budget::{Budget, Problem};
use super::conflicts::Conflicts;
use super::fleet::Fleet;
use super::groups::{Groups, Mismatch};
use super::mismatches::Mismatches;
use super::prepare::{PreparedRule, PreparedRules};
use crate::rules::{Destination, PeerPattern, Rule, Source, is_foreign_uri};

/// A rule with the groups that it connects. A group is `None` if that side is not a workload.
#[derive(Clone, Copy)]
pub(super) struct Resolved {
    /// The index of the [`PreparedRule`].
    pub(super) rule: usize,
    /// See [`PreparedRule::version`].
    pub(super) version: usize,
    pub(super) callers: Option<usize>,
    pub(super) callees: Option<usize>,
    /// Set if the rule grants nothing, and is emitted only because it adds TLS.
    pub(super) is_inactive: bool,
}

/// The rules to emit, in file order, and the problems with the others.
#[derive(Clone, Default)]
pub(super) struct Resolution {
    pub(super) rules: Vec<Resolved>,
    pub(super) problems: Vec<(Arc<Rule>, Diagnostic)>,
    /// Those of the problems that go into bundles.
    pub(super) mismatches: Mismatches,
}

impl Resolved {
    pub(super) fn sides(self) -> impl Iterator<Item = usize> {
        self.callers.into_iter().chain(self.callees)
    }
}

impl Resolution {
    /// Resolves `rules`, of which the last `inactive_count` are not in force.
    pub(super) fn new(rules: &PreparedRules, inactive_count: usize, groups: &Groups, fleet: &Fleet) -> Self {
        let mut resolution = Self { rules: Vec::with_capacity(rules.all.len()), ..Self::default() };
        let mut conflicts = Conflicts::new(rules.all.iter().flat_map(|rule| &rule.claims), &rules.slots);
        let mut budget = Budget::new(rules.all.iter().map(|rule| rule.charge), &rules.accounts);
        let active_count = rules.all.len() - inactive_count;
        resolution.mismatches = Mismatches::new(&rules.all[..active_count], groups);

        for (index, prepared) in rules.all.iter().enumerate() {
            let PreparedRule { ref rule, version, callers, callees, charge, .. } = *prepared;
            let resolved = Resolved { rule: index, version, callers, callees, is_inactive: index >= active_count };
            if resolved.is_inactive {
                resolution.emit(prepared, resolved, groups, &mut budget);
                continue;
            }

            resolution.report_mismatches(rule, resolved, groups);
            if prepared.has_external_caller && !resolution.check_external_caller(rule, &fleet.trust_domain) {
                continue;
            }

            if let Some(callers) = callers
                && let Some((message, remedy)) = conflicts.add(rule, &prepared.claims, &groups.all[callers], fleet)
            {
                resolution.report(rule, message, remedy);
            }

            // The rule stays, and its handshakes fail. Without it, a wildcard could forward the app's plaintext.
            if prepared.has_server_id
                && let Err((message, remedy)) = check_server_id(rule, &fleet.trust_domain)
            {
                resolution.report(rule, message, remedy);
            }

            let result = budget.charge_evaluation(rule, charge);
            let is_inactive = result.is_err();

            if let Err(problem) = result {
                resolution.report_limit(rule, problem);
            }
            if !is_inactive || rule.adds_tls() {
                resolution.emit(prepared, Resolved { is_inactive, ..resolved }, groups, &mut budget);
            }
        }

        resolution
    }

    fn report_mismatches(&mut self, rule: &Arc<Rule>, resolved: Resolved, groups: &Groups) {
        for mismatch in resolved.sides().flat_map(|side| &groups.all[side].mismatches) {
            let Mismatch { code, message, remedy, .. } = mismatch.clone();
            self.problems.push((Arc::clone(rule), Diagnostic { code, ..rule.diagnostic(message, remedy) }));
        }
    }

    /// Returns whether the external CA of `rule` may issue the identity in `from`, and reports the rule otherwise.
    fn check_external_caller(&mut self, rule: &Arc<Rule>, trust_domain: &str) -> bool {
        if let Source::External { name: PeerPattern::Uri(uri), .. } = &rule.from
            && !is_foreign_uri(uri, trust_domain)
        {
            let message = format!("an external CA cannot issue identities in the local trust domain {trust_domain}");
            self.report(rule, message, "specify a workload, or an identity in the CA's own trust domain");
            return false;
        }

        true
    }

    fn emit(&mut self, prepared: &PreparedRule, resolved: Resolved, groups: &Groups, budget: &mut Budget<'_>) {
        let mut sides = resolved.sides().map(|side| &groups.all[side]);
        if sides.any(|group| group.members.is_empty() && !group.is_any_caller()) {
            return;
        }

        match budget.charge_size(prepared.charge, resolved.sides(), groups) {
            Ok(()) => self.rules.push(resolved),
            Err(problem) => self.report_limit(&prepared.rule, problem),
        }
    }

    fn report_limit(&mut self, rule: &Arc<Rule>, (message, remedy): Problem) {
        let code = Some(DiagnosticCode::LimitExceeded);
        self.problems.push((Arc::clone(rule), Diagnostic { code, ..rule.diagnostic(message, remedy.to_owned()) }));
    }

    fn report(&mut self, rule: &Arc<Rule>, message: String, remedy: impl Into<String>) {
        self.problems.push((Arc::clone(rule), rule.diagnostic(message, remedy.into())));
    }
}

/// Checks that the CA which verifies the server of `rule` may issue its `spiffe_id`.
fn check_server_id(rule: &Rule, trust_domain: &str) -> Result<(), Problem> {
    let Destination::External { ca, spiffe_id: Some(id), .. } = &rule.to else { return Ok(()) };
    let is_local = id.trust_domain() == trust_domain;

    if is_local && ca.is_some() {
        let message = format!("an external CA cannot issue identities in the local trust domain {trust_domain}");
        return Err((message, "remove ca, so that the node's own trust bundle verifies the server"));
    }
    if !is_local && ca.is_none() {
        let message = format!("{id} is outside the local trust domain {trust_domain}");
        return Err((message, "set ca to the external CA of its trust domain"));
    }

    Ok(())
}
