//! What the asking supervisor must be able to do. No key says it: it follows from what the rule leads to.

use super::{About, Condition, Effect, Member, RuleEntry, Test, joined};
use crate::input::Input;
use crate::risk::Kind;

pub(super) struct Needs;

impl Condition for Needs {
    fn about(&self) -> About {
        About::Supervisor
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.needs.iter().all(|need| input.can().iter().any(|can| **can == **need))
    }

    fn tests(&self, rule: &RuleEntry, input: &Input) -> Vec<Test> {
        let got = Some(joined(input.can(), ", ")).filter(|got| !got.is_empty());
        let test = || Test::new("supported", rule.needs.join(", "), got.as_deref(), self.holds(rule, input));
        (!rule.needs.is_empty()).then(test).into_iter().collect()
    }

    fn members(&self) -> &'static [Member] {
        &[Member { name: "needs", effect: Effect::Narrows, risk: Kind::RouteChanged }]
    }

    fn inside(&self, rule: &RuleEntry, input: Input) -> Input {
        if rule.needs.is_empty() {
            input
        } else {
            input.with_abilities(rule.needs.iter().map(|need| need.as_str().into()))
        }
    }
}
