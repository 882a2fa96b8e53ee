//! Tests for process guests: routes, isolation, and cleanup when the agent exits.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::AdminRequest;
use nova_agent::history::Step;
use nova_agent::launch::Launch;
use nova_agent::pods::Phase as PodPhase;
use nova_proto::control::Phase;
use nova_testkit::programs::write_script;
use nova_testkit::wait_for;

use crate::common::{Agent, MockSupervisor, placement};
use crate::test_node::TestNode;

/// Wrapper command that runs the agent as root in a new user namespace, as the demo does.
const ROOTLESS: [&str; 5] = ["unshare", "--user", "--map-root-user", "--net", "--mount"];

#[tokio::test]
#[ignore = "interop: needs busybox and user namespaces"]
async fn external_route_spans_svid_to_removal() {
    let dir = tempfile::tempdir().unwrap();
    let wrapper = [&ROOTLESS[..], &["sh", "-c", "busybox ip link set lo up && exec \"$@\"", "sh"]].concat();
    // With this timeout, only `DRAINED` can end the drain before the test times out.
    let a = placement("a", "10.64.3.21", "").replace("drain_timeout_ms: 300", "drain_timeout_ms: 600000");
    let agent = Agent::start_with(dir, &wrapper, &a, &["--routes", "external"]);
    agent.status();
    let fib_trie = Path::new("/proc").join(agent.child.id().to_string()).join("net/fib_trie");
    let has_route = || fs::read_to_string(&fib_trie).unwrap().contains("10.64.3.21");
    let mut supervisor = MockSupervisor::connect(&agent.path("control.sock"), 0).await;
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
#[ignore = "interop: needs busybox and user namespaces"]
fn external_routes_do_not_deadlock() {
    let mut node = TestNode::start_in_netns(&[("a", 21, "")]);
    let status = node.wait_until_running();
    assert!(status.history.iter().any(|event| event.step == Step::RouteAdded), "{:#?}", status.history);
    node.stop();
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn stops_app_gracefully() {
    let script = "trap 'echo finished; exit' TERM; echo begun; while :; do sleep 0.1; done";
    let app = format!("    guest: {{command: [/bin/sh, -c, \"{script}\"]}}\n");
    let mut node = TestNode::start(&[("a", 21, &app)], &[]);
    let log = node.agent.path("run/pods/a/guest.log");
    let read_log = || fs::read_to_string(&log).unwrap_or_default();
    wait_for("app has started", || read_log().contains("begun").then_some(()));
    node.agent.admin_request(&AdminRequest::Drain { pod_uid: "a".into() }).unwrap();
    assert!(read_log().contains("finished"), "{}", read_log());
    node.stop();
}

#[test]
#[ignore = "userns: needs user namespaces"]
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
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    fs::create_dir(&bin).unwrap();
    for program in ["nova-init", "nova-relay"] {
        write_script(&bin.join(program), script);
    }
    let bin = bin.display().to_string();
    Agent::start_with(
        dir,
        &ROOTLESS,
        &placement("a", "10.64.3.21", ""),
        &["--guests", "process", "--guest-bin-dir", &bin],
    )
}

/// Returns the agent in `dir` and all of its descendants, identified by an inherited environment variable.
fn marked_processes(dir: &Path) -> Vec<i32> {
    let mark = format!("NOVA_TEST_MARK={}\0", dir.display()).into_bytes();
    let processes = fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let environment = fs::read(entry.path().join("environ")).ok()?;
            environment.windows(mark.len()).any(|window| window == mark).then_some(pid)
        })
        .collect()
}

const FORKING_INIT: &str = "#!/bin/sh\nsleep 1000 &\n(trap '' TERM; sleep 1000) &\nsleep 1000\n";

