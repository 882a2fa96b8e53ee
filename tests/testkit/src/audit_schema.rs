//! Validates audit logs against the record types, and against `docs/schemas/audit.schema.json` with python-jsonschema.

use std::collections::BTreeSet;
use std::path::Path;

use nova_audit::Record;
use serde_json::{Value, json};

use crate::json_schema::{validate, with_unknown_key};

/// Asserts that every line of `log` is a valid record, and that it has exactly these kinds, sorted and space-separated.
#[track_caller]
pub fn assert_matches_audit_schema(log: &Path, kinds: &str) {
    let mut records: Vec<Value> = Vec::new();
    for line in std::fs::read_to_string(log).unwrap().lines() {
        assert_parses_without_loss(line);
        records.push(serde_json::from_str(line).unwrap());
    }

    for (record, error) in records.iter().zip(validate("audit", &records)) {
        assert_eq!(error, None, "{record}");
    }

    let extended: Vec<_> = records.iter().map(|record| with_unknown_key(record, "")).collect();
    assert!(validate("audit", &extended).iter().all(Option::is_some), "the schema accepts an unknown field");

    let found: BTreeSet<_> = records.iter().map(|record| record["kind"].as_str().unwrap()).collect();
    assert_eq!(Vec::from_iter(found).join(" "), kinds);
}

/// Asserts that [`Record`] holds every field of a line that a supervisor wrote.
#[track_caller]
pub(crate) fn assert_parses_without_loss(line: &str) {
    let record = Record::parse(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    let mut written: Value = serde_json::from_str(line).unwrap();
    written.as_object_mut().unwrap().remove("previous");
    assert_eq!(json!(record), written);
}
