//! Supervisor features that a rule requires. They are derived from its destination, so there is no key for them.

use super::{Check, Condition, ConditionScope, RuleEntry, join};
use crate::input::Input;

pub(super) struct RequiredFeatures;

impl Condition for RequiredFeatures {
    fn scope(&self) -> ConditionScope {
        ConditionScope::Supervisor
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.needs.iter().all(|required| input.features().iter().any(|feature| **feature == **required))
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        if rule.needs.is_empty() {
            return Vec::new();
        }

        let actual = Some(join(input.features(), ", ")).filter(|actual| !actual.is_empty());
        vec![Check::new("supported", rule.needs.join(", "), actual.as_deref(), self.holds(rule, input))]
    }

    fn satisfy(&self, rule: &RuleEntry, input: Input) -> Input {
        let features = rule.needs.iter().map(|required| required.as_str().into());
        if rule.needs.is_empty() { input } else { input.with_features(features) }
    }
}
