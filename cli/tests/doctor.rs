//! `nova doctor`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use crate::common::Host;

fn check<'r>(report: &'r Value, name: &str) -> &'r Value {
    let found = report["checks"].as_array().unwrap().iter().find(|check| check["name"] == name);
    found.unwrap_or_else(|| panic!("no check {name}: {report:#}"))
}

#[test]
#[ignore = "nova: needs root and the tools of nova"]
fn names_missing_prerequisites_with_fixes() {
    let Some(host) = Host::enter(&names_missing_prerequisites_with_fixes).map(Host::rootless) else { return };
    let report = host.json("doctor --json");
    assert!(report["microvm"] == true && report["container"] == true, "{report:#}");
    assert!(!host.nova_home().join("node/node.pid").exists(), "the node was started");

    fs::write("/etc/subuid", "other:100000:200000\n").unwrap();
    fs::set_permissions("/dev/net/tun", Permissions::from_mode(0o600)).unwrap();
    let report = host.json("doctor --json");
    assert_eq!(check(&report, "subordinate IDs")["fix"], "sudo usermod -v 300000-365535 -w 300000-365535 $USER");
    assert_eq!(check(&report, "/dev/net/tun")["fix"], "sudo chmod 666 /dev/net/tun");

    fs::write("/mnt/tools/qemu-system-x86_64", "#!/bin/sh\necho QEMU emulator version 6.10.0\n").unwrap();
    fs::set_permissions("/mnt/tools/qemu-system-x86_64", Permissions::from_mode(0o755)).unwrap();
    let output = host.try_nova("doctor");
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.stdout.contains("fix: sudo apt-get install qemu-system-x86\n"), "{output:?}");
    assert!(output.stdout.lines().all(|line| line.len() <= 80), "{output:?}");
}

#[test]
#[ignore = "nova: needs root and the tools of nova"]
fn reports_running_node() {
    let Some(host) = Host::enter(&reports_running_node) else { return };
    host.nova("node start");
    let report = host.json("doctor --json");
    for name in ["node", "supervisor", "policy bundle"] {
        assert_eq!(check(&report, name)["ok"], true, "{report:#}");
    }
}
