//! The filters `app_credentials: deny` and `get_body: deny`. The compiler reads their keys, because they are also
//! settings of the rule's dial target. It also derives the refusal of the app's TLS, which has no key.

use nova_audit::Phase;

use super::{Check, Condition, ConditionScope, RuleEntry};
use crate::input::{FilteredContent, Input};

pub(super) struct Filters;

impl RuleEntry {
    /// Returns whether the rule does not match calls with `content`.
    pub fn refuses(&self, content: FilteredContent) -> bool {
        self.refuses.get(&content) == Some(&true)
    }

    /// Returns the content that the rule refuses in requests.
    pub fn request_filters(&self) -> impl Iterator<Item = FilteredContent> {
        self.refuses.keys().copied().filter(|content| content.phase() == Phase::Request)
    }

    /// Returns whether the rule has no `http` block, and presents a client certificate.
    pub fn is_tcp_certificate_rule(&self) -> bool {
        self.refuses(FilteredContent::AppTls)
    }

    pub(crate) fn filter_checks(&self, input: &Input) -> Vec<Check> {
        let refused = input.carries().filter(|content| self.refuses(*content));
        refused.map(|content| Check::new(content.into(), "absent", Some("present"), false)).collect()
    }

    pub(crate) fn filters_accept(&self, input: &Input) -> bool {
        !input.carries().any(|content| self.refuses(content))
    }
}

impl Condition for Filters {
    fn scope(&self) -> ConditionScope {
        ConditionScope::Request
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.filters_accept(input)
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        rule.filter_checks(input)
    }

    fn variations(&self, rule: &RuleEntry, matching: &Input) -> Vec<Input> {
        let mut inputs: Vec<_> = rule.request_filters().map(|content| matching.clone().carrying(content)).collect();
        if rule.is_tcp_certificate_rule() {
            inputs.push(matching.opaque().carrying(FilteredContent::AppTls));
        }

        inputs
    }
}
