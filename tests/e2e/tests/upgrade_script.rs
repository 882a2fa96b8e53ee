//! Tests the upgrade script's error handling against stub supervisors.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nova_testkit::programs::copy_program;
use nova_testkit::workspace_root;
use serde_json::{Value, json};

/// A stub `nova-supervisor`. It fails if its instance is down, or if the subcommand is listed in `failing`: `ready`
/// applies to both instances and `ready-b` to one.
const STUB_SCRIPT: &str = r#"#!/bin/sh
# NAME
failing='FAILING'
for socket; do :; done
dir=${socket%/*}
[ ! -e "$socket.down" ] || exit 1
case " $failing " in *" $1 "* | *" $1-${dir##*/} "*) exit 1 ;; esac
[ "$1" != endpoints ] || cat "$dir/endpoints"
"#;

/// Two instances, each initially running a stub named `old`.
struct TestNode(tempfile::TempDir);

impl TestNode {
    fn new() -> Self {
        let node = Self(tempfile::tempdir().unwrap());
        for instance in ["a", "b"] {
            fs::create_dir(node.path(instance)).unwrap();
            copy_program(node.write_stub("old", ""), node.installed(instance));
            node.set_endpoints(instance, &[("web", "SERVING"), ("db", "SERVING")]);
        }
        node
    }

    /// Sets the `(workload, phase)` pairs that an instance reports.
    fn set_endpoints(&self, instance: &str, endpoints: &[(&str, &str)]) {
        fs::write(self.path(instance).join("endpoints"), endpoints_json(endpoints)).unwrap();
    }

