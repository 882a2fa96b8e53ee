//! Generates `docs/schemas/audit.schema.json` from the types. Unlike the parser, the schema accepts only what this release writes.

use std::borrow::Cow;
use std::{any, env, fs};

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};
use strum::{VariantArray, VariantNames};

use crate::code::Code;
use crate::detail::{CaRejection, Detail, DetailCode};
use crate::field::Field;
use crate::record::Record;
use crate::verdict::Verdict;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/schemas/audit.schema.json");
const TIME_PATTERN: &str = r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z$";
const HASH_PATTERN: &str = "^[0-9a-f]{64}$";

#[test]
fn published_schema_is_current() {
    let generated = serde_json::to_string_pretty(&generate()).unwrap() + "\n";
    if env::var_os("UPDATE_SCHEMA").is_some() {
        fs::write(PATH, &generated).unwrap();
    }

    assert!(fs::read_to_string(PATH).unwrap() == generated, "regenerate it: UPDATE_SCHEMA=1 cargo test -p nova-audit");
}

#[test]
fn searchable_fields_exist() {
    let schema = generate();
    for name in Field::VARIANTS {
        let paths = ["network", "syscall"].map(|record| format!("/$defs/{record}/properties/{name}"));
        assert!(paths.iter().any(|path| schema.pointer(path).is_some()), "{name}");
    }
}

fn generate() -> Schema {
    let settings = SchemaSettings::draft2020_12().for_serialize().with_transform(RecursiveTransform(tighten));
    let mut schema = settings.into_generator().into_root_schema_for::<Record>().to_value();
    schema["title"] = json!("nova audit record");

    let network = &mut schema["$defs"]["network"];
    complete_record(network);
    limit_verdicts(network, &[Verdict::Allow, Verdict::Deny, Verdict::WouldDeny, Verdict::Error, Verdict::Unused]);
    network["if"] = json!({"properties": {"kind": {"const": "summary"}}});
    network["then"] = json!({"required": ["count"]});
    network["else"] = json!({"required": ["decision_id"]});

    let syscall = &mut schema["$defs"]["syscall"];
    complete_record(syscall);
    limit_verdicts(syscall, &[Verdict::Allow, Verdict::Deny, Verdict::Recorded]);

    for record in schema["$defs"]["log"]["oneOf"].as_array_mut().unwrap() {
        complete_record(record);
    }

    schema.try_into().unwrap()
}

/// Forbids unknown fields and `null`, and removes the keywords that describe only the Rust types.
fn tighten(schema: &mut Schema) {
    schema.remove("default");
    schema.remove("format");

    if schema.get("properties").is_some() {
        schema.insert("additionalProperties".to_owned(), false.into());
    }

    // An `Option` has the types `[T, "null"]`.
    if let Some(types) = schema.get_mut("type").filter(|types| types.is_array()) {
        *types = types[0].take();
    }
}

/// Adds the field of the hash chain, and the formats of times and hashes.
fn complete_record(record: &mut Value) {
    record["required"].as_array_mut().unwrap().push(json!("previous"));
    record["properties"]["previous"] = json!({"description": "SHA-256 hash of the preceding line.", "type": "string"});

    for (name, property) in record["properties"].as_object_mut().unwrap() {
        match name.as_str() {
            "time" => property["pattern"] = json!(TIME_PATTERN),
            "previous" | "last_hash" | "sha256" => property["pattern"] = json!(HASH_PATTERN),
            _ => {}
        }
    }
}

fn limit_verdicts(record: &mut Value, verdicts: &[Verdict]) {
    record["properties"]["verdict"]["enum"] = verdicts.iter().map(|verdict| verdict.as_str()).collect();
}

impl<T: VariantNames> JsonSchema for Code<T> {
    fn schema_name() -> Cow<'static, str> {
        any::type_name::<T>().rsplit("::").next().unwrap().into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"enum": T::VARIANTS})
    }
}

impl JsonSchema for Code<Detail> {
    fn schema_name() -> Cow<'static, str> {
        "Detail".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let sentences: Vec<_> = CaRejection::VARIANTS.iter().map(|rejection| rejection.sentence()).collect();
        json_schema!({"anyOf": [generator.subschema_for::<Code<DetailCode>>(), {"enum": sentences}]})
    }
}
