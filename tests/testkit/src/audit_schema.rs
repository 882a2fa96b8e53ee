//! Validates audit logs against `docs/audit.schema.json` with python-jsonschema.

use std::path::Path;
use std::process::Command;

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
    let schema = workspace_root().join("docs/audit.schema.json");
    let output = Command::new("/usr/bin/python3").args(["-c", VALIDATE]).arg(schema).arg(log).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout), kinds);
}
