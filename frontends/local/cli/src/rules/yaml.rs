//! Formats rules as human-readable YAML, with one line per key.

use nova_local::grant::join;
use nova_policy::spec::RulesSpec;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::output;

/// The keys that are printed first, in this order. The others follow alphabetically.
const LEADING_KEYS: [&str; 25] = [
    "id",
    "name",
    "tenant",
    "owner",
    "form",
    "hosts",
    "from",
    "to",
    "http",
    "mcp",
    "get_body",
    "upgrade",
    "tls",
    "credential",
    "workload",
    "service",
    "host_service",
    "external",
    "cidr",
    "namespace",
    "port",
    "protocol",
    "methods",
    "paths",
    "types",
];
/// Plain scalars that YAML parsers may not read as strings.
const YAML_KEYWORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

/// Formats a rules file.
pub(crate) fn file(RulesSpec { external_cas, credentials, rules }: &RulesSpec) -> String {
    let mut yaml = String::new();
    if !external_cas.is_empty() {
        yaml += &section("external_cas", external_cas);
    }
    yaml += &section("credentials", credentials);
    yaml += &section("rules", rules);
    yaml
}

/// Formats structs as the items of a list. Long lines wrap at spaces, which YAML folds.
pub(crate) fn items(specs: &[impl Serialize]) -> String {
    let mut yaml = String::new();
    for spec in specs {
        let lines = json!(spec).as_object().map(members).unwrap_or_default();
        // The dash is added last, so that the first key's continuations are indented like those of the others.
        let wrapped = output::wrap(&format!("    {}", lines.join("\n    ")));
        yaml += &format!("  - {}\n", wrapped.trim_start());
    }

    yaml
}

/// Formats a string as a scalar, quoted unless it is a simple word.
pub(crate) fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
        && !YAML_KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}

fn section(key: &str, specs: &[impl Serialize]) -> String {
    if specs.is_empty() { format!("{key}: []\n") } else { format!("{key}:\n{}", items(specs)) }
}

fn members(map: &Map<String, Value>) -> Vec<String> {
    let mut members: Vec<_> = map.iter().collect();
    members.sort_by_key(|(key, _)| LEADING_KEYS.iter().position(|leading| leading == key).unwrap_or(usize::MAX));
    members.into_iter().map(|(key, value)| format!("{}: {}", scalar(key), flow(value))).collect()
}

fn flow(value: &Value) -> String {
    match value {
        Value::String(text) => scalar(text),
        Value::Array(items) => format!("[{}]", join(items.iter().map(flow), ", ")),
        Value::Object(map) => format!("{{{}}}", members(map).join(", ")),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}
