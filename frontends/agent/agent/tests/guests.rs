//! Tests for process guests: routes, isolation, and cleanup when the agent exits.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use nova_agent::admin::AdminRequest;
use nova_agent::history::Step;
use nova_agent::pods::Phase as PodPhase;
use nova_launcher::Launch;
use nova_proto::control::Phase;
use nova_testkit::{wait_for, wait_until};

use crate::common::{Agent, ROOTLESS, install_guest_script, pids_with, placement, send_signal, slow_draining};
use crate::test_node::TestNode;

#[tokio::test]
#[ignore = "needs user namespaces and interop tools (busybox)"]
async fn external_route_spans_svid_to_removal() {
    let dir = tempfile::tempdir().unwrap();
    let wrapper = [&ROOTLESS[..], &["sh", "-c", "busybox ip link set lo up && exec \"$@\"", "sh"]].concat();
    let agent = Agent::start_with(dir, &wrapper, &slow_draining("a", "10.64.3.21"), &["--routes", "external"]);
    agent.status();
    let fib_trie = Path::new("/proc").join(agent.child.id().to_string()).join("net/fib_trie");
    let has_route = || fs::read_to_string(&fib_trie).unwrap().contains("10.64.3.21");
    let mut supervisor = agent.supervisor().await;
    let endpoint = supervisor.first_endpoint().await;
    assert!(!has_route());

    supervisor.ack(&endpoint, Phase::SvidReady).await;
    agent.eventually("route is added", |_| has_route()).await;
    agent.write_placements("  []\n");
    let draining = supervisor.next_upsert().await;
    assert!(has_route(), "route should remain while draining");

    supervisor.ack(&draining, Phase::Drained).await;
    let status = agent.eventually("pod is removed", |status| status.pods.is_empty()).await;
    assert!(!has_route());

    let steps: Vec<Step> = status.history.iter().map(|event| event.step).collect();
    let expected =
        [Step::Draining, Step::Drained, Step::Removed, Step::RouteRemoved, Step::GuestStopped, Step::IpCooling];
    assert!(steps.ends_with(&expected), "{steps:?}");
}

#[test]
#[ignore = "needs user namespaces and interop tools (busybox)"]
fn external_routes_do_not_deadlock() {
    let mut node = TestNode::start_in_netns(&[("a", 21, "")]);
    let status = node.wait_until_running();
    assert!(status.history.iter().any(|event| event.step == Step::RouteAdded), "{:#?}", status.history);
    node.stop();
}

#[test]
#[ignore = "needs user namespaces"]
fn stops_app_gracefully() {
    let script = "trap 'echo finished; exit' TERM; echo begun; while :; do sleep 0.1; done";
    let app = format!("    guest: {{command: [/bin/sh, -c, \"{script}\"]}}\n");
    let mut node = TestNode::start(&[("a", 21, &app)], &[]);
    let log = node.agent.path("run/pods/a/guest.log");
    let read_log = || fs::read_to_string(&log).unwrap_or_default();
    wait_until("app has started", || read_log().contains("begun"));
    node.agent.admin_request(&AdminRequest::Drain { pod_uid: "a".into() }).unwrap();
    assert!(read_log().contains("finished"), "{}", read_log());
    node.stop();
}

