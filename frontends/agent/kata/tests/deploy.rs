//! Tests for the Kata deployment files that this project's programs consume.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use nova_testkit::programs::write_script;
use nova_testkit::workspace_root;
use serde_json::Value;

/// A fake IPAM plugin that always returns the same address.
const FAKE_IPAM: &str = r#"#!/bin/sh
echo '{"ips": [{"address": "10.64.3.2/26"}]}'
"#;

fn deploy_dir() -> PathBuf {
    workspace_root().join("deploy/kata")
}

#[test]
fn plugin_accepts_shipped_conflist() {
    let text = fs::read_to_string(deploy_dir().join("10-nova.conflist")).unwrap();
    let list: Value = serde_json::from_str(&text).unwrap();
    let plugins = list["plugins"].as_array().unwrap();
    assert_eq!(plugins.len(), 1, "a second plugin could create an interface");
    assert_eq!(plugins[0]["type"], "nova-cni");

    // Build the plugin configuration from the list, as container runtimes do.
    let mut network = plugins[0].clone();
    network["name"] = list["name"].clone();
    network["cniVersion"] = list["cniVersion"].clone();
    let dir = tempfile::tempdir().unwrap();
    let ipam = dir.path().join(plugins[0]["ipam"]["type"].as_str().unwrap());
    write_script(&ipam, FAKE_IPAM);
    fs::write(dir.path().join("network"), network.to_string()).unwrap();

    let added = Command::new(env!("CARGO_BIN_EXE_nova-cni"))
        .envs([("CNI_COMMAND", "ADD"), ("CNI_CONTAINERID", "pod1"), ("CNI_NETNS", "/x"), ("CNI_IFNAME", "eth0")])
        .env("CNI_PATH", dir.path())
        .stdin(fs::File::open(dir.path().join("network")).unwrap())
        .output()
        .unwrap();
    assert!(added.status.success(), "{added:?}");
    assert!(String::from_utf8_lossy(&added.stdout).contains("10.64.3.2/32"), "{added:?}");
}

#[test]
fn guide_sets_node_label_and_seccomp() {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap();
    let guide = read(deploy_dir().join("../../docs/node/kata.md"));
    let class = read(deploy_dir().join("runtimeclass.yaml"));
    let label = class.split_once("nodeSelector:\n").unwrap().1.trim().replace(": ", "=").replace('"', "");
    let command = format!("kubectl label node \"$node\" {label}\n");
    assert!(guide.contains(&command), "guide does not set node label {label}");

    let settings = read(deploy_dir().join("10-nova.toml"));
    assert!(settings.contains("\ndisable_guest_seccomp = false\n"));

    let reference = read(deploy_dir().join("../../docs/reference/kubernetes/kata.md"));
    assert!(reference.contains("`seccompDefault: true`"));
}

#[test]
fn socket_rule_denies_vsock_with_any_high_bits() {
    let text = fs::read_to_string(deploy_dir().join("seccomp-socket.json")).unwrap();
    let rule: Value = serde_json::from_str(&text).unwrap();
    let arg = &rule["args"][0];
    assert!(arg["index"] == 0 && arg["op"] == "SCMP_CMP_MASKED_EQ", "{arg}");

    let allows = |family: u64| arg["valueTwo"] == family & arg["value"].as_u64().unwrap();
    for high in [0, 1 << 32, u64::MAX << 32] {
        assert_eq!([1, 2, 10, 16, 40].map(|family| allows(high | family)), [true, true, true, true, false]);
    }
}

#[test]
fn runtime_class_has_overhead_of_chart() {
    let values = fs::read_to_string(deploy_dir().join("../helm/nova/values.yaml")).unwrap();
    let (_, kata) = values.split_once("\nkata:\n").unwrap();
    let overhead = kata.lines().find_map(|line| line.strip_prefix("  overhead: ")).unwrap();

    let class = fs::read_to_string(deploy_dir().join("runtimeclass.yaml")).unwrap();
    assert!(class.contains(&format!("\noverhead:\n  podFixed: {overhead}\n")), "{class}");
}
