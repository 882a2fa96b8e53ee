//! What the upgrade script does when something is wrong, with programs that only say what a test wants.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::{Value, json};

/// Answers as `nova-supervisor` does unless its instance is away, and refuses what stands in `refuses`: `ready`, or `ready-b` for one
/// instance.
const PROGRAM: &str = r#"#!/bin/sh
# NAME
refuses='REFUSES'
for socket; do :; done
folder=${socket%/*}
[ ! -e "$socket.away" ] || exit 1
case " $refuses " in *" $1 "* | *" $1-${folder##*/} "*) exit 1 ;; esac
[ "$1" != endpoints ] || cat "$folder/endpoints"
"#;

/// A node whose instances have a program each, called `old`.
struct Node(tempfile::TempDir);

impl Node {
    fn new() -> Self {
        let node = Self(tempfile::tempdir().expect("a folder"));
        for instance in ["a", "b"] {
            fs::create_dir(node.at(instance)).expect("a folder");
            // By a program of its own: a file that this process has open for writing could not be started.
            let copied = Command::new("cp").arg(node.program("old", "")).arg(node.installed(instance)).status();
            assert!(copied.expect("cp starts").success());
            node.serves(instance, &[("web", "SERVING"), ("db", "SERVING")]);
        }
        node
    }

    /// What an instance says of its endpoints: workloads and their phases.
    fn serves(&self, instance: &str, endpoints: &[(&str, &str)]) {
        fs::write(self.at(instance).join("endpoints"), answer(endpoints)).expect("written");
    }

