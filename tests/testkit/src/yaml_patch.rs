//! Patches `rules.yaml` and `endpoints.yaml` by entry name and key. Patching a missing entry fails the test.

use std::iter::from_fn;

use saphyr_parser::{Event, Parser, ScalarStyle};
use serde_json::{Value, json};

/// Keys that identify a list entry.
const NAME_KEYS: [&str; 5] = ["id", "workload_id", "pod_uid", "name", "host"];

/// Applies a JSON merge patch (RFC 7396) to `text`: objects merge, `null` removes, and other values replace.
///
/// List entries are addressed by name, as in `{"rules": {"x-to-a": {"http": null}}}`, and `*` matches all of them. A
/// patch that contains its own name adds the entry if it is missing.
pub fn edit(text: &str, patch: Value) -> String {
    let mut document = parse(text);
    merge(&mut document, &patch);
    serialize(&document)
}

pub fn edit_rule(rules: &str, id: &str, patch: Value) -> String {
    edit(rules, json!({"rules": {id: patch}}))
}

pub fn edit_endpoint(endpoints: &str, workload: &str, patch: Value) -> String {
    edit(endpoints, json!({"endpoints": {workload: patch}}))
}

/// Returns the entries of `endpoints.yaml`.
pub fn endpoints(text: &str) -> Vec<Value> {
    parse(text)["endpoints"].as_array().unwrap().clone()
}

/// Parses YAML into a JSON value. A plain scalar that round-trips through JSON keeps its JSON type; any other is a
/// string.
pub fn parse(text: &str) -> Value {
    let mut events = Parser::new_from_str(text).map(|event| event.unwrap_or_else(|error| panic!("{error}: {text}")).0);
    parse_value(&mut events).unwrap()
}

/// Parses the next value. Returns `None` at the end of a sequence or mapping.
fn parse_value<'a>(events: &mut impl Iterator<Item = Event<'a>>) -> Option<Value> {
    Some(match events.next()? {
        Event::StreamStart | Event::DocumentStart(_) => return parse_value(events),
        Event::Scalar(text, ScalarStyle::Plain, ..) => {
            let json = serde_json::from_str::<Value>(&text).ok().filter(|json| format!("{json}") == text);
            json.unwrap_or_else(|| text.into())
        }
        Event::Scalar(text, ..) => text.into(),
        Event::SequenceStart(..) => from_fn(|| parse_value(events)).collect(),
        Event::MappingStart(..) => from_fn(|| match events.next()? {
            Event::Scalar(key, ..) => Some((key.into_owned(), parse_value(events)?)),
            _ => None,
        })
        .collect(),
        _ => return None,
    })
}

/// Serializes as YAML with one JSON list entry per line. `rules` and `endpoints` come last, so that entries can be
/// appended.
fn serialize(document: &Value) -> String {
    let mut sections: Vec<_> = document.as_object().unwrap().iter().collect();
    sections.sort_by_key(|(key, _)| ["rules", "endpoints"].contains(&key.as_str()));

    let render = |(key, value): (&String, &Value)| match value.as_array() {
        Some(entries) => {
            format!("{key}:\n{}", entries.iter().map(|entry| format!("  - {entry}\n")).collect::<String>())
        }
        None => format!("{key}: {value}\n"),
    };
    sections.into_iter().map(render).collect()
}

fn merge(old: &mut Value, patch: &Value) {
    match (old, patch) {
        (Value::Array(entries), Value::Object(patches)) => {
            patches.iter().for_each(|(name, patch)| merge_entry(entries, name, patch));
        }
        (Value::Object(old), Value::Object(patches)) => {
            for (key, patch) in patches {
                if patch.is_null() {
                    assert!(old.remove(key).is_some(), "no key {key} to remove: {old:?}");
                } else {
                    merge(old.entry(key).or_insert_with(|| json!({})), patch);
                }
            }
        }
        (old, patch) => *old = patch.clone(),
    }
}

fn merge_entry(entries: &mut Vec<Value>, name: &str, patch: &Value) {
    let has_name = |entry: &Value| NAME_KEYS.iter().any(|key| entry[key] == *name);
    let is_selected = |entry: &Value| name == "*" || has_name(entry);
    if patch.is_null() && entries.iter().any(is_selected) {
        entries.retain(|entry| !is_selected(entry));
    } else if entries.iter().any(is_selected) {
        entries.iter_mut().filter(|entry| is_selected(entry)).for_each(|entry| merge(entry, patch));
    } else {
        assert!(has_name(patch), "no entry named {name}: {entries:?}");
        entries.push(patch.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "
rules:
  - id: a
    to: {cidr: NET.0/24, port: 443}
    token: 0011
  - {id: b, http: {paths: ['/**']}, audit: true}
cas: [{name: web}]
";

    #[test]
    fn patches_only_named_entry() {
        let text = edit(TEXT, json!({"rules": {"a": {"to": {"port": null, "ca": "web"}}, "b": null}}));
        let expected = r#"{"id":"a","to":{"ca":"web","cidr":"NET.0/24"},"token":"0011"}"#;
        assert_eq!(text, format!("cas:\n  - {{\"name\":\"web\"}}\nrules:\n  - {expected}\n"));
        let appended = edit_rule(&format!("{text}  - id: c\n"), "*", json!({"audit": true}));
        assert_eq!(parse(&appended)["rules"][1], json!({"id": "c", "audit": true}));
    }

    #[test]
    #[should_panic(expected = "no entry named c")]
    fn panics_on_missing_entry() {
        edit_rule(TEXT, "c", json!({"audit": true}));
    }
}
