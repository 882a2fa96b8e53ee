//! Rules that the compiler has disabled. There is no key for this condition.

use super::{Check, Condition, ConditionScope, RuleEntry};
use crate::input::Input;

pub(super) struct Enabled;

impl Condition for Enabled {
    fn scope(&self) -> ConditionScope {
        ConditionScope::Grant
    }

    fn holds(&self, rule: &RuleEntry, _input: &Input) -> bool {
        !rule.disabled
    }

    fn checks(&self, rule: &RuleEntry, _input: &Input) -> Vec<Check> {
        if rule.disabled { vec![Check::new("enabled", "true", Some("false"), false)] } else { Vec::new() }
    }
}