    /// What the first endpoint lacks at an instance.
    fn lacks(&self, instance: &str, what: &[&str]) {
        let file = self.at(instance).join("endpoints");
        let mut endpoints: Value = serde_json::from_slice(&fs::read(&file).expect("readable")).expect("JSON");
        endpoints[0]["lacks"] = json!(what);
        fs::write(file, endpoints.to_string()).expect("written");
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn program(&self, name: &str, refuses: &str) -> PathBuf {
        let path = self.at(name);
        fs::write(&path, PROGRAM.replace("NAME", name).replace("REFUSES", refuses)).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("made a program");
        path
    }

    fn installed(&self, instance: &str) -> PathBuf {
        self.at(instance).join("nova-supervisor")
    }

    /// Which program each instance has.
    fn programs(&self) -> [String; 2] {
        ["a", "b"].map(|instance| name(&self.installed(instance)))
    }

    fn previous(&self, instance: &str) -> PathBuf {
        self.at(instance).join("nova-supervisor.previous")
    }

    /// What was stopped and started, in order.
    fn orders(&self) -> String {
        fs::read_to_string(self.at("orders")).unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Where there is a file `interrupt`, the script is interrupted once the instance has stopped.
    fn upgrade(&self, to: &Path) -> (bool, String) {
        let dir = self.0.path().display();
        let interrupted = format!("if [ -e {dir}/%/interrupt ]; then rm {dir}/%/interrupt; kill $PPID; fi");
        let output: Output = Command::new(script())
            .args(["--config", &format!("{dir}/%/supervisor.toml"), "--socket", &format!("{dir}/%/admin.sock")])
            .args(["--installed", &format!("{dir}/%/nova-supervisor"), "--within", "env"])
            .args([
                "--stop",
                &format!("echo stop-% >> {dir}/orders; touch {dir}/%/admin.sock.away; {interrupted}"),
                "--start",
                &format!("echo start-% >> {dir}/orders; rm -f {dir}/%/admin.sock.away"),
            ])
            .args(["--patience", "0", "--settle", "0"])
            .arg(to)
            .output()
            .expect("a shell");
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }
}

/// What a program is called.
fn name(program: &Path) -> String {
    let text = fs::read_to_string(program).expect("a program");
    text.lines().nth(1).expect("its name").trim_start_matches("# ").to_owned()
}

/// As `endpoints --json` prints them. The stage of a sick app is `serving` until its instance starts anew.
fn answer(endpoints: &[(&str, &str)]) -> String {
    let view = |(workload, phase): &(&str, &str)| {
        json!({
            "workload": workload, "pod_uid": format!("{workload}-1"), "phase": phase, "stage": "serving",
            "message": "},{\"phase\":\"SERVING\"", "ports": ["http:80/mtls/http"], "lacks": [],
        })
    };
    format!("{}\n", endpoints.iter().map(view).collect::<Value>())
}

fn script() -> PathBuf {
    deploy().join("upgrade/upgrade.sh")
}

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy")
}

#[test]
fn a_program_that_does_not_take_the_configuration_changes_nothing() {
    let node = Node::new();
    let (done, said) = node.upgrade(&node.program("new", "check"));
    assert!(!done && said.contains("nothing was changed"), "{said}");
    assert_eq!((node.programs(), node.orders()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn no_instance_is_touched_while_neither_could_take_over() {
    let node = Node::new();
    for instance in ["a", "b"] {
        fs::write(node.at(instance).join("admin.sock.away"), "").expect("written");
    }
    let (done, said) = node.upgrade(&node.program("new", ""));
    assert!(!done && said.contains("a was not touched, because b could not take over"), "{said}");
    assert_eq!((node.programs(), node.orders()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn an_app_that_is_sick_before_and_after_blocks_no_upgrade() {
    let node = Node::new();
    node.serves("a", &[("db", "UNHEALTHY"), ("web", "SERVING")]);
    node.serves("b", &[("web", "SERVING"), ("db", "SVID_READY")]);
    let (done, said) = node.upgrade(&node.program("new", ""));
    assert!(done && said.contains("a: serves 1 endpoints"), "{said}");
    assert_eq!(node.programs(), ["new", "new"].map(str::to_owned));
}

#[test]
fn as_many_endpoints_are_not_enough_and_those_that_are_missing_are_named() {
    let node = Node::new();
    node.serves("b", &[("web", "SERVING"), ("cache", "SERVING"), ("db", "UNHEALTHY")]);
    let (done, said) = node.upgrade(&node.program("new", ""));
    assert!(!done && said.contains("a serves these and b does not:\ndb/db-1\n"), "{said}");
    assert_eq!((node.programs(), node.orders()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn the_only_instance_that_a_guest_calls_or_that_has_its_credentials_is_not_stopped() {
    for (at_a, more) in [(&[][..], "guest"), (&["credential:new"], "credential:db")] {
        let (node, at_b) = (Node::new(), [at_a, &[more]].concat());
        node.lacks("a", at_a);
        node.lacks("b", &at_b);
        let new = node.program("new", "");
        let (done, said) = node.upgrade(&new);
        assert!(!done && said.contains(&format!("store or file):\nweb/web-1 {more}\n")), "{said}");
        assert!(!node.orders().contains("stop-a"), "{}", node.orders());
        node.lacks("a", &at_b);
        let (done, said) = node.upgrade(&new);
        assert!(done, "what both lack is not lost: {said}");
    }
}

#[test]
fn no_instance_is_stopped_for_a_program_that_cannot_be_copied_to_its_place() {
    let node = Node::new();
    // As on a full disk: the program before cannot be kept.
    fs::create_dir_all(node.at("a/nova-supervisor.previous/nova-supervisor")).expect("a folder");
    let (done, said) = node.upgrade(&node.program("new", ""));
    assert!(!done, "{said}");
    assert_eq!((node.programs(), node.orders()), (["old", "old"].map(str::to_owned), String::new()));
}

#[test]
fn a_new_program_that_does_not_serve_replaces_one_instance_only_and_the_way_back_is_the_same_script() {
    let node = Node::new();
    let (done, said) = node.upgrade(&node.program("new", "ready"));
    let previous = node.previous("a");
    assert!(!done && said.contains(&format!("to go back, run this again with {}", previous.display())), "{said}");
    assert_eq!((node.programs(), node.orders()), (["new", "old"].map(str::to_owned), "stop-a start-a".to_owned()));
    let (done, said) = node.upgrade(&previous);
    assert!(done, "{said}");
    assert_eq!(node.programs(), ["old", "old"].map(str::to_owned));
    let (done, said) = node.upgrade(&node.program("newer", ""));
    assert!(done, "{said}");
    assert_eq!(node.programs(), ["newer", "newer"].map(str::to_owned));
    assert!(node.orders().ends_with("stop-a start-a stop-b start-b"), "{}", node.orders());
}

#[test]
fn an_upgrade_that_was_interrupted_goes_on_when_it_is_run_again() {
    for instance in ["a", "b"] {
        let node = Node::new();
        fs::write(node.at(instance).join("interrupt"), "").expect("written");
        let new = node.program("new", "");
        let (done, said) = node.upgrade(&new);
        assert!(!done && said.contains("run this again"), "{instance}: {said}");
        let (done, said) = node.upgrade(&new);
        assert!(done, "{instance}: {said}");
        assert_eq!(node.programs(), ["new", "new"].map(str::to_owned));
        assert_eq!(["a", "b"].map(|instance| name(&node.previous(instance))), ["old", "old"].map(str::to_owned));
    }
}

#[test]
fn the_way_back_begins_with_the_instance_that_failed() {
    let node = Node::new();
    let (done, said) = node.upgrade(&node.program("new", "ready-b"));
    let previous = node.previous("b");
    assert!(!done && said.contains(&format!("to go back, run this again with {}", previous.display())), "{said}");
    assert_eq!(node.programs(), ["new", "new"].map(str::to_owned));
    let (done, said) = node.upgrade(&previous);
    assert!(done && node.orders().ends_with("stop-b start-b stop-a start-a"), "{said}");
    assert_eq!(node.programs(), ["old", "old"].map(str::to_owned));
}

#[test]
fn neither_a_program_that_failed_nor_the_same_one_again_takes_the_place_of_the_way_back() {
    let node = Node::new();
    for bad in ["bad", "bad", "worse"] {
        let (done, said) = node.upgrade(&node.program(bad, "ready"));
        assert!(!done, "{said}");
        assert_eq!((name(&node.installed("a")), name(&node.previous("a"))), (bad.to_owned(), "old".to_owned()));
    }
    for _ in 0..2 {
        let (done, said) = node.upgrade(&node.program("good", ""));
        assert!(done, "{said}");
        assert_eq!(["a", "b"].map(|instance| name(&node.previous(instance))), ["old", "old"].map(str::to_owned));
    }
}

#[test]
fn the_script_and_the_unit_of_systemd_mean_the_same_files_and_user() {
    let script = fs::read_to_string(script()).expect("readable");
    let unit = fs::read_to_string(deploy().join("systemd/nova-supervisor@.service")).expect("readable");
    let default = |name: &str| {
        let line = script.lines().find_map(|line| line.strip_prefix(&format!("{name}="))).expect("a default");
        line.trim_matches('\'').replace('%', "%i")
    };
    assert!(unit.contains(&format!("ExecStart={} run --config {}", default("installed"), default("config"))), "{unit}");
    let folder = default("socket").replace("/run/", "").replace("/admin.sock", "");
    assert!(unit.contains(&format!("RuntimeDirectory={folder}\n")), "{folder}");
    // The new program looks for this folder while the instance may be down.
    assert!(unit.contains("\nRuntimeDirectoryPreserve=yes\n"), "{unit}");
    let key = |name: &str| unit.lines().find_map(|line| line.strip_prefix(name)).expect("a key of the unit");
    let (user, group, network) = (key("User="), key("Group="), key("NetworkNamespacePath=/run/netns/"));
    let within = format!("ip netns exec {network} setpriv --reuid={user} --regid={group} --init-groups");
    assert_eq!(default("within"), within, "check looks at folders as who runs it");
}

#[test]
fn the_guide_installs_every_file_of_systemd_and_the_instances_start_after_their_network() {
    let read = |name| fs::read_to_string(deploy().with_file_name("docs").join(name)).expect("readable");
    let guide = read("upgrade.md") + &read("syscalls.md");
    for file in fs::read_dir(deploy().join("systemd")).expect("a folder") {
        let name = file.expect("a file").file_name().into_string().expect("a name");
        assert!(guide.contains(&format!(" deploy/systemd/{name} ")), "{name}");
    }
    let unit = fs::read_to_string(deploy().join("systemd/nova-supervisor@.service")).expect("readable");
    for key in ["Wants=", "After="] {
        let line = unit.lines().find(|line| line.starts_with(key)).expect(key);
        assert!(line.contains("nova-network.service"), "{line}");
    }
}