#[test]
#[ignore = "userns: needs user namespaces"]
fn sigkill_leaves_no_processes() {
    let agent = start_agent(FORKING_INIT);
    agent.until("pod is pending", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Pending));
    let dir = agent.dir.path().to_path_buf();
    wait_for("guest, its children, muxer and launcher are running", || {
        (marked_processes(&dir).len() >= 7).then_some(())
    });
    kill(Pid::from_raw(i32::try_from(agent.child.id()).unwrap()), Signal::SIGKILL).unwrap();
    // The unreaped agent remains as a zombie, but its environment is empty.
    wait_for("all processes have exited", || marked_processes(&dir).is_empty().then_some(()));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn sigterm_stops_guests_before_exit() {
    let mut agent = start_agent(FORKING_INIT);
    agent.until("pod is pending", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Pending));
    kill(Pid::from_raw(i32::try_from(agent.child.id()).unwrap()), Signal::SIGTERM).unwrap();
    assert!(wait_for("agent exits", || agent.child.try_wait().unwrap()).success());
    assert_eq!(marked_processes(agent.dir.path()), Vec::<i32>::new());
    assert!(!agent.path("guests/a").exists());
    assert!(!agent.path("run/pods/a/guest.json").exists(), "boot token should be removed");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn reports_exited_guest_without_restart() {
    let agent = start_agent("#!/bin/sh\nexit 3\n");
    let status =
        agent.until("pod has failed", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Failed));
    let pod = &status.pods[0].status;
    assert!(pod.reason.contains("exit status: 3") && pod.reason.contains("nova-agent restart a"), "{}", pod.reason);
    assert!(pod.pids.is_empty());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn isolates_guest_network_and_filesystem() {
    let script = "#!/bin/sh\ncat /proc/net/dev; ls /run; ls -A @ROOT@ @RUN@; echo written > /etc/hosts && cat /etc/hosts\n\
                  grep -c boot_token /run/nova/guest.json; touch /run/nova/bin/x || echo read-only; echo done; sleep 1000\n";
    // The guest gets a fresh /tmp, which would hide the directory anyway. target/ may be under /tmp, or too long for a socket path.
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let hosts = fs::read_to_string("/etc/hosts").unwrap();
    let bin = dir.path().join("bin");
    fs::create_dir(&bin).unwrap();
    let root = dir.path().display().to_string();
    let script = script.replace("@ROOT@", &format!("{root}/guests")).replace("@RUN@", &format!("{root}/run"));
    for program in ["nova-init", "nova-relay"] {
        write_script(&bin.join(program), &script);
    }
    let bin = bin.display().to_string();
    let args = ["--guests", "process", "--guest-bin-dir", bin.as_str()];
    let agent = Agent::start_with(dir, &ROOTLESS, &placement("a", "10.64.3.21", ""), &args);
    let log = agent.path("run/pods/a/guest.log");
    let text =
        wait_for("guest script has finished", || fs::read_to_string(&log).ok().filter(|text| text.contains("done")));
    assert!(!text.contains("eth0") && text.contains("lo:"), "{text}");
    assert!(text.contains("written\n1\n") && text.contains("read-only"), "{text}");
    assert!(!text.contains("novalet.sock") && !text.contains("base.cpio") && !text.contains("No such file"), "{text}");
    assert_eq!(fs::read_to_string("/etc/hosts").unwrap(), hosts, "host /etc/hosts was modified");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn hardens_app_socket_dir() {
    let agent = start_agent(
        "#!/bin/sh\ngrep ' /run/nova/sockets ' /proc/self/mountinfo\nstat -c 'mode %a' /run/nova/sockets\n\
         echo data > /run/nova/file; ln -s ../file /run/nova/sockets/link; cat /run/nova/file /run/nova/sockets/link\n\
         echo done; sleep 1000\n",
    );
    let log = agent.path("run/pods/a/guest.log");
    let text =
        wait_for("guest script has finished", || fs::read_to_string(&log).ok().filter(|text| text.contains("done")));
    for expected in ["nosymfollow", "nosuid", "nodev", "noexec", "nr_inodes=64", "mode 2770"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert_eq!(text.matches("data\n").count(), 1, "symlink should not be followed: {text}");
}
