//! The supervisor's sandbox, and the run directory that it shares with the other instance.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use nova_testkit::{Node, NodeOptions, kernel, supervisor_binary, wait_until};

const PRODUCTION: &str = r#"
node = { id = "node-1" }
endpoints = { control = "novalet.sock" }
policy = { bundle = "bundle.tar.gz", keys = "keys.json", store = "store" }
identity = { source = "files", dir = ".", trust_domain = "prod.example" }
guests = { root = "guests" }
routes = { mode = "none" }
audit = { file = "audit.jsonl" }
admin = { socket = "admin.sock" }
"#;

/// Asserts that `check` and `run` both reject a production configuration with these `sections`, and print `remedy`.
fn assert_rejected(dir: &Path, sections: &str, remedy: &str) {
    fs::write(dir.join("supervisor.toml"), format!("{PRODUCTION}{sections}")).unwrap();
    for command in ["check", "run"] {
        let mut supervisor = Command::new("timeout");
        supervisor.arg("60").arg(supervisor_binary()).args([command, "--config", "supervisor.toml"]);
        let output = supervisor.current_dir(dir).output().unwrap();
        let has_remedy = String::from_utf8_lossy(&output.stderr).contains(remedy);
        assert!(output.status.code() == Some(2) && has_remedy, "{command}: {output:?}");
    }
}

#[test]
fn filters_every_thread() {
    let node = Node::start();
    kernel::assert_filtered(node.pid);
}

#[test]
#[ignore = "needs user namespaces and Linux 6.16 (Landlock)"]
fn reads_only_configured_directories() {
    let [granted, unrelated] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let sections = format!("[sandbox]\nread = [{:?}]\n", granted.path());
    let node = Node::start_with(NodeOptions { sections, ..NodeOptions::default() });
    let endpoints = node.dir.path().join("endpoints.yaml");
    let original = fs::read_to_string(&endpoints).unwrap();

    let link_to = |dir: &Path| {
        fs::write(dir.join("endpoints.yaml"), &original).unwrap();
        symlink(dir.join("endpoints.yaml"), endpoints.with_extension("link")).unwrap();
        fs::rename(endpoints.with_extension("link"), &endpoints).unwrap();
    };

    link_to(unrelated.path());
    assert!(node.warnings().contains("endpoints.yaml now leads outside the sandbox"), "{}", node.warnings());

    link_to(granted.path());
    assert!(!node.warnings().contains("outside the sandbox"), "{}", node.warnings());
}

#[test]
#[ignore = "needs root"]
fn production_rejects_root() {
    let dir = tempfile::tempdir().unwrap();
    assert_rejected(dir.path(), "", "allow_root = true");
    assert_rejected(dir.path(), "[sandbox]\nallow_root = true\n[sockets]\n", "apps would see every client as root");
}

#[test]
fn rejects_or_reports_missing_landlock() {
    kernel::without_landlock(|| {
        let dir = tempfile::tempdir().unwrap();
        assert_rejected(dir.path(), "[sandbox]\nallow_root = true\n", "allow_no_landlock = true");
        let node = Node::start();
        assert!(node.warnings().contains("Landlock is not available"), "{}", node.warnings());
        kernel::assert_filtered(node.pid);
    });
}

#[test]
fn requires_private_run_directory() {
    let node = Node::start();
    let run_dir = node.dir.path().join("guests/.supervisor");
    wait_until("the supervisor announces its endpoint", || run_dir.join(format!("serves-{}-0", node.ip(21))).exists());
    assert_eq!(run_dir.metadata().unwrap().mode() & 0o777, 0o700);

    // The supervisor must not own an abstract socket, since those have no file permissions.
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid)).into_iter().flatten().flatten();
    let fd_targets: Vec<_> = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).collect();
    for line in fs::read_to_string("/proc/net/unix").unwrap().lines() {
        if let [.., inode, name] = line.split(' ').collect::<Vec<_>>()[..] {
            assert!(!name.starts_with('@') || !fd_targets.contains(&format!("socket:[{inode}]").into()), "{line}");
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let world_writable = dir.path().join("guests/.supervisor");
    fs::create_dir_all(&world_writable).unwrap();
    fs::set_permissions(&world_writable, fs::Permissions::from_mode(0o777)).unwrap();
    assert_rejected(dir.path(), "", "its mode is 777");
}
