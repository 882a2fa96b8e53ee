//! Compares the schemas in `docs/schemas` with the parsers of their files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use serde_json::{Value, json};

use crate::workspace_root;

/// A name that resembles no valid one, so that a parser responds with a list of those.
pub const PROBE: &str = "zzzzzzzzzzzz";

const VALIDATE: &str = "
import json, sys, jsonschema
schema, documents = (json.load(open(path)) for path in sys.argv[1:])
jsonschema.Draft202012Validator.check_schema(schema)
validator = jsonschema.Draft202012Validator(schema)
errors = (next(validator.iter_errors(document), None) for document in documents)
json.dump([error and f'{list(error.absolute_path)}: {error.message}' for error in errors], sys.stdout)
";

/// A parser that takes a file's contents as JSON, and returns its errors with their remedies, one per line.
pub type Parser = Box<dyn Fn(&Value) -> Result<(), String>>;

/// A kind of file that has both a schema and a parser.
pub struct FileFormat {
    /// `NAME` in `docs/schemas/NAME.schema.json`.
    pub name: &'static str,
    /// Valid files.
    pub examples: Vec<Value>,
    pub parse: Parser,
}

impl FileFormat {
    /// Asserts that the schema has the keys and choices that the parser lists in its errors, and that the examples use
    /// every key, which shows that the parser accepts it.
    pub fn assert_same_keys(&self) {
        let root = load(self.name);
        let mut unused_by_object = BTreeMap::new();

        for example in &self.examples {
            assert_eq!((self.parse)(example), Ok(()), "{example}");

            for (pointer, value) in nodes(example) {
                let schema = subschema(&root, &pointer);
                if let Some(choices) = schema.get("enum") {
                    let choices: BTreeSet<String> = serde_json::from_value(choices.clone()).unwrap();
                    let offered = self.offered_names(&replace(example, &pointer, json!(PROBE)));
                    assert_eq!(choices, offered, "{}.schema.json (left) differs at {pointer:?}", self.name);
                }

                let Some(object) = value.as_object().filter(|_| schema.get("properties").is_some()) else { continue };
                let names = keys(&schema["properties"]);
                let missing = &self.offered_names(&with_unknown_key(example, &pointer)) - &names;
                assert!(missing.is_empty(), "{}.schema.json lacks {missing:?} at {pointer:?}", self.name);

                let unused = unused_by_object.entry(schema["properties"].to_string()).or_insert(names);
                unused.retain(|name| !object.contains_key(name));
            }
        }

        let unused: Vec<_> = unused_by_object.into_values().flatten().collect();
        assert!(unused.is_empty(), "no example of {} uses {unused:?}", self.name);
    }

    /// Changes each value of each example in many ways. Asserts that the schema accepts every file that the parser
    /// accepts, and rejects the same unknown keys. Needs python-jsonschema.
    pub fn assert_same_verdicts(&self) {
        let bounds = beyond_bounds(&load(self.name));
        let mut accepted = self.examples.clone();
        let mut rejected = Vec::new();

        for example in &self.examples {
            assert_eq!((self.parse)(example), Ok(()), "{example}");

            for (pointer, value) in nodes(example) {
                let files = mutations(value, &bounds).into_iter().map(|value| replace(example, &pointer, value));
                accepted.extend(files.filter(|file| (self.parse)(file).is_ok()));

                if value.is_object() {
                    let file = with_unknown_key(example, &pointer);
                    match (self.parse)(&file) {
                        Ok(()) => accepted.push(file),
                        Err(_) => rejected.push(file),
                    }
                }
            }
        }

        let errors: BTreeSet<_> = validate(self.name, &accepted).into_iter().flatten().collect();
        assert!(errors.is_empty(), "only the parser of {} accepts {errors:#?}", self.name);

        for (file, error) in rejected.iter().zip(validate(self.name, &rejected)) {
            assert!(error.is_some(), "only the schema of {} accepts {file}", self.name);
        }
    }

    /// Returns the names that the parser offers in place of the probe in `file`.
    fn offered_names(&self, file: &Value) -> BTreeSet<String> {
        let errors = (self.parse)(file).unwrap_err();
        let error = errors.lines().find(|line| line.contains(PROBE)).expect(&errors);

        match error.split_once("one of: ").or(error.split_once("known keys: ")) {
            Some((_, list)) => list.trim_end_matches(')').split(", ").map(str::to_owned).collect(),
            None => error.split('"').skip(1).step_by(2).filter(|name| *name != PROBE).map(str::to_owned).collect(),
        }
    }
}

