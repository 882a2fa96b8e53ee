//! `nova-cni` as a container runtime calls it, with an IPAM plugin that is a script.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

/// Writes down how it was called, and answers or fails as a file beside it says.
const IPAM: &str = r#"#!/bin/sh
dir=${0%/*}
echo "$CNI_COMMAND $CNI_CONTAINERID $CNI_IFNAME" >> "$dir/calls"
cat > "$dir/stdin"
[ "$CNI_COMMAND" = ADD ] && cat "$dir/answer"
[ ! -e "$dir/fails" ]
"#;

struct Runtime {
    dir: TempDir,
}

impl Runtime {
    /// Its IPAM plugin gives this answer.
    fn new(answer: &str) -> Self {
        let dir = tempfile::tempdir().expect("dir");
        fs::write(dir.path().join("answer"), answer).expect("write");
        // By a program of its own: a file that this process has open for writing could not be started.
        let mut write = Command::new("sh");
        write.args(["-c", "printf %s \"$1\" > \"$0\" && chmod 755 \"$0\""]).arg(dir.path().join("fake-ipam")).arg(IPAM);
        assert!(write.status().expect("sh").success());
        Self { dir }
    }

    fn call(&self, command: &str, configuration: &Value) -> Output {
        let mut plugin = Command::new(env!("CARGO_BIN_EXE_nova-cni"))
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", "pod1")
            .env("CNI_NETNS", "/var/run/netns/pod1")
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", format!("/nonexistent:{}", self.dir.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the plugin starts");
        let text = configuration.to_string();
        // It need not read what it has no use for.
        let _ = plugin.stdin.take().expect("a pipe").write_all(text.as_bytes());
        plugin.wait_with_output().expect("output")
    }

    fn calls(&self) -> String {
        read(&self.dir.path().join("calls"))
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn network(version: &str) -> Value {
    json!({"cniVersion": version, "name": "nova", "type": "nova-cni", "ipam": {"type": "fake-ipam", "subnet": "10.64.3.0/26"}})
}

fn said(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).expect("JSON")
}

const ADDRESS: &str = r#"{"ips": [{"version": "4", "address": "10.64.3.11/26", "gateway": "10.64.3.1"}]}"#;

#[test]
fn a_pod_gets_the_address_that_the_ipam_plugin_gives_and_no_interface() {
    let runtime = Runtime::new(ADDRESS);
    let added = runtime.call("ADD", &network("1.0.0"));
    assert!(added.status.success(), "{added:?}");
    assert_eq!(said(&added), json!({"cniVersion": "1.0.0", "ips": [{"address": "10.64.3.11/32"}]}));
    let passed_on: Value = serde_json::from_str(&read(&runtime.dir.path().join("stdin"))).expect("JSON");
    assert_eq!(passed_on, network("1.0.0"), "the IPAM plugin reads the same configuration");
    for command in ["CHECK", "DEL"] {
        let done = runtime.call(command, &network("1.0.0"));
        assert!(done.status.success() && done.stdout.is_empty(), "{command}: {done:?}");
    }
    assert_eq!(runtime.calls(), "ADD pod1 eth0\nCHECK pod1 eth0\nDEL pod1 eth0\n");
}

#[test]
fn an_address_that_no_workload_can_have_is_given_back() {
    let runtime = Runtime::new(r#"{"ips": [{"address": "fd00::5/64"}]}"#);
    let added = runtime.call("ADD", &network("1.0.0"));
    assert!(!added.status.success());
    assert!(said(&added)["details"].as_str().is_some_and(|details| details.contains("IPv4")), "{added:?}");
    assert_eq!(runtime.calls(), "ADD pod1 eth0\nDEL pod1 eth0\n");
}

#[test]
fn the_reason_of_the_ipam_plugin_reaches_the_runtime() {
    let runtime = Runtime::new(r#"{"cniVersion": "1.0.0", "code": 11, "msg": "no address is free"}"#);
    fs::write(runtime.dir.path().join("fails"), "").expect("write");
    let added = runtime.call("ADD", &network("0.4.0"));
    assert!(!added.status.success());
    assert_eq!(said(&added), json!({"cniVersion": "0.4.0", "code": 11, "msg": "no address is free"}));
}

#[test]
fn a_network_with_another_plugin_is_refused() {
    let runtime = Runtime::new(ADDRESS);
    let mut network = network("1.0.0");
    network["prevResult"] = json!({"interfaces": [{"name": "eth0"}]});
    let added = runtime.call("ADD", &network);
    assert!(!added.status.success());
    assert_eq!(said(&added)["code"], 7, "{added:?}");
    assert_eq!(runtime.calls(), "", "no address is taken");
    let removed = runtime.call("DEL", &network);
    assert!(removed.status.success(), "at its end a pod comes with the answer of its start: {removed:?}");
}

#[test]
fn failures_are_those_of_the_specification() {
    let runtime = Runtime::new(ADDRESS);
    let mut lost = network("1.0.0");
    lost["ipam"]["type"] = json!("no-such-plugin");
    let mut outside = network("1.0.0");
    outside["ipam"]["type"] = json!("../sh");
    for (command, configuration, code) in [
        ("ADD", network("0.2.0"), 1),
        ("CHECK", network("0.3.1"), 1),
        ("GC", network("1.0.0"), 4),
        ("ADD", json!("no object"), 6),
        ("ADD", lost, 7),
        ("ADD", outside, 7),
    ] {
        let output = runtime.call(command, &configuration);
        assert!(!output.status.success(), "{command} {configuration}");
        assert_eq!(said(&output)["code"], code, "{command} {configuration}: {output:?}");
    }
    assert_eq!(runtime.calls(), "");
}

#[test]
fn it_says_which_versions_it_speaks() {
    let output = Runtime::new(ADDRESS).call("VERSION", &json!({"cniVersion": "1.0.0"}));
    assert_eq!(said(&output)["supportedVersions"], json!(["0.3.1", "0.4.0", "1.0.0"]));
}
