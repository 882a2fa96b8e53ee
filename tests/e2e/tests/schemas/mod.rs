//! Checks `docs/schemas` against the parsers, the samples and the book.
//!
//! The schemas of the TOML files, rules and profiles are compared with their parsers in those crates.

use std::collections::BTreeSet;
use std::path::Path;

use nova_bundle::VerifyKeys;
use nova_relay::relay::config::RelayConfig;
use nova_relay::shim::config::ForwardConfig;
use nova_testkit::json_schema::{FileFormat, assert_published, keys, load, validate, with_unknown_key};
use nova_testkit::yaml_patch;
use serde_json::{Value, json};

use crate::examples::{code_blocks, first_cells, markdown_files};
use crate::source::{document, root};

/// The shipped samples of each schema.
const SAMPLES: [(&str, &str); 12] = [
    ("endpoints", "deploy/etc/placements.yaml"),
    ("endpoints", "examples/node-agent/demo/workloads.yaml"),
    ("endpoints", "examples/standalone/endpoints.yaml"),
    ("keys", "deploy/etc/keys.json"),
    ("relay", "examples/standalone/guest-a.json"),
    ("relay", "examples/standalone/guest-x.json"),
    ("rules", "examples/node-agent/demo/rules.yaml"),
    ("rules", "examples/standalone/rules.yaml"),
    ("supervisor", "deploy/etc/supervisor-a.toml"),
    ("supervisor", "deploy/etc/supervisor-b.toml"),
    ("supervisor", "examples/standalone/supervisor.toml"),
    ("syscalls", "deploy/etc/syscalls.toml"),
];
/// Each schema with the keys that identify a complete example of it in the book.
const BOOK_EXAMPLES: [(&str, &[&str]); 4] = [
    ("endpoints", &["endpoints"]),
    ("guest", &["workload", "boot_token"]),
    ("profiles", &["version", "seccomp"]),
    ("rules", &["rules"]),
];
const GUEST_PAGE: &str = "docs/reference/guest-config.md";
const TOKEN: &str = "000102030405060708090A0b0c0d0e0f";

