//! Validates audit logs against the record types, and against `docs/schemas/audit.schema.json` with python-jsonschema.

use std::path::Path;
use std::process::Command;

use nova_audit::Record;
use serde_json::{Value, json};

use crate::workspace_root;

const VALIDATE: &str = "
import json, sys, jsonschema
schema = json.load(open(sys.argv[1]))
jsonschema.Draft202012Validator.check_schema(schema)
validator, kinds = jsonschema.Draft202012Validator(schema), set()
for record in map(json.loads, open(sys.argv[2])):
    validator.validate(record)
    assert not validator.is_valid({**record, 'unknown': 1}), record
    kinds.add(record['kind'])
print(*sorted(kinds), end='')
";

/// Asserts that every line of `log` is a valid record, and that it has exactly these kinds, sorted and space-separated.
#[track_caller]
pub fn assert_matches_audit_schema(log: &Path, kinds: &str) {
    for line in std::fs::read_to_string(log).unwrap().lines() {
        assert_parses_without_loss(line);
    }

    let schema = workspace_root().join("docs/schemas/audit.schema.json");
    let output = Command::new("/usr/bin/python3").args(["-c", VALIDATE]).arg(schema).arg(log).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout), kinds);
}

/// Asserts that [`Record`] holds every field of a line that a supervisor wrote.
#[track_caller]
pub(crate) fn assert_parses_without_loss(line: &str) {
    let record = Record::parse(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    let mut written: Value = serde_json::from_str(line).unwrap();
    written.as_object_mut().unwrap().remove("previous");
    assert_eq!(json!(record), written);
}