#[test]
#[ignore = "needs user namespaces"]
fn muxer_ignores_symlinks_in_pod_dir() {
    let dir = tempfile::tempdir().unwrap();
    let pod = dir.path().join("pod");
    fs::create_dir(&pod).unwrap();
    fs::write(dir.path().join("ours"), "ours").unwrap();
    fs::write(pod.join("file"), "theirs").unwrap();
    std::os::unix::fs::symlink(dir.path().join("ours"), pod.join("link")).unwrap();

    let read_in_sandbox = |name: &str| {
        let command = vec!["cat".to_owned(), pod.join(name).display().to_string()];
        let launch = Launch::with_private_network(command).no_symlinks_in(&pod);
        let mut program = Command::new(ROOTLESS[0]);
        program.args(&ROOTLESS[1..]).arg(env!("CARGO_BIN_EXE_nova-agent")).args(launch.to_args());
        let output = program.output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    assert_eq!(read_in_sandbox("file"), (true, "theirs".to_owned()));
    assert_eq!(read_in_sandbox("link"), (false, String::new()));
}

/// Starts an agent with one process guest whose init is `script`.
fn start_agent(script: &str) -> Agent {
    start_agent_in(tempfile::tempdir().unwrap(), script)
}

fn start_agent_in(dir: tempfile::TempDir, script: &str) -> Agent {
    let bin = install_guest_script(dir.path(), script);
    let args = ["--guests", "process", "--guest-bin-dir", &bin];
    Agent::start_with(dir, &ROOTLESS, &placement("a", "10.64.3.21", ""), &args)
}

/// Waits for the guest's script to print `done` and returns its output.
fn script_output(agent: &Agent) -> String {
    let log = agent.path("run/pods/a/guest.log");
    wait_for("guest script has finished", || fs::read_to_string(&log).ok().filter(|text| text.contains("done")))
}

/// Returns the agent in `dir` and all of its descendants, identified by an inherited environment variable.
fn marked_processes(dir: &Path) -> Vec<i32> {
    pids_with("environ", format!("NOVA_TEST_MARK={}\0", dir.display()).as_bytes())
}

const FORKING_INIT: &str = "#!/bin/sh\nsleep 1000 &\n(trap '' TERM; sleep 1000) &\nsleep 1000\n";

#[test]
#[ignore = "needs user namespaces"]
fn sigkill_leaves_no_processes() {
    let agent = start_agent(FORKING_INIT);
    agent.until_in_phase("a", PodPhase::Pending);
    let dir = agent.dir.path().to_path_buf();
    wait_until("guest, its children, muxer and launcher are running", || marked_processes(&dir).len() >= 7);
    send_signal(agent.child.id(), Signal::SIGKILL);
    // The unreaped agent remains as a zombie, but its environment is empty.
    wait_until("all processes have exited", || marked_processes(&dir).is_empty());
}

#[test]
#[ignore = "needs user namespaces"]
fn sigterm_stops_guests_before_exit() {
    let mut agent = start_agent(FORKING_INIT);
    agent.until_in_phase("a", PodPhase::Pending);
    send_signal(agent.child.id(), Signal::SIGTERM);
    assert!(agent.wait_for_exit().success());
    assert_eq!(marked_processes(agent.dir.path()), Vec::<i32>::new());
    assert!(!agent.path("guests/a").exists());
    assert!(!agent.path("run/pods/a/guest.json").exists(), "boot token should be removed");
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_exited_guest_without_restart() {
    let agent = start_agent("#!/bin/sh\nexit 3\n");
    let status = agent.until_in_phase("a", PodPhase::Failed);
    let pod = &status.pods[0].status;
    assert!(pod.reason.contains("exit status: 3") && pod.reason.contains("nova-agent restart a"), "{}", pod.reason);
    assert!(pod.pids.is_empty());
}

#[test]
#[ignore = "needs user namespaces"]
fn isolates_guest_network_and_filesystem() {
    let script = "#!/bin/sh\ncat /proc/net/dev; ls /run; ls -A @ROOT@ @RUN@; echo written > /etc/hosts && cat /etc/hosts\n\
                  grep -c boot_token /run/nova/guest.json; touch /run/nova/bin/x || echo read-only; echo done; sleep 1000\n";

    // The guest gets a fresh /tmp, which would hide the directory anyway. target/ may be under /tmp, or too long for a socket path.
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let hosts = fs::read_to_string("/etc/hosts").unwrap();
    let root = dir.path().display().to_string();
    let script = script.replace("@ROOT@", &format!("{root}/guests")).replace("@RUN@", &format!("{root}/run"));
    let agent = start_agent_in(dir, &script);
    let text = script_output(&agent);
    assert!(!text.contains("eth0") && text.contains("lo:"), "{text}");
    assert!(text.contains("written\n1\n") && text.contains("read-only"), "{text}");
    assert!(!text.contains("novalet.sock") && !text.contains("base.cpio") && !text.contains("No such file"), "{text}");
    assert_eq!(fs::read_to_string("/etc/hosts").unwrap(), hosts, "host /etc/hosts was modified");
}

#[test]
#[ignore = "needs user namespaces"]
fn hardens_app_socket_dir() {
    let agent = start_agent(
        "#!/bin/sh\ngrep ' /run/nova/sockets ' /proc/self/mountinfo\nstat -c 'mode %a' /run/nova/sockets\n\
         echo data > /run/nova/file; ln -s ../file /run/nova/sockets/link; cat /run/nova/file /run/nova/sockets/link\n\
         echo done; sleep 1000\n",
    );

    let text = script_output(&agent);
    for expected in ["nosymfollow", "nosuid", "nodev", "noexec", "nr_inodes=64", "mode 2770"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }

    assert_eq!(text.matches("data\n").count(), 1, "symlink should not be followed: {text}");
}
