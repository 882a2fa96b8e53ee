//! Generates the JSON Schema of a TOML file from the key tables of its reference page.
//!
//! The serializable types would not do: they have no required keys, ranges, defaults or descriptions.

use serde_json::{Value, json};

/// The first words of the types that are written as strings.
const STRING_TYPES: [&str; 10] =
    ["address", "duration", "header", "IP", "name", "network", "path", "SPIFFE", "string", "URL"];

/// One row of a key table.
struct KeyRow<'a> {
    keys: &'a str,
    kind: &'a str,
    default: &'a str,
    description: &'a str,
}

/// Returns the schema of the tables that have the columns Key, Type, Default and Description.
///
/// A heading or an additional first column names the section. A line such as ``With `source = "dev"`:`` makes the keys
/// after it conditional.
pub fn generate(title: &str, page: &str, required_sections: &[&str]) -> Value {
    let mut schema = closed_object();
    schema["$schema"] = json!("https://json-schema.org/draft/2020-12/schema");
    schema["title"] = json!(title);
    schema["required"] = json!(required_sections);

    let mut header = "";
    let mut condition = None;
    for line in page.lines() {
        if line.starts_with("## `[") || line.starts_with("| `[") {
            header = code_spans(line)[0];
            condition = None;
        } else if line.starts_with("With `") && line.ends_with(':') {
            condition = Some(code_spans(line)[0]);
        }

        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        let ["", .., keys, kind, default, description, ""] = cells[..] else { continue };
        if keys.starts_with('`') {
            add_keys(section(&mut schema, header), &KeyRow { keys, kind, default, description }, condition);
        }
    }

    schema
}

/// Returns the schema of a list of `item`, which may be written without brackets if it has one element.
pub fn one_or_many(item: Value) -> Value {
    let mut schema = item.clone();
    schema["type"] = json!(["array", item["type"]]);
    schema["items"] = item;
    schema
}

fn closed_object() -> Value {
    json!({"type": "object", "additionalProperties": false, "required": [], "properties": {}})
}

/// Returns the object for the keys of `[name]` or `[[name]]`, after creating it if necessary.
fn section<'a>(schema: &'a mut Value, header: &str) -> &'a mut Value {
    let is_list = header.starts_with("[[");
    let section = &mut schema["properties"][header.trim_matches(['[', ']'])];
    if section.is_null() {
        *section = if is_list { json!({"type": "array", "items": closed_object()}) } else { closed_object() };
    }

    if is_list { &mut section["items"] } else { section }
}

fn add_keys(section: &mut Value, row: &KeyRow<'_>, condition: Option<&str>) {
    let mut description = format!("{}.", without_links(row.description).trim_end_matches('.'));
    if let Some(condition) = condition {
        description += &format!(" Only with `{condition}`.");
    }
    description += &match row.default.strip_prefix("required") {
        Some(rest) => format!(" Type: {}. Required{rest}.", row.kind),
        None => format!(" Type: {}. Default: {}.", row.kind, row.default),
    };

    let mut schema = value_schema(row.kind);
    schema["description"] = json!(description);

    for key in code_spans(row.keys) {
        section["properties"][key] = schema.clone();
        if row.default == "required" && condition.is_none() {
            section["required"].as_array_mut().unwrap().push(json!(key));
        }
    }
}

/// Translates a cell of the Type column.
fn value_schema(kind: &str) -> Value {
    if let Some(item) = kind.strip_prefix("list of ") {
        return one_or_many(value_schema(item));
    }
    if STRING_TYPES.iter().any(|name| kind.starts_with(name)) {
        return json!({"type": "string"});
    }
    if kind.starts_with("`\"") {
        let choices: Vec<_> = code_spans(kind).iter().map(|choice| choice.trim_matches('"')).collect();
        return json!({"enum": choices});
    }

    let number = |word: &str| word.trim_end_matches(',').parse::<u64>();
    let words: Vec<_> = kind.split(' ').collect();
    match words[..] {
        ["boolean"] => json!({"type": "boolean"}),
        ["table" | "tables"] => json!({"type": "object"}),
        ["integer" | "UID"] | ["0,", "or", ..] => json!({"type": "integer", "minimum": 0}),
        ["at", "least", minimum, ..] => json!({"type": "integer", "minimum": number(minimum).unwrap_or(0)}),
        [minimum, "to" | "or", maximum] => {
            json!({"type": "integer", "minimum": number(minimum).expect(kind), "maximum": number(maximum).expect(kind)})
        }
        _ => panic!("unknown type {kind:?} in a key table"),
    }
}

fn code_spans(markdown: &str) -> Vec<&str> {
    markdown.split('`').skip(1).step_by(2).collect()
}

/// Replaces each `[text](target)` with its text.
fn without_links(markdown: &str) -> String {
    let Some((before, rest)) = markdown.split_once("](") else { return markdown.to_owned() };
    let (before, text) = before.rsplit_once('[').unwrap();
    let (_, after) = rest.split_once(')').unwrap();
    format!("{before}{text}{}", without_links(after))
}
