//! Tests a guest configured with syscall supervision.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use nova_testkit::{free_port, workspace_root};
use serde_json::json;

use super::node::MockNode;

/// Uses only shell builtins, except for `/bin/true`.
const SCRIPT: &str = "
    print_status() { while read -r name value; do echo \"$1 $name $value\"; done < /proc/$2/status; }
    print_status own self
    read -r others < /proc/$PPID/task/$PPID/children
    for pid in $others; do [ $pid = $$ ] || print_status other $pid; done
    /bin/true; echo \"program $?\"
    exit 42";

#[test]
#[ignore = "userns: needs user namespaces"]
fn init_starts_forwarder_and_filters_app() {
    let dir = tempfile::tempdir().unwrap();
    let node = MockNode::new(dir.path().join("host_15011"));
    node.allow("/bin/sh");
    let config = json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
        "link": {"unix": {"dir": dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
        "proxy_port": free_port(), "relay": env!("CARGO_BIN_EXE_nova-relay"), "command": ["/bin/sh", "-c", SCRIPT],
        "syscalls": true, "syscall_port": 15011, "shim": env!("CARGO_BIN_EXE_nova-shim"), "ready_timeout_s": 60,
    });
    let file = dir.path().join("guest.json");
    fs::write(&file, config.to_string()).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let output = Command::new("unshare")
        .args(["-Urn", env!("CARGO_BIN_EXE_nova-init"), "--config"])
        .arg(&file)
        .output()
        .expect("failed to run unshare");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(42), "{output:?}");
    for expected in [
        "own Seccomp: 2",
        "own CapPrm: 0000000000000000",
        // CAP_SYS_PTRACE and CAP_DAC_READ_SEARCH
        "other CapPrm: 0000000000080004",
        "other CapBnd: 0000000000080004",
        "program 126",
    ] {
        assert!(stdout.lines().any(|line| line == expected), "{expected} is missing from {output:?}");
    }
}

#[test]
fn documented_shim_path_cannot_be_shadowed() {
    let docs_dir = workspace_root().join("docs");
    let read = |name: &str| fs::read_to_string(docs_dir.join(name)).unwrap();
    let reference = read("reference/guest.md");
    let (_, section) = reference.split_once("### Programs that nova-init does not start").unwrap();
    let command = section.split('`').find(|quoted| quoted.contains("nova-shim exec")).unwrap();
    let args: Vec<&str> = command.split_whitespace().collect();
    let [program, "exec", "--forwarder-uid", user, "--"] = args[..] else { panic!("{command}") };
    let dir = Path::new(program).parent().unwrap();
    assert_eq!(dir.parent(), Some(Path::new("/")), "the app could shadow {program} with a mount or through PATH");
    assert!(
        read("kata.md").contains(&format!("\"relay_uid\": {user}\n")),
        "the documented forwarder UID should match relay_uid"
    );
}
