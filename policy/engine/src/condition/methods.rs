//! The `http.methods` condition.

use nova_model::yaml::{Map, Reader};
use serde_json::json;

use super::{Block, Check, Condition, ConditionScope, Key, RuleEntry, StringSet, join, parse_string_set, set_contains};
use crate::decision::DecisionReason;
use crate::input::Input;
use crate::method_guard::{FORBIDDEN_METHODS, INVALID_OVERRIDE};

const MAX_METHODS: usize = 64;

const KEYS: [Key; 1] = [Key {
    name: "methods",
    schema: || {
        let method =
            json!({"type": "string", "pattern": "^([*]|[A-Z0-9_-]{1,32})$", "not": {"enum": FORBIDDEN_METHODS}});
        json!({"type": "array", "minItems": 1, "maxItems": MAX_METHODS, "items": method})
    },
}];

pub(super) struct Methods;

impl Condition for Methods {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Http, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        let remedy = "use upper-case names such as GET, or omit methods to allow all";
        rule.methods = match map.get("methods") {
            Some(list) => parse_string_set(reader, list, "methods", MAX_METHODS, remedy, validate_method)?,
            None => StringSet::from([("*".to_owned(), true)]),
        };
        Some(())
    }

    fn scope(&self) -> ConditionScope {
        ConditionScope::Request
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        let allows_override = input.method_override().is_none_or(|overridden| allows(rule, Some(overridden)));
        accepts_override(rule, input) && (rule.l4 || allows(rule, input.method()) && allows_override)
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        if !accepts_override(rule, input) {
            return vec![Check::new("method_override", "a valid override", input.method_override(), false)];
        }
        if rule.l4 {
            return Vec::new();
        }

        let check = |name, method| Check::new(name, join(rule.methods.keys(), ", "), method, allows(rule, method));
        let overridden = input.method_override().map(|overridden| check("method_override", Some(overridden)));
        [check("method", input.method())].into_iter().chain(overridden).collect()
    }

    fn denial_reason(&self, rules: &[&RuleEntry], input: &Input) -> Option<DecisionReason> {
        let is_invalid = input.method_override() == Some(INVALID_OVERRIDE);
        (is_invalid && !rules.iter().any(|rule| accepts_override(rule, input))).then_some(DecisionReason::Malformed)
    }

    fn remedy(&self, input: &Input) -> Option<String> {
        if input.method_override() == Some(INVALID_OVERRIDE) {
            return Some("no `methods`, for the invalid method override".to_owned());
        }

        input.method_override().map(|overridden| format!("{overridden} in the same `methods`, for the method override"))
    }

    fn satisfy(&self, rule: &RuleEntry, input: Input) -> Input {
        match rule.methods.keys().find(|method| *method != "*") {
            Some(method) => input.with_method(method),
            None => input,
        }
    }

    fn variations(&self, _: &RuleEntry, matching: &Input) -> Vec<Input> {
        vec![matching.clone().with_method("NOVA-SAMPLE"), matching.clone().with_method_override(Some("SAMPLE"))]
    }

    fn examples(&self) -> &'static [&'static str] {
        &["methods: [GET]", "methods: [GET, POST]", "methods: ['*']"]
    }
}

fn allows(rule: &RuleEntry, method: Option<&str>) -> bool {
    set_contains(&rule.methods, "*") || method.is_some_and(|method| set_contains(&rule.methods, method))
}

/// Returns whether any override of `input` is valid, or the rule restricts no method and so ignores it.
fn accepts_override(rule: &RuleEntry, input: &Input) -> bool {
    let allows_all = || rule.l4 || set_contains(&rule.methods, "*");
    input.method_override() != Some(INVALID_OVERRIDE) || (rule.is_lenient() && !input.is_strict() && allows_all())
}

fn validate_method(text: &str) -> Result<(), &'static str> {
    let valid = (1..=32).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_'));
    match valid || text == "*" {
        true if FORBIDDEN_METHODS.contains(&text) => Err("method is never allowed"),
        true => Ok(()),
        false => Err("not an upper-case method name"),
    }
}
