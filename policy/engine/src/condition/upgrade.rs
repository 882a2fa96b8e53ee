//! `upgrade`: protocols that a request may change to. What follows is bytes that nobody looks at.

use nova_model::yaml::{Map, Reader};
use serde_json::json;

use super::{About, Block, Callee, Condition, Effect, Key, Member, RuleEntry, Test, has, joined, words};
use crate::input::Input;
use crate::risk::Kind;

const MAX: usize = 256;
const KEYS: [Key; 1] = [Key {
    name: "upgrade",
    schema: || json!({"type": "array", "minItems": 1, "maxItems": MAX, "items": {"enum": ["websocket"]}}),
}];

pub(super) struct Upgrade;

impl Condition for Upgrade {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Rule, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        if let Some(node) = map.get("upgrade") {
            let remedy = "only websocket is known: write [websocket]";
            let known = |text: &str| if text == "websocket" { Ok(()) } else { Err("no such protocol") };
            rule.upgrade = words(reader, node, ("upgrade", MAX), remedy, known)?;
        }
        Some(())
    }

    fn misplaced(&self, rule: &RuleEntry, _: Callee) -> Option<(String, &'static str)> {
        if rule.upgrade.is_empty() {
            return None;
        }
        if rule.l4 {
            let remedy = "add http, or remove upgrade: a rule without http allows everything on the connection";
            return Some(("upgrade needs an http block".to_owned(), remedy));
        }
        let gets = has(&rule.methods, "GET") || has(&rule.methods, "*");
        let message = "a WebSocket opens with GET, which this rule does not allow".to_owned();
        (!gets).then_some((message, "add GET to the methods"))
    }

    fn about(&self) -> About {
        About::Request
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.l4 || input.upgrade().is_none_or(|protocol| has(&rule.upgrade, protocol))
    }

    fn tests(&self, rule: &RuleEntry, input: &Input) -> Vec<Test> {
        let asked = input.upgrade().filter(|_| !rule.l4);
        let wanted = || joined(rule.upgrade.keys(), ", ");
        asked.map(|_| Test::new("upgrade", wanted(), asked, self.holds(rule, input))).into_iter().collect()
    }

    fn remedy(&self, input: &Input) -> Option<String> {
        input.upgrade().map(|protocol| format!("`upgrade: [{protocol}]`"))
    }

    fn members(&self) -> &'static [Member] {
        &[Member { name: "upgrade", effect: Effect::Widens, risk: Kind::UpgradeAdded }]
    }

    fn outside(&self, rule: &RuleEntry, inside: &Input) -> Vec<Input> {
        let asked = rule.upgrade.keys().map(String::as_str).chain(["no-such-protocol"]);
        asked.filter(|_| !rule.upgrade.is_empty()).map(|protocol| inside.clone().with_upgrade(protocol)).collect()
    }
}
