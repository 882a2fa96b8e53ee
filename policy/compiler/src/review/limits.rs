//! Finds the rules whose limits have no effect, because a wider rule allows what they exclude.

use std::sync::Arc;

use nova_daemon::report::Diagnostic;
use nova_engine::data::AppCredentials;
use nova_engine::input::FilteredContent;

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

/// Returns each ineffective limit once, with the wider rule that has the same credential or the most specific host.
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

        let closest =
            wider.max_by_key(|other| (shares_credential(&other.rule, &narrow.rule), other.rule.to.specificity()));
        if let Some(wider) = closest {
            limits.push(IneffectiveLimit { narrow: Arc::clone(&narrow.rule), wider: Arc::clone(&wider.rule) });
        }
    }

    limits
}

impl IneffectiveLimit {
    /// Describes the problem, given the names by which the user knows the two rules.
    pub fn describe(&self, narrow: &str, wider: &str) -> String {
        format!(
            "{wider} allows calls that {narrow} excludes{}, so {narrow} {}",
            self.example(),
            self.remaining_effect()
        )
    }

    /// Returns a warning at the position of the narrow rule.
    pub fn diagnostic(&self) -> Diagnostic {
        let wider = format!("rule {}", self.wider.entry.id);
        let message = self.describe("this rule", &wider);
        self.narrow.diagnostic(message, format!("to deny those calls, remove or narrow {wider}"))
    }

    /// Names excluded calls that the two rules' methods and paths do not reveal.
    fn example(&self) -> &'static str {
        let narrow = &self.narrow.entry;
        let wider = &self.wider.entry;

        if narrow.mcp.is_some() && wider.mcp.is_none() {
            ", such as those of any other tool"
        } else if narrow.refuses(FilteredContent::AppCredential) && !wider.refuses(FilteredContent::AppCredential) {
            ", such as those with the app's own keys"
        } else {
            ""
        }
    }

    fn remaining_effect(&self) -> &'static str {
        let removes = self.narrow.app_credentials == AppCredentials::Remove;

        if shares_credential(&self.wider, &self.narrow) {
            "does not even limit its credential, which both send"
        } else if self.wider.to.addresses().is_empty() && !self.narrow.to.addresses().is_empty() {
            "limits only its credential and its private addresses"
        } else if !self.narrow.entry.credential.is_empty() {
            "limits only its credential"
        } else if removes && self.narrow.preference() < self.wider.preference() {
            "only removes the app's own keys from the requests that it matches"
        } else {
            "limits only its credential, and it has none"
        }
    }
}

fn shares_credential(wider: &Rule, narrow: &Rule) -> bool {
    narrow.credentials().any(|name| wider.credentials().any(|other| other == name))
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
    let has_methods = other.methods().all(|method| own.has_method(method));
    let has_paths = other.paths.iter().all(|path| path.is_asterisk() || own.covers_path(path));

    own.covers_messages(other)
        && own.rule.entry.request_filters().all(|content| other.rule.entry.refuses(content))
        && (own.audits() || (has_methods && has_paths))
}
