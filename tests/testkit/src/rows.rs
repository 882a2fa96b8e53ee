//! Changes of rules.yaml and endpoints.yaml that name the row and the key. A row that is not there fails the test.

use std::iter::from_fn;

use saphyr_parser::{Event, Parser, ScalarStyle};
use serde_json::{Value, json};

/// What rows are told apart by.
const NAMES: [&str; 4] = ["id", "workload_id", "name", "host"];

/// `text` with a merge patch (RFC 7396): objects merge, null removes, all else replaces. Rows of a list go by their
/// names, as in `{"rules": {"x-to-a": {"http": null}}}`, and `*` is each of them. One that says its name may be new.
pub fn edit(text: &str, change: Value) -> String {
    let mut all = read(text);
    merge(&mut all, &change);
    write(&all)
}

pub fn edit_rule(rules: &str, id: &str, change: Value) -> String {
    edit(rules, json!({"rules": {id: change}}))
}

pub fn edit_endpoint(endpoints: &str, workload: &str, change: Value) -> String {
    edit(endpoints, json!({"endpoints": {workload: change}}))
}

/// The rows of endpoints.yaml.
pub fn endpoints(text: &str) -> Vec<Value> {
    read(text)["endpoints"].as_array().expect("a list").clone()
}

/// YAML as JSON. What JSON would write in the same way is a number, `true`, `false` or null, and all else is text.
pub fn read(text: &str) -> Value {
    let mut events = Parser::new_from_str(text).map(|event| event.unwrap_or_else(|error| panic!("{error}: {text}")).0);
    value(&mut events).expect("a document")
}

/// The next value; none where a list or a map ends.
fn value<'a>(events: &mut impl Iterator<Item = Event<'a>>) -> Option<Value> {
    Some(match events.next()? {
        Event::StreamStart | Event::DocumentStart(_) => return value(events),
        Event::Scalar(text, ScalarStyle::Plain, ..) => {
            let json = serde_json::from_str::<Value>(&text).ok().filter(|json| format!("{json}") == text);
            json.unwrap_or_else(|| text.into())
        }
        Event::Scalar(text, ..) => text.into(),
        Event::SequenceStart(..) => from_fn(|| value(events)).collect(),
        Event::MappingStart(..) => from_fn(|| match events.next()? {
            Event::Scalar(key, ..) => Some((key.into_owned(), value(events)?)),
            _ => None,
        })
        .collect(),
        _ => return None,
    })
}

/// Each row on a line of its own, in JSON, which is YAML as well. `rules` or `endpoints` are last: more may follow.
fn write(all: &Value) -> String {
    let mut all: Vec<_> = all.as_object().expect("a map").iter().collect();
    all.sort_by_key(|(key, _)| ["rules", "endpoints"].contains(&key.as_str()));
    let lines = |(key, value): (&String, &Value)| match value.as_array() {
        Some(rows) => format!("{key}:\n{}", rows.iter().map(|row| format!("  - {row}\n")).collect::<String>()),
        None => format!("{key}: {value}\n"),
    };
    all.into_iter().map(lines).collect()
}

fn merge(old: &mut Value, change: &Value) {
    match (old, change) {
        (Value::Array(rows), Value::Object(changes)) => {
            changes.iter().for_each(|(name, change)| merge_row(rows, name, change));
        }
        (Value::Object(old), Value::Object(changes)) => {
            for (key, change) in changes {
                if change.is_null() {
                    assert!(old.remove(key).is_some(), "there is no {key} to remove: {old:?}");
                } else {
                    merge(old.entry(key).or_insert_with(|| json!({})), change);
                }
            }
        }
        (old, change) => *old = change.clone(),
    }
}

fn merge_row(rows: &mut Vec<Value>, name: &str, change: &Value) {
    let is_called = |row: &Value| NAMES.iter().any(|key| row[key] == *name);
    let is_meant = |row: &Value| name == "*" || is_called(row);
    if change.is_null() && rows.iter().any(is_meant) {
        rows.retain(|row| !is_meant(row));
    } else if rows.iter().any(is_meant) {
        rows.iter_mut().filter(|row| is_meant(row)).for_each(|row| merge(row, change));
    } else {
        assert!(is_called(change), "no row is called {name}: {rows:?}");
        rows.push(change.clone());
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
    fn a_change_hits_its_row_alone_and_more_rows_may_follow() {
        let text = edit(TEXT, json!({"rules": {"a": {"to": {"port": null, "ca": "web"}}, "b": null}}));
        let wanted = r#"{"id":"a","to":{"ca":"web","cidr":"NET.0/24"},"token":"0011"}"#;
        assert_eq!(text, format!("cas:\n  - {{\"name\":\"web\"}}\nrules:\n  - {wanted}\n"));
        let more = edit_rule(&format!("{text}  - id: c\n"), "*", json!({"audit": true}));
        assert_eq!(read(&more)["rules"][1], json!({"id": "c", "audit": true}));
    }

    #[test]
    #[should_panic(expected = "no row is called c")]
    fn a_row_that_is_not_there_cannot_be_changed() {
        edit_rule(TEXT, "c", json!({"audit": true}));
    }
}
