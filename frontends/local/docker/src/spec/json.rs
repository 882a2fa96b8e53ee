//! Reads request bodies as Docker does, and finds the settings that the API types would silently drop.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::error::{FieldContext, Result};

/// Go matches keys in any case. These are the top-level keys that restrict something, or that clients spell otherwise.
const FOLDED_KEYS: [&str; 16] = [
    "Cmd",
    "DetachKeys",
    "EndpointsConfig",
    "Entrypoint",
    "Env",
    "HostConfig",
    "Image",
    "Internal",
    "Labels",
    "Name",
    "NetworkDisabled",
    "NetworkingConfig",
    "Options",
    "Privileged",
    "Tty",
    "User",
];

/// Parses a JSON object. An empty body counts as one without keys.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let raw: Option<Map<String, Value>> =
        if body.is_empty() { None } else { serde_json::from_slice(body).field("invalid JSON")? };

    let mut object = Map::new();
    for (key, mut value) in raw.into_iter().flatten() {
        let folded = FOLDED_KEYS.into_iter().find(|known| known.eq_ignore_ascii_case(&key));
        if matches!(folded, Some("Cmd" | "Entrypoint")) && value.is_string() {
            value = Value::Array(vec![value]);
        }
        object.insert(folded.map_or(key, str::to_owned), value);
    }

    let mut object = Value::Object(object);
    remove_nulls(&mut object);
    serde_json::from_value(object).field("invalid request")
}

/// Returns whether `value` differs from Go's zero value, which clients send for every unused setting.
pub(crate) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => items.iter().any(is_set),
        Value::Object(fields) => fields.values().any(is_set),
    }
}

/// Returns a key, at any depth, that is set in `sent` and absent from `parsed`.
pub(super) fn find_dropped<'a>(sent: &'a Value, parsed: &Value) -> Option<&'a str> {
    match sent {
        Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| find_dropped(item, &parsed[index])),
        Value::Object(fields) => fields.iter().find_map(|(key, value)| match parsed.get(key) {
            Some(parsed) => find_dropped(value, parsed),
            None => is_set(value).then_some(key.as_str()),
        }),
        _ => None,
    }
}

fn remove_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}