#[test]
fn endpoints_have_same_keys_as_parser() {
    endpoints().assert_same_keys();
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn schemas_agree_with_parsers() {
    for format in [endpoints(), guest(), relay(), forwarder(), verification_keys()] {
        format.assert_same_verdicts();
    }
}

#[test]
fn relay_schema_is_current() {
    let internal = |kind: Value| json!({"description": "Only `nova-init` sets this.", "type": kind});
    let mut own = json!({
        "workload_ip": {
            "description": "Address at which the relay first tries the app. It and 192.0.0.8 must be on `lo`.",
            "type": ["string", "null"],
        },
        "has_socket_volume": internal(json!("boolean")),
        "egress_sockets": internal(json!("array")),
        "tun_source": internal(json!(["string", "null"])),
    });
    own["egress_sockets"]["items"] = json!({"type": "object", "propertyNames": {"enum": ["name", "dependency"]}});

    let parsed: RelayConfig = serde_json::from_value(relay().examples.remove(0)).unwrap();
    assert_published("relay", &derive_from_guest(&relay(), &own, &json!(parsed)));
}

#[test]
fn forwarder_schema_is_current() {
    let own = json!({
        "host_port": {"description": "Port of the node's syscall supervisor.", "type": "integer", "minimum": 0},
        "socket": {"description": "Name of the abstract socket for `nova-shim exec`.", "type": "string"},
        "verdict_timeout_ms": {
            "description": "Milliseconds to wait for the node's verdict before a call is denied.",
            "type": "integer",
            "minimum": 1,
            "maximum": 60_000,
        },
    });

    let parsed: ForwardConfig = serde_json::from_value(forwarder().examples.remove(0)).unwrap();
    assert_published("forwarder", &derive_from_guest(&forwarder(), &own, &json!(parsed)));
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn samples_are_valid() {
    for (name, path) in SAMPLES {
        let text = document(path);
        let file = if path.ends_with(".toml") { toml::from_str(&text).unwrap() } else { yaml_patch::parse(&text) };
        assert_valid(name, &file, path);
    }
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn book_examples_are_valid() {
    let mut checked = BTreeSet::new();
    for (path, text) in markdown_files() {
        // The rules of a Kubernetes Policy have a format of their own.
        if !path.starts_with("docs/") || path.contains("/kubernetes/") {
            continue;
        }

        let text = text.replace("<64 hex digits>", &"a".repeat(64)).replace("<32 hex digits>", TOKEN);
        let yaml = code_blocks(&text, "yaml").into_iter().map(|block| yaml_patch::parse(&block));
        let json = code_blocks(&text, "json").into_iter().filter_map(|block| serde_json::from_str(&block).ok());

        for file in yaml.chain(json) {
            for (name, markers) in BOOK_EXAMPLES {
                if markers.iter().all(|key| file.get(key).is_some()) {
                    assert_valid(name, &file, &path);
                    checked.insert(name);
                }
            }
        }
    }

    assert_eq!(checked.len(), BOOK_EXAMPLES.len(), "found only {checked:?}");
}

#[test]
fn documents_every_guest_key() {
    let page = document(GUEST_PAGE);
    let (guest, container) = page.split_once("\n## Container keys").unwrap();
    let schema = load("guest");

    for (text, object) in [(guest, &schema), (container, &schema["$defs"]["ContainerConfig"])] {
        assert_eq!(first_cells(text, "Key"), keys(&object["properties"]));

        for (key, property) in object["properties"].as_object().unwrap() {
            let row = text.lines().find(|line| line.starts_with(&format!("| `{key}` |"))).unwrap();
            let stated = row.split('|').nth(3).unwrap().trim_matches([' ', '`']);

            let is_required = object["required"].as_array().unwrap().contains(&json!(key));
            assert_eq!(stated == "required", is_required, "{key}");
            if let Some(default) = property.get("default").filter(|default| !default.is_null()) {
                assert_eq!(stated, default.to_string(), "{key}");
            }
        }
    }
}

#[test]
fn documents_every_schema() {
    let page = document("docs/reference/files.md");
    for entry in std::fs::read_dir(root().join("docs/schemas")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(page.contains(&format!("(../schemas/{name})")), "{name}");
    }
}

/// Asserts that the schema accepts `file`, but not with an unknown key.
fn assert_valid(name: &str, file: &Value, origin: &str) {
    let errors = validate(name, &[file.clone(), with_unknown_key(file, "")]);

    assert_eq!(errors[0], None, "{origin}");
    assert!(errors[1].is_some(), "{name} accepts an unknown key in {origin}");
}

/// Builds the schema of a program's input from those keys of `guest.json` that its parser knows, and its `own` optional
/// keys. Together they must be the keys of `parsed`.
fn derive_from_guest(format: &FileFormat, own: &Value, parsed: &Value) -> Value {
    let guest = load("guest");
    let mut properties = own.clone();
    let mut required = Vec::new();

    for key in keys(&guest["properties"]).difference(&keys(own)) {
        let mut file = format.examples[0].clone();
        file[key] = Value::Null;
        if (format.parse)(&file).is_err_and(|error| error.contains("unknown field")) {
            continue;
        }

        properties[key] = guest["properties"][key].clone();
        required.extend(guest["required"].as_array().unwrap().iter().find(|name| *name == key));
    }
    assert_eq!(keys(&properties), keys(parsed));

    let mut definitions = guest["$defs"].as_object().unwrap().clone();
    definitions.retain(|name, _| properties.to_string().contains(&format!("\"#/$defs/{name}\"")));

    json!({
        "$schema": guest["$schema"],
        "title": format!("nova {} configuration", format.name),
        "type": "object",
        "additionalProperties": false,
        "required": required,
        "properties": properties,
        "$defs": definitions,
    })
}

fn endpoints() -> FileFormat {
    let examples = include_str!("endpoints.yaml").split("\n---\n").map(yaml_patch::parse).collect();
    file_format("endpoints", examples, |text| nova_model::parse("endpoints.yaml", text))
}

fn guest() -> FileFormat {
    let blocks = code_blocks(&document(GUEST_PAGE), "json");
    let examples = blocks.iter().map(|block| serde_json::from_str(block).unwrap()).collect();
    file_format("guest", examples, |text| nova_relay::init::config::parse(text.as_bytes(), Path::new("guest.json")))
}

fn relay() -> FileFormat {
    let example = json!({
        "boot_token": TOKEN, "link": {"unix": {"dir": "guest"}}, "host_ports": [15001], "guest_port": 15080,
        "framed": true, "proxy_port": 3128, "ingress": [{"socket": "app.sock"}], "real_addresses": true,
        "workload_ip": "10.64.3.21", "tun_source": "10.64.3.21", "has_socket_volume": true,
        "capture": true, "synthetic_range": "11.254.0.0/16",
        "egress_sockets": [{"name": "db.sock", "dependency": "db:5432"}],
    });
    file_format("relay", vec![example], |text| RelayConfig::read(text.as_bytes()))
}

fn forwarder() -> FileFormat {
    let example = json!({
        "boot_token": TOKEN, "link": {"vsock": {"host_cid": 2}}, "host_port": 15011, "socket": "@shim",
        "verdict_timeout_ms": 500,
    });
    file_format("forwarder", vec![example], |text| ForwardConfig::read(text.as_bytes()))
}

fn verification_keys() -> FileFormat {
    file_format("keys", vec![json!({"k1": ["ES256", "PEM"]})], VerifyKeys::from_json)
}

fn file_format<T, E: ToString>(
    name: &'static str,
    examples: Vec<Value>,
    parse: impl Fn(&str) -> Result<T, E> + 'static,
) -> FileFormat {
    let parse = move |file: &Value| parse(&format!("{file:#}")).map(drop).map_err(|error| error.to_string());
    FileFormat { name, examples, parse: Box::new(parse) }
}
