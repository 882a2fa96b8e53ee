//! Tests for the Kata deployment files that this project's programs consume.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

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
    let guide = read(deploy_dir().join("../../docs/kata.md"));
    let class = read(deploy_dir().join("runtimeclass.yaml"));
    let label = class.split_once("nodeSelector:\n").unwrap().1.trim().replace(": ", "=").replace('"', "");
    let command = format!("kubectl label node \"$node\" {label}\n");
    assert!(guide.contains(&command), "guide does not set node label {label}");

    let settings = read(deploy_dir().join("10-nova.toml"));
    assert!(settings.contains("\ndisable_guest_seccomp = false\n") && guide.contains("\n   seccompDefault: true\n"));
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

/// Runs `add-to-guest.sh` on a root filesystem whose `/sbin/init` is a symlink to `init`.
fn add_to_guest(root: &Path, init: &str) -> Output {
    let programs = root.join("programs");
    for dir in [&programs, &root.join("fs/sbin")] {
        fs::create_dir_all(dir).unwrap();
    }

    for program in ["nova-init", "nova-relay", "nova-shim"] {
        fs::write(programs.join(program), program).unwrap();
    }

    symlink(init, root.join("fs/sbin/init")).unwrap();
    let output = Command::new(deploy_dir().join("add-to-guest.sh")).arg(root.join("fs")).arg(&programs).output();
    output.unwrap()
}

/// Returns the host path of the `/nova` program that `line` executes.
fn program_path(line: &str, root: &Path) -> PathBuf {
    let program = line.split(['=', '(', ' ']).find(|word| word.starts_with("/nova/")).unwrap();
    root.join("fs").join(program.trim_start_matches('/'))
}

#[test]
fn installs_systemd_service() {
    let root = tempfile::tempdir().unwrap();
    let units = root.path().join("fs/usr/lib/systemd/system");
    fs::create_dir_all(&units).unwrap();
    fs::write(units.join("kata-containers.target"), "").unwrap();
    let output = add_to_guest(root.path(), "/usr/lib/systemd/systemd");
    assert!(output.status.success(), "{output:?}");

    let service = fs::read_to_string(units.join("kata-containers.target.wants/nova-init.service")).unwrap();
    let line = service.lines().find(|line| line.starts_with("ExecStart=")).unwrap();
    assert!(program_path(line, root.path()).exists() && line.ends_with("--config vsock:15079"), "{line}");
    assert!(!root.path().join("fs/init").exists(), "/init should not exist under systemd");
}

#[test]
fn wraps_init_without_systemd() {
    let root = tempfile::tempdir().unwrap();
    let first = add_to_guest(root.path(), "/usr/bin/kata-agent");

    let guest = root.path().join("fs");
    let second =
        Command::new(deploy_dir().join("add-to-guest.sh")).args([&guest, &root.path().join("programs")]).output();
    for output in [first, second.unwrap()] {
        assert!(output.status.success(), "{output:?}");
    }

    // The kernel runs `/sbin/init` from a disk and `/init` from an initrd.
    for init_path in ["sbin/init", "init"] {
        let script = fs::read_to_string(guest.join(init_path)).unwrap();
        let line = script.lines().find(|line| line.contains("--config vsock:15079")).unwrap();
        assert!(program_path(line, root.path()).exists(), "{line}");
        let exec_line = script.lines().find(|line| line.starts_with("exec ")).unwrap();
        let agent = fs::read_link(program_path(exec_line, root.path())).unwrap();
        assert_eq!(agent, Path::new("/usr/bin/kata-agent"), "{exec_line}");
    }
}

#[test]
fn rejects_dir_that_is_not_a_rootfs() {
    let empty = tempfile::tempdir().unwrap();
    let output = Command::new(deploy_dir().join("add-to-guest.sh")).args([empty.path(), empty.path()]).output();
    assert!(!output.unwrap().status.success());
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 0);
}
