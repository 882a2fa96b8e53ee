//! Reviews changes to audit mode. A pair allows would-be denials only if all of its rules do, including those of
//! covering patterns.

use std::cmp::Ordering;

use nova_engine::risk::{RiskKind, RiskSet};

use super::compare::{covering_rules, format_pair, patterns};
use super::flat::{FlatData, Pair};
use super::grant::Grant;

/// Reports rules whose audit flag changed, and pairs that start or stop allowing would-be denials.
pub(super) fn compare(live: &FlatData, next: &FlatData, risks: &mut RiskSet) {
    let names = live.names.merged(&next.names);
    for (scope, pairs) in &next.scopes {
        let Some(before) = live.scopes.get(scope) else { continue };
        let (live_patterns, next_patterns) = (patterns(before), patterns(pairs));
        let removed = before.iter().filter(|(key, _)| !pairs.contains_key(*key));
        for (key, pair) in pairs.iter().chain(removed) {
            let old = covering_rules(before, &live_patterns, key, &pair.matcher);
            let new = covering_rules(pairs, &next_patterns, key, &pair.matcher);
            if old.is_empty() || new.is_empty() {
                continue;
            }
            let label = format_pair(scope, key, &pair.matcher, &names);
            if let Some(pair) = pairs.get(key) {
                compare_rules(&label, before.get(key), pair, risks);
            }
            if let Some((kind, before, after)) = enforcement_change(&old, &new) {
                risks.add(kind, label, "", before, after);
            }
        }
    }
}

fn compare_rules(label: &str, before: Option<&Pair>, after: &Pair, risks: &mut RiskSet) {
    let describe = |on: bool| if on { "audit mode" } else { "enforced" };
    let Some(before) = before else {
        for rule in after.rules.iter().filter(|rule| rule.audit) {
            risks.add(RiskKind::NewAuditPair, label, &rule.id, "(covered by a wider pair)", describe(true));
        }
        return;
    };
    for rule in &after.rules {
        let was_audit = match before.rules.iter().find(|live| live.id == rule.id) {
            Some(live) => live.audit,
            // A new rule of an existing pair is compared with the pair's previous mode.
            None if rule.audit => before.rules.iter().any(|live| live.audit),
            None => before.rules.iter().all(|live| live.audit),
        };
        if was_audit != rule.audit {
            let kind = if rule.audit { RiskKind::AuditOn } else { RiskKind::AuditOff };
            risks.add(kind, label, &rule.id, describe(was_audit), describe(rule.audit));
        }
    }
}

/// Returns the risk, with before and after descriptions, if the set of callers whose would-be denials pass has changed.
fn enforcement_change(before: &[&Grant], after: &[&Grant]) -> Option<(RiskKind, &'static str, &'static str)> {
    let describe = |passes: (bool, bool)| match passes {
        (true, _) => "would-be denials pass",
        (false, true) => "would-be denials of some callers pass",
        (false, false) => "enforced",
    };
    let (old, new) = (audit_coverage(before), audit_coverage(after));
    match new.cmp(&old) {
        Ordering::Equal => None,
        Ordering::Greater => Some((RiskKind::AuditOn, describe(old), describe(new))),
        Ordering::Less => Some((RiskKind::AuditOff, describe(old), describe(new))),
    }
}

/// Returns whether would-be denials pass for all callers, and whether they pass for callers that no conditional rule
/// applies to.
fn audit_coverage(rules: &[&Grant]) -> (bool, bool) {
    let all = rules.iter().all(|rule| rule.is_audit_only());
    let some = rules.iter().any(|rule| rule.is_audit_only());
    (all, some && rules.iter().all(|rule| rule.is_audit_only() || rule.is_conditional()))
}
