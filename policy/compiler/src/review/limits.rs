//! Finds the rules whose limits have no effect, because a wider rule allows what they exclude.

use std::sync::Arc;

use nova_daemon::report::Diagnostic;

use super::budget::Budget;
use super::grant::Grant;
use super::scope::{self, OverlapIndex};
use crate::rules::{Declaration, Rule};

/// A rule with an `http` or `grpc` block, and a wider rule for its callers and destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IneffectiveLimit {
    /// The rule whose methods, paths, tools or filters keep nothing out.
    pub narrow: Arc<Rule>,
    /// A rule that allows calls which `narrow` excludes.
    pub wider: Arc<Rule>,
}

/// Returns each ineffective limit once, with the wider rule that has the most specific host.
///
/// The comparisons are limited like those of the change gate, so a tenant with hundreds of overlapping rules may get an
/// incomplete list.
pub fn ineffective_limits(rules: &[Arc<Rule>]) -> Vec<IneffectiveLimit> {
    let grants: Vec<_> = rules.iter().map(|rule| Grant::new(Arc::clone(rule), Declaration::default())).collect();
    let index = OverlapIndex::new(grants.iter().map(|grant| grant.index_entry()));
    let budget = Budget::new(grants.iter().map(|grant| &**grant));

    let mut limits = Vec::new();
    for narrow in grants.iter().filter(|grant| !grant.rule.entry.l4) {
        let related = budget.overlapping(&index, narrow, |other| grants[other].paths.len()).unwrap_or_default();
        let wider = related.into_iter().rev().map(|other| &grants[other]).filter(|other| is_wider(other, narrow));

        if let Some(wider) = wider.max_by_key(|other| other.rule.to.specificity()) {
            limits.push(IneffectiveLimit { narrow: Arc::clone(&narrow.rule), wider: Arc::clone(&wider.rule) });
        }
    }

    limits
}

impl IneffectiveLimit {
    /// Describes the problem, given the names by which the user knows the two rules.
    pub fn describe(&self, narrow: &str, wider: &str) -> String {
        let note = if self.narrow.entry.credential.is_empty() { ", and it has none" } else { "" };
        format!("{wider} allows calls that {narrow} excludes, so {narrow} limits only its credential{note}")
    }

    /// Returns a warning at the position of the narrow rule.
    pub fn diagnostic(&self) -> Diagnostic {
        let wider = format!("rule {}", self.wider.entry.id);
        let message = self.describe("this rule", &wider);
        self.narrow.diagnostic(message, format!("to deny those calls, remove or narrow {wider}"))
    }
}

fn is_wider(other: &Grant, narrow: &Grant) -> bool {
    // A rule for some of the hosts leaves the limits of a wildcard in effect for the others.
    if other.rule.to.specificity() > narrow.rule.to.specificity()
        || !scope::certainly_overlaps(&other.rule, &narrow.rule)
    {
        return false;
    }

    // Tool rules add up by design.
    let skips_tools = narrow.is_tool_rule() && !other.is_tool_rule() && other.has_method("POST");
    let skips_filter = narrow.rule.entry.refuses.keys().any(|content| !other.rule.entry.refuses(*content));
    if (skips_tools || skips_filter) && shares_request(other, narrow) {
        return true;
    }

    allows_all_of(other, narrow) && !allows_all_of(narrow, other)
}

fn shares_request(left: &Grant, right: &Grant) -> bool {
    let shares_method = left.methods().any(|method| method == "*" || right.has_method(method));
    shares_method && left.paths.iter().any(|path| right.paths.iter().any(|other| path.overlaps(other)))
}

/// Ignores the request target `*`, which `/**` excludes only by accident.
fn allows_all_of(own: &Grant, other: &Grant) -> bool {
    own.covers_messages(other)
        && other.methods().all(|method| own.has_method(method))
        && other.paths.iter().all(|path| path.is_asterisk() || own.covers_path(path))
}
