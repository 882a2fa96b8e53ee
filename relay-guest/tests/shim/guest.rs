//! Tests a guest configured with syscall supervision.

use std::fs;
use std::path::Path;

use nova_testkit::workspace_root;
use serde_json::json;

use super::node::MockNode;
use crate::common::process_guest::ProcessGuest;

/// Uses only shell builtins, except for `/bin/true`.
const SCRIPT: &str = "
    print_status() { while read -r name value; do echo \"$1 $name $value\"; done < /proc/$2/status; }
    print_status own self
    read -r others < /proc/$PPID/task/$PPID/children
    for pid in $others; do [ $pid = $$ ] || print_status other $pid; done
    /bin/true; echo \"program $?\"
    exit 42";

#[test]
#[ignore = "needs user namespaces"]
fn init_starts_forwarder_and_filters_app() {
    let mut guest = ProcessGuest::shell(SCRIPT);
    guest.config["syscalls"] = json!(true);
    guest.config["syscall_port"] = json!(15011);
    guest.config["shim"] = json!(env!("CARGO_BIN_EXE_nova-shim"));
    let node = MockNode::new(guest.path("host_15011"));
    node.allow("/bin/sh");

    let (stdout, stderr) = guest.expect_exit(42);
    for expected in [
        "own Seccomp: 2",
        "own CapPrm: 0000000000000000",
        // CAP_SYS_PTRACE and CAP_DAC_READ_SEARCH
        "other CapPrm: 0000000000080004",
        "other CapBnd: 0000000000080004",
        "program 126",
    ] {
        assert!(stdout.lines().any(|line| line == expected), "{expected} is missing from {stdout}{stderr}");
    }
}

#[test]
fn documented_shim_path_cannot_be_shadowed() {
    let docs_dir = workspace_root().join("docs");
    let read = |name: &str| fs::read_to_string(docs_dir.join(name)).unwrap();
    let reference = read("reference/syscalls.md");
    let (_, section) = reference.split_once("### Programs that nova-init does not start").unwrap();
    let command = section.split('`').find(|quoted| quoted.contains("nova-shim exec")).unwrap();
    let args: Vec<&str> = command.split_whitespace().collect();
    let [program, "exec", "--forwarder-uid", user, "--"] = args[..] else { panic!("{command}") };
    let dir = Path::new(program).parent().unwrap();
    assert_eq!(dir.parent(), Some(Path::new("/")), "the app could shadow {program} with a mount or through PATH");

    let setting = format!("\"relay_uid\": {user}\n");
    assert!(read("node/kata.md").contains(&setting), "the documented forwarder UID should match relay_uid");
}
