//! The files of `deploy/kata`, as far as programs of this project read them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

/// Gives one address, whatever it is asked.
const FAKE_IPAM: &str = r#"#!/bin/sh
echo '{"ips": [{"address": "10.64.3.2/26"}]}'
"#;

fn deploy_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy").join("kata")
}

#[test]
fn plugin_accepts_shipped_conflist() {
    let text = fs::read_to_string(deploy_dir().join("10-nova.conflist")).expect("the network");
    let list: Value = serde_json::from_str(&text).expect("JSON");
    let plugins = list["plugins"].as_array().expect("plugins");
    assert_eq!(plugins.len(), 1, "another one could make an interface");
    assert_eq!(plugins[0]["type"], "nova-cni");
    // As container runtimes do it.
    let mut network = plugins[0].clone();
    network["name"] = list["name"].clone();
    network["cniVersion"] = list["cniVersion"].clone();
    let dir = tempfile::tempdir().expect("dir");
    let ipam = dir.path().join(plugins[0]["ipam"]["type"].as_str().expect("an IPAM plugin"));
    // By a program of its own: a file that this process has open for writing could not be started.
    let mut write = Command::new("sh");
    write.args(["-c", "printf %s \"$1\" > \"$0\" && chmod 755 \"$0\""]).arg(&ipam).arg(FAKE_IPAM);
    assert!(write.status().expect("sh").success());
    fs::write(dir.path().join("network"), network.to_string()).expect("write");
    let added = Command::new(env!("CARGO_BIN_EXE_nova-cni"))
        .envs([("CNI_COMMAND", "ADD"), ("CNI_CONTAINERID", "pod1"), ("CNI_NETNS", "/x"), ("CNI_IFNAME", "eth0")])
        .env("CNI_PATH", dir.path())
        .stdin(fs::File::open(dir.path().join("network")).expect("open"))
        .stderr(Stdio::inherit())
        .output()
        .expect("the plugin starts");
    assert!(added.status.success(), "{added:?}");
    assert!(String::from_utf8_lossy(&added.stdout).contains("10.64.3.2/32"), "{added:?}");
}

#[test]
fn guide_sets_node_label_and_seccomp() {
    let read = |path: PathBuf| fs::read_to_string(path).expect("readable");
    let guide = read(deploy_dir().join("../../docs/kata.md"));
    let class = read(deploy_dir().join("runtimeclass.yaml"));
    let label = class.split_once("nodeSelector:\n").expect("a selector").1.trim().replace(": ", "=").replace('"', "");
    assert!(guide.contains(&format!("kubectl label node \"$node\" {label}\n")), "nothing sets {label}");
    let settings = read(deploy_dir().join("10-nova.toml"));
    assert!(settings.contains("\ndisable_guest_seccomp = false\n") && guide.contains("\n   seccompDefault: true\n"));
}

#[test]
fn socket_rule_denies_vsock_with_any_high_bits() {
    let text = fs::read_to_string(deploy_dir().join("seccomp-socket.json")).expect("the rule");
    let rule: Value = serde_json::from_str(&text).expect("JSON");
    let arg = &rule["args"][0];
    assert!(arg["index"] == 0 && arg["op"] == "SCMP_CMP_MASKED_EQ", "{arg}");
    let allows = |family: u64| arg["valueTwo"] == family & arg["value"].as_u64().expect("a mask");
    for high in [0, 1 << 32, u64::MAX << 32] {
        assert_eq!([1, 2, 10, 16, 40].map(|family| allows(high | family)), [true, true, true, true, false]);
    }
}

/// Adds programs to a file system whose first program is a link to this.
fn add_to_guest(root: &Path, init: &str) -> Output {
    let programs = root.join("programs");
    for dir in [&programs, &root.join("fs/sbin")] {
        fs::create_dir_all(dir).expect("a folder");
    }
    for program in ["nova-init", "nova-relay", "nova-shim"] {
        fs::write(programs.join(program), program).expect("write");
    }
    symlink(init, root.join("fs/sbin/init")).expect("linked");
    let output = Command::new(deploy_dir().join("add-to-guest.sh")).arg(root.join("fs")).arg(&programs).output();
    output.expect("the script starts")
}

/// The program that a line starts, as a file in the guest.
fn program_path(line: &str, root: &Path) -> PathBuf {
    let program = line.split(['=', '(', ' ']).find(|word| word.starts_with("/nova/")).expect("a program of ours");
    root.join("fs").join(program.trim_start_matches('/'))
}

#[test]
fn installs_systemd_service() {
    let root = tempfile::tempdir().expect("dir");
    let units = root.path().join("fs/usr/lib/systemd/system");
    fs::create_dir_all(&units).expect("a folder");
    fs::write(units.join("kata-containers.target"), "").expect("write");
    let output = add_to_guest(root.path(), "/usr/lib/systemd/systemd");
    assert!(output.status.success(), "{output:?}");
    let service = fs::read_to_string(units.join("kata-containers.target.wants/nova-init.service")).expect("wanted");
    let line = service.lines().find(|line| line.starts_with("ExecStart=")).expect("a command");
    assert!(program_path(line, root.path()).exists() && line.ends_with("--config vsock:15079"), "{line}");
    assert!(!root.path().join("fs/init").exists(), "systemd starts everything");
}

#[test]
fn wraps_init_without_systemd() {
    let root = tempfile::tempdir().expect("dir");
    let first = add_to_guest(root.path(), "/usr/bin/kata-agent");
    let guest = root.path().join("fs");
    let second = Command::new(deploy_dir().join("add-to-guest.sh")).args([&guest, &root.path().join("programs")]).output();
    for output in [first, second.expect("the script starts")] {
        assert!(output.status.success(), "{output:?}");
    }
    // Of a disk the kernel starts the one, of an initrd the other.
    for init_path in ["sbin/init", "init"] {
        let script = fs::read_to_string(guest.join(init_path)).expect("the first program");
        let line = script.lines().find(|line| line.contains("--config vsock:15079")).expect("a command");
        assert!(program_path(line, root.path()).exists(), "{line}");
        let exec_line = script.lines().find(|line| line.starts_with("exec ")).expect("what goes on");
        let agent = fs::read_link(program_path(exec_line, root.path())).expect("moved, not copied");
        assert_eq!(agent, Path::new("/usr/bin/kata-agent"), "{exec_line}");
    }
}

#[test]
fn rejects_dir_that_is_not_a_rootfs() {
    let empty = tempfile::tempdir().expect("dir");
    let output = Command::new(deploy_dir().join("add-to-guest.sh")).args([empty.path(), empty.path()]).output();
    assert!(!output.expect("the script starts").status.success());
    assert_eq!(fs::read_dir(empty.path()).expect("a folder").count(), 0);
}
