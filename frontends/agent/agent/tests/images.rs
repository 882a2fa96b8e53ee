//! Tests for pods that run an OCI image: what a node permits, and what a share exposes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use nova_agent::admin::AdminRequest;
use nova_agent::pods::Phase;
use nova_launcher::{Launch, Share};

use crate::common::{Agent, ROOTLESS, install_guest_script, placement};

/// Returns why a pod fails on a node that has one image and the `flags`. `ID` stands for that image's ID.
fn failure(guest: &str, extra: &str, flags: &[&str]) -> (Agent, String) {
    let dir = tempfile::tempdir().unwrap();
    let hex = "a".repeat(64);
    let state = dir.path().join("state");
    let bin = install_guest_script(dir.path(), "");
    fs::create_dir_all(state.join("images").join(&hex)).unwrap();
    fs::write(state.join("images").join(&hex).join("config.json"), r#"{"config": {"Cmd": ["app"]}}"#).unwrap();
    let pod = placement("a", "10.64.3.21", extra).replace("command: [/nova/nova-lab, app]", guest);
    let pod = pod.replace("ID", &format!("'sha256:{hex}'")).replace("STATE", state.to_str().unwrap());
    let options = ["--guests", "process", "--guest-bin-dir", &bin, "--state-dir", state.to_str().unwrap()];
    let agent = Agent::start_with(dir, &[], &pod, &[&options, &["--crun", "/bin/sh"][..], flags].concat());
    let reason = agent.until_in_phase("a", Phase::Failed).pods.remove(0).status.reason;
    (agent, reason)
}

#[test]
fn rejects_what_the_node_does_not_permit() {
    let other_digest = format!("    image_digest: 'sha256:{}'\n", "b".repeat(64));
    let mount = "image: ID, runtime: container, mounts: [{host_path: STATE/volumes, target: /x}]";

    let containers = "--allow-containers";
    let mounts = "--allow-host-mounts";
    for (guest, extra, flags, expected) in [
        ("image: ID", "", &[][..], "this node has no microVMs"),
        ("image: ID, runtime: container", "", &[mounts], containers),
        (mount, "", &[containers], mounts),
        (mount, "", &[containers, mounts], "is private to the node"),
        ("image: nginx, runtime: container", "", &[containers], "image nginx is not in"),
        ("image: ID, runtime: container", &other_digest, &[containers], "but image_digest is sha256:bbb"),
    ] {
        let (_agent, reason) = failure(guest, extra, flags);
        assert!(reason.contains(expected), "{guest}: {reason}");
    }
}

#[test]
fn container_outlives_agent_but_not_placement() {
    let (mut agent, _) = failure("image: ID", "", &[]);
    let state = agent.path("state");
    let container = agent.path("state/containers/a");
    fs::create_dir_all(container.join("layer")).unwrap();
    agent.admin_request(&AdminRequest::Stop).unwrap();
    assert!(agent.wait_for_exit().success() && container.exists());

    agent.write_placements("  []\n");
    agent.respawn(&[], &["--state-dir", state.to_str().unwrap()]);
    agent.until("the pod is removed", |status| status.pods.is_empty());
    assert!(!container.exists());
}

/// Runs `script` in the view of `source`, as a hostile guest with every permission would. In `dir`, the private
/// directory `home/data/nova` is named through the symlink `home/link`, and also mounted at `home/alias`.
fn run_in_view(dir: &Path, source: &str, read_only: bool, script: &str) -> String {
    for name in ["home/data/nova", "home/data/bin", "home/alias", "view"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }

    fs::write(dir.join("home/data/nova/key"), "secret").unwrap();
    fs::write(dir.join("home/notes"), "notes\n").unwrap();
    symlink("data", dir.join("home/link")).unwrap();
    let [private, protected] = ["home/link/nova", "home/link/bin"].map(|path| vec![dir.join(path)]);
    let share = Share { source: dir.join(source), read_only, private, protected };
    let command = ["sh", "-c", &format!("cd view; {script}")].map(String::from).to_vec();
    let launch = Launch::with_private_network(command).with_share(share, &dir.join("view"));
    let mut program = Command::new(ROOTLESS[0]);
    program.args(&ROOTLESS[1..]).args(["sh", "-c", "mount --bind home/data home/alias && exec \"$@\"", "sh"]);
    let output =
        program.arg(env!("CARGO_BIN_EXE_nova-agent")).args(launch.to_args()).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn view_output(source: &str, read_only: bool, script: &str) -> String {
    run_in_view(tempfile::tempdir().unwrap().path(), source, read_only, script)
}

#[test]
#[ignore = "needs user namespaces"]
fn share_hides_private_directory() {
    assert_eq!(view_output("home", false, "cat notes data/nova/key alias/nova/key; touch data/nova/x || :"), "notes\n");
    assert_eq!(view_output("home/data/nova", false, "ls -A"), "");
    assert_eq!(view_output("/", true, "find proc sys -mindepth 1 -maxdepth 1; head -c1 dev/zero; :"), "");
}

#[test]
#[ignore = "needs user namespaces"]
fn share_pins_path_to_private_directory() {
    let script = "for path in data/nova data link notes; do mv $path $path.old && echo $path; done; :";
    assert_eq!(view_output("home", false, script), "notes\n");
}

#[test]
#[ignore = "needs user namespaces"]
fn share_limits_writes() {
    let script = "for path in notes alias/new; do touch $path && echo $path; done; :";
    assert_eq!(view_output("home", true, script), "");

    let script = "for path in data/bin/new alias/bin/new data/new; do touch $path && echo $path; done; :";
    assert_eq!(view_output("home", false, script), "data/new\n");
    assert_eq!(
        view_output("home/notes", false, "touch other; ls -A; echo more >> file; cat file"),
        "file\nnotes\nmore\n"
    );
}
