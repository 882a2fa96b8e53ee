//! Tests that invoke `nova-cni` as a container runtime does, with a shell script as the IPAM plugin.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use nova_testkit::programs::write_script;
use serde_json::{Value, json};
use tempfile::TempDir;

/// A fake IPAM plugin that records its invocations. Files next to it set its output and exit status.
const FAKE_IPAM: &str = r#"#!/bin/sh
dir=${0%/*}
echo "$CNI_COMMAND $CNI_CONTAINERID $CNI_IFNAME" >> "$dir/calls"
cat > "$dir/stdin"
[ "$CNI_COMMAND" = ADD ] && cat "$dir/result"
[ ! -e "$dir/fails" ]
"#;

struct FakeRuntime {
    dir: TempDir,
}

impl FakeRuntime {
    /// Creates a runtime whose IPAM plugin prints `ipam_result`.
    fn new(ipam_result: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("result"), ipam_result).unwrap();
        write_script(&dir.path().join("fake-ipam"), FAKE_IPAM);
        Self { dir }
    }

    fn run_plugin(&self, command: &str, configuration: &Value) -> Output {
        let mut plugin = Command::new(env!("CARGO_BIN_EXE_nova-cni"))
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", "pod1")
            .env("CNI_NETNS", "/var/run/netns/pod1")
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", format!("/nonexistent:{}", self.dir.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let text = configuration.to_string();
        // The plugin may exit without reading stdin.
        let _ = plugin.stdin.take().unwrap().write_all(text.as_bytes());
        plugin.wait_with_output().unwrap()
    }

    fn ipam_calls(&self) -> String {
        read(&self.dir.path().join("calls"))
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn network(version: &str) -> Value {
    json!({"cniVersion": version, "name": "nova", "type": "nova-cni", "ipam": {"type": "fake-ipam", "subnet": "10.64.3.0/26"}})
}

fn stdout_json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap()
}

const IPAM_RESULT: &str = r#"{"ips": [{"version": "4", "address": "10.64.3.11/26", "gateway": "10.64.3.1"}]}"#;

#[test]
fn assigns_address_without_interface() {
    let runtime = FakeRuntime::new(IPAM_RESULT);
    let added = runtime.run_plugin("ADD", &network("1.0.0"));
    assert!(added.status.success(), "{added:?}");
    assert_eq!(stdout_json(&added), json!({"cniVersion": "1.0.0", "ips": [{"address": "10.64.3.11/32"}]}));

    let ipam_input: Value = serde_json::from_str(&read(&runtime.dir.path().join("stdin"))).unwrap();
    assert_eq!(ipam_input, network("1.0.0"), "IPAM plugin should receive the same configuration");

    for command in ["CHECK", "DEL"] {
        let output = runtime.run_plugin(command, &network("1.0.0"));
        assert!(output.status.success() && output.stdout.is_empty(), "{command}: {output:?}");
    }

    assert_eq!(runtime.ipam_calls(), "ADD pod1 eth0\nCHECK pod1 eth0\nDEL pod1 eth0\n");
}

#[test]
fn releases_unusable_address() {
    let runtime = FakeRuntime::new(r#"{"ips": [{"address": "fd00::5/64"}]}"#);
    let added = runtime.run_plugin("ADD", &network("1.0.0"));
    assert!(!added.status.success());
    assert!(stdout_json(&added)["details"].as_str().is_some_and(|details| details.contains("IPv4")), "{added:?}");
    assert_eq!(runtime.ipam_calls(), "ADD pod1 eth0\nDEL pod1 eth0\n");
}

#[test]
fn propagates_ipam_error() {
    let runtime = FakeRuntime::new(r#"{"cniVersion": "1.0.0", "code": 11, "msg": "no address is free"}"#);
    fs::write(runtime.dir.path().join("fails"), "").unwrap();
    let added = runtime.run_plugin("ADD", &network("0.4.0"));
    assert!(!added.status.success());
    assert_eq!(stdout_json(&added), json!({"cniVersion": "0.4.0", "code": 11, "msg": "no address is free"}));
}

#[test]
fn rejects_chained_plugins() {
    let runtime = FakeRuntime::new(IPAM_RESULT);
    let mut network = network("1.0.0");
    network["prevResult"] = json!({"interfaces": [{"name": "eth0"}]});
    let added = runtime.run_plugin("ADD", &network);
    assert!(!added.status.success());
    assert_eq!(stdout_json(&added)["code"], 7, "{added:?}");
    assert_eq!(runtime.ipam_calls(), "", "no address should be allocated");

    let removed = runtime.run_plugin("DEL", &network);
    assert!(removed.status.success(), "DEL must accept the prevResult of ADD: {removed:?}");
}

#[test]
fn returns_cni_error_codes() {
    let runtime = FakeRuntime::new(IPAM_RESULT);
    let mut missing_ipam = network("1.0.0");
    missing_ipam["ipam"]["type"] = json!("no-such-plugin");
    let mut path_traversal = network("1.0.0");
    path_traversal["ipam"]["type"] = json!("../sh");

    for (command, configuration, code) in [
        ("ADD", network("0.2.0"), 1),
        ("CHECK", network("0.3.1"), 1),
        ("GC", network("1.0.0"), 4),
        ("ADD", json!("no object"), 6),
        ("ADD", missing_ipam, 7),
        ("ADD", path_traversal, 7),
    ] {
        let output = runtime.run_plugin(command, &configuration);
        assert!(!output.status.success(), "{command} {configuration}");
        assert_eq!(stdout_json(&output)["code"], code, "{command} {configuration}: {output:?}");
    }

    assert_eq!(runtime.ipam_calls(), "");
}

#[test]
fn reports_supported_versions() {
    let output = FakeRuntime::new(IPAM_RESULT).run_plugin("VERSION", &json!({"cniVersion": "1.0.0"}));
    assert_eq!(stdout_json(&output)["supportedVersions"], json!(["0.3.1", "0.4.0", "1.0.0"]));
}

#[test]
fn prints_usage_only_outside_runtime() {
    let help = |command: &str| {
        Command::new(env!("CARGO_BIN_EXE_nova-cni")).arg("--help").env("CNI_COMMAND", command).output().unwrap()
    };
    let usage = help("");
    assert!(usage.status.success() && String::from_utf8_lossy(&usage.stdout).contains("Usage: "), "{usage:?}");
    assert_eq!(stdout_json(&help("VERSION"))["cniVersion"], "1.0.0");
}
