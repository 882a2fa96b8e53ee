//! Checks that [`ConfigFile`], the JSON Schema and the parser agree on every section, key and type.

use std::path::Path;

use nova_testkit::config_schema::ConfigSchema;
use nova_testkit::config_tables;
use nova_testkit::json_schema::assert_published;

use super::ConfigFile;
use crate::Config;

const BASE: &str = r#"
node = { id = "node-1", mode = "production", uid = 100, gid = 100 }
endpoints = { file = "endpoints.yaml" }
profiles = { dir = "profiles", keys = "keys.json", bundle = "store", serials = "serials.json" }
recording = { dir = "recordings" }
guests = { root = "guests", vsock = true, port = 15011 }
admin = { socket = "admin.sock" }
metrics = { listen = "127.0.0.1:9464", allow_from = ["10.9.0.0/16"] }
sandbox = { allow_root = true, allow_no_landlock = true, read = ["/etc/extra"] }
files = { poll_interval = "10s" }

[audit]
file = "audit.jsonl"
required = false
rotate_bytes = 100000000
retain_bytes = 500000000
retain_days = 7
retain_min_hours = 24
bytes_per_hour = 5000000
"#;

const SCHEMA: ConfigSchema = ConfigSchema {
    base: BASE,
    variants: &["node = { id = 'node-1', mode = 'dev', record = true, hold = '30s' }"],
    parse: |text| Config::parse(text, Path::new("syscalls.toml")).map(drop),
};

#[test]
fn parser_accepts_serialized_files() {
    SCHEMA.assert_round_trips::<ConfigFile>();
}

#[test]
fn has_same_keys_as_parser() {
    SCHEMA.assert_same_keys::<ConfigFile>();
}

#[test]
fn published_schema_is_current() {
    let page = include_str!("../../../../docs/reference/syscalls.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Configuration")).unwrap();
    let required = ["node", "endpoints", "profiles", "guests", "audit", "admin"];
    let schema = config_tables::generate("nova-syscall-supervisor configuration", section, &required);

    assert_published("syscalls", &schema);
    SCHEMA.file_format("syscalls").assert_same_keys();
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn published_schema_agrees_with_parser() {
    SCHEMA.file_format("syscalls").assert_same_verdicts();
}
