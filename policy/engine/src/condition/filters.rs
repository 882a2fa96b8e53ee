//! The filters `app_credentials: deny` and `get_body: deny`. The compiler reads their keys, because they are also
//! settings of the rule's dial target.

use super::{Check, Condition, ConditionScope, RuleEntry};
use crate::input::{FilteredContent, Input};

pub(super) struct Filters;

impl RuleEntry {
    /// Returns whether the rule does not match requests with `content`.
    pub fn refuses(&self, content: FilteredContent) -> bool {
        self.refuses.get(&content) == Some(&true)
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
        let refused = input.carries().filter(|content| rule.refuses(*content));
        refused.map(|content| Check::new(content.into(), "absent", Some("present"), false)).collect()
    }

    fn variations(&self, rule: &RuleEntry, matching: &Input) -> Vec<Input> {
        rule.refuses.keys().map(|content| matching.clone().carrying(*content)).collect()
    }
}