/// Reads a published schema.
pub fn load(name: &str) -> Value {
    serde_json::from_slice(&fs::read(path(name)).unwrap()).unwrap()
}

/// Asserts that a published schema equals `generated`. If `UPDATE_SCHEMA` is set, it is written first.
#[track_caller]
pub fn assert_published(name: &str, generated: &Value) {
    if env::var_os("UPDATE_SCHEMA").is_some() {
        fs::write(path(name), format!("{generated:#}\n")).unwrap();
    }

    assert!(load(name) == *generated, "{name}.schema.json is out of date: run this test with UPDATE_SCHEMA=1");
}

/// Validates files with python-jsonschema, and returns the first error of each.
pub fn validate(name: &str, files: &[Value]) -> Vec<Option<String>> {
    let input = tempfile::NamedTempFile::new().unwrap();
    fs::write(&input, json!(files).to_string()).unwrap();

    let mut python = Command::new("/usr/bin/python3");
    let output = python.args(["-c", VALIDATE]).arg(path(name)).arg(input.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the keys of an object.
pub fn keys(object: &Value) -> BTreeSet<String> {
    object.as_object().unwrap().keys().cloned().collect()
}

/// Adds [`PROBE`] to the object at `pointer`.
pub fn with_unknown_key(file: &Value, pointer: &str) -> Value {
    let mut file = file.clone();
    file.pointer_mut(pointer).unwrap()[PROBE] = json!(7);
    file
}

fn path(name: &str) -> PathBuf {
    workspace_root().join(format!("docs/schemas/{name}.schema.json"))
}

/// Returns `root` and all values below it, each with its JSON pointer. Keys are not escaped.
fn nodes(root: &Value) -> Vec<(String, &Value)> {
    let children: Vec<_> = match root {
        Value::Object(members) => members.iter().map(|(key, value)| (key.clone(), value)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(index, value)| (index.to_string(), value)).collect(),
        _ => Vec::new(),
    };

    let mut found = vec![(String::new(), root)];
    for (key, child) in children {
        found.extend(nodes(child).into_iter().map(|(pointer, value)| (format!("/{key}{pointer}"), value)));
    }
    found
}

/// Returns the part of a schema that applies at `pointer` in a file.
fn subschema<'a>(root: &'a Value, pointer: &str) -> &'a Value {
    let mut schema = root;
    for key in pointer.split('/').skip(1) {
        schema = schema["properties"].get(key).or(schema.get("items")).unwrap_or(&schema["additionalProperties"]);
        if let Some(reference) = schema["$ref"].as_str() {
            schema = root.pointer(reference.trim_start_matches('#')).unwrap();
        }
    }
    schema
}

fn replace(file: &Value, pointer: &str, value: Value) -> Value {
    let mut file = file.clone();
    *file.pointer_mut(pointer).unwrap() = value;
    file
}

/// Returns replacements for `value`: other types, other notations, and the value without each of its keys.
fn mutations(value: &Value, bounds: &BTreeSet<i64>) -> Vec<Value> {
    let mut values = vec![Value::Null, json!(true), json!(7), json!("7"), json!(PROBE), json!({})];
    match value {
        Value::Object(members) => {
            for key in members.keys() {
                let mut rest = members.clone();
                rest.remove(key);
                values.push(rest.into());
            }
        }
        Value::Array(items) => values.extend([json!([]), json!(items.first())]),
        Value::Number(number) => {
            values.push(json!(number.to_string()));
            values.extend(bounds.iter().copied().map(Value::from));
        }
        _ => values.push(json!([value])),
    }
    values
}

/// Returns the numbers just outside each range in a schema.
fn beyond_bounds(schema: &Value) -> BTreeSet<i64> {
    let mut numbers = BTreeSet::new();
    for (_, node) in nodes(schema) {
        numbers.extend(node["minimum"].as_i64().map(|minimum| minimum - 1));
        numbers.extend(node["maximum"].as_i64().map(|maximum| maximum + 1));
    }
    numbers
}
