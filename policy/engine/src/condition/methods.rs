//! `http.methods`: what may be done.

use nova_model::yaml::{Map, Reader};
use serde_json::json;

use super::{About, Block, Condition, Key, RuleEntry, Test, Words, has, joined, words};
use crate::input::Input;

/// Refused everywhere: they echo credentials, or are not requests to a path.
const REFUSED: [&str; 3] = ["CONNECT", "TRACE", "TRACK"];
const MAX: usize = 64;

const KEYS: [Key; 1] = [Key {
    name: "methods",
    schema: || {
        let method = json!({"type": "string", "pattern": "^([*]|[A-Z0-9_-]{1,32})$", "not": {"enum": REFUSED}});
        json!({"type": "array", "minItems": 1, "maxItems": MAX, "items": method})
    },
}];

pub(super) struct Methods;

impl Condition for Methods {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Http, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        let remedy = "write upper-case names like GET, or leave methods out for all";
        rule.methods = match map.get("methods") {
            Some(list) => words(reader, list, ("methods", MAX), remedy, method)?,
            None => Words::from([("*".to_owned(), true)]),
        };
        Some(())
    }

    fn about(&self) -> About {
        About::Request
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.l4 || allows(rule, input.method()) && input.method_override().is_none_or(|other| allows(rule, Some(other)))
    }

    fn tests(&self, rule: &RuleEntry, input: &Input) -> Vec<Test> {
        let test = |name, method| Test::new(name, joined(rule.methods.keys(), ", "), method, allows(rule, method));
        let other = input.method_override().map(|other| test("method_override", Some(other)));
        [test("method", input.method())].into_iter().chain(other).filter(|_| !rule.l4).collect()
    }

    fn remedy(&self, input: &Input) -> Option<String> {
        input.method_override().map(|other| format!("{other} in the same `methods`, for the method override"))
    }

    fn inside(&self, rule: &RuleEntry, input: Input) -> Input {
        match rule.methods.keys().find(|method| *method != "*") {
            Some(method) => input.with_method(method),
            None => input,
        }
    }

    fn outside(&self, _: &RuleEntry, inside: &Input) -> Vec<Input> {
        vec![inside.clone().with_method("NOVA-SAMPLE"), inside.clone().with_method_override(Some("SAMPLE"))]
    }

    fn examples(&self) -> &'static [&'static str] {
        &["methods: [GET]", "methods: [GET, POST]", "methods: ['*']"]
    }
}

fn allows(rule: &RuleEntry, method: Option<&str>) -> bool {
    has(&rule.methods, "*") || method.is_some_and(|method| has(&rule.methods, method))
}

fn method(text: &str) -> Result<(), &'static str> {
    let good = (1..=32).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_'));
    match good || text == "*" {
        true if REFUSED.contains(&text) => Err("this method is refused everywhere"),
        true => Ok(()),
        false => Err("not an upper-case method name"),
    }
}