    /// Sets the `lacks` field of an instance's first endpoint.
    fn set_lacks(&self, instance: &str, missing: &[&str]) {
        let file = self.path(instance).join("endpoints");
        let mut endpoints: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        endpoints[0]["lacks"] = json!(missing);
        fs::write(file, endpoints.to_string()).unwrap();
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write_stub(&self, name: &str, failing_commands: &str) -> PathBuf {
        let path = self.path(name);
        fs::write(&path, STUB_SCRIPT.replace("NAME", name).replace("FAILING", failing_commands)).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    fn installed(&self, instance: &str) -> PathBuf {
        self.path(instance).join("nova-supervisor")
    }

    /// Returns the name of the stub installed for each instance.
    fn installed_stubs(&self) -> [String; 2] {
        ["a", "b"].map(|instance| stub_name(&self.installed(instance)))
    }

    fn previous(&self, instance: &str) -> PathBuf {
        self.path(instance).join("nova-supervisor.previous")
    }

    /// Returns the stop and start commands run so far, in order.
    fn service_commands(&self) -> String {
        fs::read_to_string(self.path("commands")).unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Runs the script and returns its success and output. If an instance has an `interrupt` file, the script is killed
    /// once that instance has stopped.
    fn upgrade(&self, to: &Path) -> (bool, String) {
        let dir = self.0.path().display();
        let interrupted = format!("if [ -e {dir}/%/interrupt ]; then rm {dir}/%/interrupt; kill $PPID; fi");
        let output: Output = Command::new(script_path())
            .args(["--config", &format!("{dir}/%/supervisor.toml"), "--socket", &format!("{dir}/%/admin.sock")])
            .args(["--installed", &format!("{dir}/%/nova-supervisor"), "--within", "env"])
            .args([
                "--stop",
                &format!("echo stop-% >> {dir}/commands; touch {dir}/%/admin.sock.down; {interrupted}"),
                "--start",
                &format!("echo start-% >> {dir}/commands; rm -f {dir}/%/admin.sock.down"),
            ])
            .args(["--timeout", "0", "--settle", "0"])
            .arg(to)
            .output()
            .unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }
}

/// Returns the name embedded in a stub.
fn stub_name(program: &Path) -> String {
    let text = fs::read_to_string(program).unwrap();
    text.lines().nth(1).unwrap().trim_start_matches("# ").to_owned()
}

/// Formats endpoints like `endpoints --json`. An unhealthy app's stage remains `serving` until its instance restarts.
fn endpoints_json(endpoints: &[(&str, &str)]) -> String {
    let view = |(workload, phase): &(&str, &str)| {
        json!({
            "workload": workload, "pod_uid": format!("{workload}-1"), "phase": phase, "stage": "serving",
            "message": "},{\"phase\":\"SERVING\"", "ports": ["http:80/mtls/http"], "lacks": [],
        })
    };
    format!("{}\n", endpoints.iter().map(view).collect::<Value>())
}

fn script_path() -> PathBuf {
    deploy_dir().join("upgrade/upgrade.sh")
}

fn deploy_dir() -> PathBuf {
    workspace_root().join("deploy")
}

#[test]
fn aborts_if_config_check_fails() {
    let node = TestNode::new();
    let (ok, output) = node.upgrade(&node.write_stub("new", "check"));
    assert!(!ok && output.contains("nothing was changed"), "{output}");
    assert_eq!((node.installed_stubs(), node.service_commands()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn aborts_if_peer_cannot_take_over() {
    let node = TestNode::new();
    for instance in ["a", "b"] {
        fs::write(node.path(instance).join("admin.sock.down"), "").unwrap();
    }
    let (ok, output) = node.upgrade(&node.write_stub("new", ""));
    assert!(!ok && output.contains("a was not changed because b cannot take over"), "{output}");
    assert_eq!((node.installed_stubs(), node.service_commands()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn ignores_already_unhealthy_app() {
    let node = TestNode::new();
    node.set_endpoints("a", &[("db", "UNHEALTHY"), ("web", "SERVING")]);
    node.set_endpoints("b", &[("web", "SERVING"), ("db", "SVID_READY")]);
    let (ok, output) = node.upgrade(&node.write_stub("new", ""));
    assert!(ok && output.contains("a: serving 1 endpoints"), "{output}");
    assert_eq!(node.installed_stubs(), ["new", "new"].map(str::to_owned));
}

#[test]
fn reports_endpoints_missing_from_peer() {
    let node = TestNode::new();
    node.set_endpoints("b", &[("web", "SERVING"), ("cache", "SERVING"), ("db", "UNHEALTHY")]);
    let (ok, output) = node.upgrade(&node.write_stub("new", ""));
    assert!(!ok && output.contains("endpoints served by a but not by b:\ndb/db-1\n"), "{output}");
    assert_eq!((node.installed_stubs(), node.service_commands()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn keeps_sole_holder_of_guest_or_credential() {
    for (lacks_a, extra) in [(&[][..], "guest"), (&["credential:new"], "credential:db")] {
        let node = TestNode::new();
        let lacks_b = [lacks_a, &[extra]].concat();
        node.set_lacks("a", lacks_a);
        node.set_lacks("b", &lacks_b);
        let new = node.write_stub("new", "");
        let (ok, output) = node.upgrade(&new);
        assert!(!ok && output.contains(&format!("store or file):\nweb/web-1 {extra}\n")), "{output}");
        assert!(!node.service_commands().contains("stop-a"), "{}", node.service_commands());

        node.set_lacks("a", &lacks_b);
        let (ok, output) = node.upgrade(&new);
        assert!(ok, "an item that both instances lack should not block the upgrade: {output}");
    }
}

#[test]
fn aborts_before_stop_if_copy_fails() {
    let node = TestNode::new();
    // Simulate a full disk: the previous binary cannot be backed up.
    fs::create_dir_all(node.path("a/nova-supervisor.previous/nova-supervisor")).unwrap();
    let (ok, output) = node.upgrade(&node.write_stub("new", ""));
    assert!(!ok, "{output}");
    assert_eq!((node.installed_stubs(), node.service_commands()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn rolls_back_after_first_instance_fails() {
    let node = TestNode::new();
    let (ok, output) = node.upgrade(&node.write_stub("new", "ready"));
    let previous = node.previous("a");
    assert!(
        !ok && output.contains(&format!("to roll back, rerun the upgrade with {}", previous.display())),
        "{output}"
    );
    assert_eq!(
        (node.installed_stubs(), node.service_commands()),
        (["new", "old"].map(str::to_owned), "stop-a start-a".to_owned())
    );

    let (ok, output) = node.upgrade(&previous);
    assert!(ok, "{output}");
    assert_eq!(node.installed_stubs(), ["old", "old"].map(str::to_owned));

    let (ok, output) = node.upgrade(&node.write_stub("newer", ""));
    assert!(ok, "{output}");
    assert_eq!(node.installed_stubs(), ["newer", "newer"].map(str::to_owned));
    assert!(node.service_commands().ends_with("stop-a start-a stop-b start-b"), "{}", node.service_commands());
}

#[test]
fn resumes_interrupted_upgrade() {
    for instance in ["a", "b"] {
        let node = TestNode::new();
        fs::write(node.path(instance).join("interrupt"), "").unwrap();
        let new = node.write_stub("new", "");
        let (ok, output) = node.upgrade(&new);
        assert!(!ok && output.contains("rerun the upgrade"), "{instance}: {output}");

        let (ok, output) = node.upgrade(&new);
        assert!(ok, "{instance}: {output}");
        assert_eq!(node.installed_stubs(), ["new", "new"].map(str::to_owned));
        assert_eq!(["a", "b"].map(|instance| stub_name(&node.previous(instance))), ["old", "old"].map(str::to_owned));
    }
}

#[test]
fn rolls_back_failed_instance_first() {
    let node = TestNode::new();
    let (ok, output) = node.upgrade(&node.write_stub("new", "ready-b"));
    let previous = node.previous("b");
    assert!(
        !ok && output.contains(&format!("to roll back, rerun the upgrade with {}", previous.display())),
        "{output}"
    );
    assert_eq!(node.installed_stubs(), ["new", "new"].map(str::to_owned));

    let (ok, output) = node.upgrade(&previous);
    assert!(ok && node.service_commands().ends_with("stop-b start-b stop-a start-a"), "{output}");
    assert_eq!(node.installed_stubs(), ["old", "old"].map(str::to_owned));
}

#[test]
fn preserves_last_good_binary() {
    let node = TestNode::new();
    for bad in ["bad", "bad", "worse"] {
        let (ok, output) = node.upgrade(&node.write_stub(bad, "ready"));
        assert!(!ok, "{output}");
        assert_eq!(
            (stub_name(&node.installed("a")), stub_name(&node.previous("a"))),
            (bad.to_owned(), "old".to_owned())
        );
    }

    for _ in 0..2 {
        let (ok, output) = node.upgrade(&node.write_stub("good", ""));
        assert!(ok, "{output}");
        assert_eq!(["a", "b"].map(|instance| stub_name(&node.previous(instance))), ["old", "old"].map(str::to_owned));
    }
}

#[test]
fn script_defaults_match_systemd_unit() {
    let script = fs::read_to_string(script_path()).unwrap();
    let unit = fs::read_to_string(deploy_dir().join("systemd/nova-supervisor@.service")).unwrap();

    let default = |name: &str| {
        let line = script.lines().find_map(|line| line.strip_prefix(&format!("{name}="))).unwrap();
        line.trim_matches('\'').replace('%', "%i")
    };
    assert!(unit.contains(&format!("ExecStart={} run --config {}", default("installed"), default("config"))), "{unit}");

    let dir = default("socket").replace("/run/", "").replace("/admin.sock", "");
    assert!(unit.contains(&format!("RuntimeDirectory={dir}\n")), "{dir}");

    // The new binary checks this directory while the instance may be down.
    assert!(unit.contains("\nRuntimeDirectoryPreserve=yes\n"), "{unit}");
    let key = |name: &str| unit.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    let user = key("User=");
    let group = key("Group=");
    let network = key("NetworkNamespacePath=/run/netns/");
    let within = format!("ip netns exec {network} setpriv --reuid={user} --regid={group} --init-groups");
    assert_eq!(default("within"), within, "the config check must run as the service user");
}

#[test]
fn supervisor_unit_starts_after_network() {
    let unit = fs::read_to_string(deploy_dir().join("systemd/nova-supervisor@.service")).unwrap();
    for key in ["Wants=", "After="] {
        let line = unit.lines().find(|line| line.starts_with(key)).expect(key);
        assert!(line.contains("nova-network.service"), "{line}");
    }
}
