//! The `upgrade` condition: protocols that a request may switch to. Traffic after the upgrade is not inspected.

use nova_model::yaml::{Map, Reader};
use serde_json::json;

use super::{
    Block, Check, Condition, ConditionScope, DestinationKind, Key, RuleEntry, join, parse_string_set, set_contains,
};
use crate::input::Input;

const MAX_PROTOCOLS: usize = 256;
const KEYS: [Key; 1] = [Key {
    name: "upgrade",
    schema: || json!({"type": "array", "minItems": 1, "maxItems": MAX_PROTOCOLS, "items": {"enum": ["websocket"]}}),
}];

pub(super) struct Upgrade;

impl Condition for Upgrade {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Rule, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        if let Some(node) = map.get("upgrade") {
            let remedy = "only websocket is supported: use [websocket]";
            let validate_protocol = |text: &str| if text == "websocket" { Ok(()) } else { Err("unsupported protocol") };
            rule.upgrade = parse_string_set(reader, node, "upgrade", MAX_PROTOCOLS, remedy, validate_protocol)?;
        }
        Some(())
    }

    fn validate(&self, rule: &RuleEntry, _: DestinationKind) -> Option<(String, &'static str)> {
        if rule.upgrade.is_empty() {
            return None;
        }

        if rule.l4 {
            let remedy = "add http, or remove upgrade: a rule without http allows everything on the connection";
            return Some(("upgrade needs an http block".to_owned(), remedy));
        }

        let allows_get = set_contains(&rule.methods, "GET") || set_contains(&rule.methods, "*");
        let message = "a WebSocket opens with GET, which this rule does not allow".to_owned();
        (!allows_get).then_some((message, "add GET to the methods"))
    }

    fn scope(&self) -> ConditionScope {
        ConditionScope::Request
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.l4 || input.upgrade().is_none_or(|protocol| set_contains(&rule.upgrade, protocol))
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        let requested = input.upgrade();
        if requested.is_none() || rule.l4 {
            return Vec::new();
        }

        let allowed = join(rule.upgrade.keys(), ", ");
        vec![Check::new("upgrade", allowed, requested, self.holds(rule, input))]
    }

    fn remedy(&self, input: &Input) -> Option<String> {
        input.upgrade().map(|protocol| format!("`upgrade: [{protocol}]`"))
    }

    fn variations(&self, rule: &RuleEntry, matching: &Input) -> Vec<Input> {
        if rule.upgrade.is_empty() {
            return Vec::new();
        }

        let requested = rule.upgrade.keys().map(String::as_str).chain(["no-such-protocol"]);
        requested.map(|protocol| matching.clone().with_upgrade(protocol)).collect()
    }
}
