//! Process guests are owned: whatever ends the agent ends them.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::Request;
use nova_agent::history::Step;
use nova_agent::launch::Launch;
use nova_agent::pods::Phase as PodPhase;
use nova_proto::control::Phase;

use crate::common::{Agent, Supervisor, placement, until, write_program};
use crate::stand::Stand;

/// Rootless: a user namespace in which we are root, as the demo does it.
const ROOTLESS: [&str; 5] = ["unshare", "--user", "--map-root-user", "--net", "--mount"];

#[tokio::test]
#[ignore = "interop: needs busybox and user namespaces"]
async fn with_external_routes_the_route_comes_with_the_svid_and_goes_after_the_endpoint() {
    let folder = tempfile::tempdir().expect("a folder");
    let in_node = [&ROOTLESS[..], &["sh", "-c", "busybox ip link set lo up && exec \"$@\"", "sh"]].concat();
    // Nothing but DRAINED ends it in time.
    let a = placement("a", "10.64.3.21", "").replace("drain_timeout_ms: 300", "drain_timeout_ms: 600000");
    let agent = Agent::start_with(folder, &in_node, &a, &["--routes", "external"]);
    agent.status();
    let table = Path::new("/proc").join(agent.child.id().to_string()).join("net/fib_trie");
    let has_route = || fs::read_to_string(&table).expect("readable").contains("10.64.3.21");
    let mut supervisor = Supervisor::connect(&agent.path("control.sock"), 0).await;
    let endpoint = supervisor.first_endpoint().await;
    assert!(!has_route());
    supervisor.ack(&endpoint, Phase::SvidReady).await;
    agent.eventually("the route", |_| has_route()).await;
    agent.write("  []\n");
    let draining = supervisor.upsert().await;
    assert!(has_route(), "live connections need it");
    supervisor.ack(&draining, Phase::Drained).await;
    let status = agent.eventually("gone", |status| status.pods.is_empty()).await;
    assert!(!has_route());
    let steps: Vec<Step> = status.history.iter().map(|event| event.step).collect();
    let end = [Step::Draining, Step::Drained, Step::Removed, Step::RouteRemoved, Step::GuestStopped, Step::IpCooling];
    assert!(steps.ends_with(&end), "{steps:?}");
}

#[test]
#[ignore = "interop: needs busybox and user namespaces"]
fn a_real_supervisor_and_the_agent_do_not_wait_for_each_other_with_external_routes() {
    let mut node = Stand::start_apart(&[("a", 21, "")]);
    let status = node.until_running();
    assert!(status.history.iter().any(|event| event.step == Step::RouteAdded), "{:#?}", status.history);
    node.stop();
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_can_finish_before_its_guest_is_stopped() {
    let script = "trap 'echo finished; exit' TERM; echo begun; while :; do sleep 0.1; done";
    let app = format!("    guest: {{command: [/bin/sh, -c, \"{script}\"]}}\n");
    let mut node = Stand::start(&[("a", 21, &app)], &[]);
    let log = node.agent.path("run/pods/a/guest.log");
    let said = || fs::read_to_string(&log).unwrap_or_default();
    until("the app runs", || said().contains("begun").then_some(()));
    node.agent.ask(&Request::Drain { pod_uid: "a".into() }).expect("drained");
    assert!(said().contains("finished"), "{}", said());
    node.stop();
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_muxer_follows_no_link_that_a_supervisor_has_put_into_the_pods_folder() {
    let folder = tempfile::tempdir().expect("a folder");
    let pod = folder.path().join("pod");
    fs::create_dir(&pod).expect("a folder");
    fs::write(folder.path().join("ours"), "ours").expect("written");
    fs::write(pod.join("file"), "theirs").expect("written");
    std::os::unix::fs::symlink(folder.path().join("ours"), pod.join("link")).expect("a link");
    let seen = |name: &str| {
        let command = vec!["cat".to_owned(), pod.join(name).display().to_string()];
        let launch = Launch::in_own_network(command).without_links_in(&pod);
        let mut program = Command::new(ROOTLESS[0]);
        program.args(&ROOTLESS[1..]).arg(env!("CARGO_BIN_EXE_nova-agent")).args(launch.to_args());
        let output = program.output().expect("it runs");
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    assert_eq!(seen("file"), (true, "theirs".to_owned()));
    assert_eq!(seen("link"), (false, String::new()));
}

/// An agent with one process guest whose init is `script`.
fn agent(script: &str) -> Agent {
    let folder = tempfile::tempdir().expect("a folder");
    let bin = folder.path().join("bin");
    fs::create_dir(&bin).expect("a folder");
    for program in ["nova-init", "nova-relay"] {
        write_program(&bin.join(program), script);
    }
    let bin = bin.display().to_string();
    Agent::start_with(
        folder,
        &ROOTLESS,
        &placement("a", "10.64.3.21", ""),
        &["--guests", "process", "--guest-bin-dir", &bin],
    )
}

/// The processes that were started from `folder`'s agent, at any depth: they inherit its environment.
fn marked(folder: &Path) -> Vec<i32> {
    let mark = format!("NOVA_TEST_MARK={}\0", folder.display()).into_bytes();
    let processes = fs::read_dir("/proc").expect("proc").flatten();
    processes
        .filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let environment = fs::read(entry.path().join("environ")).ok()?;
            environment.windows(mark.len()).any(|window| window == mark).then_some(pid)
        })
        .collect()
}

const BUSY: &str = "#!/bin/sh\nsleep 1000 &\n(trap '' TERM; sleep 1000) &\nsleep 1000\n";

#[test]
#[ignore = "userns: needs user namespaces"]
fn kill_9_of_the_agent_leaves_no_process_behind() {
    let agent = agent(BUSY);
    agent.until("told pending", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Pending));
    let folder = agent.folder.path().to_path_buf();
    until("guest, its children, muxer, launcher", || (marked(&folder).len() >= 7).then_some(()));
    kill(Pid::from_raw(i32::try_from(agent.child.id()).expect("a pid")), Signal::SIGKILL).expect("killed");
    // Our own child stays visible until it is reaped, without an environment.
    until("nothing is left", || marked(&folder).is_empty().then_some(()));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn sigterm_ends_guests_and_muxers_before_the_agent_ends() {
    let mut agent = agent(BUSY);
    agent.until("told pending", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Pending));
    kill(Pid::from_raw(i32::try_from(agent.child.id()).expect("a pid")), Signal::SIGTERM).expect("sent");
    assert!(until("it ends", || agent.child.try_wait().expect("a child")).success());
    assert_eq!(marked(agent.folder.path()), Vec::<i32>::new());
    assert!(!agent.path("guests/a").exists());
    assert!(!agent.path("run/pods/a/guest.json").exists(), "the token goes");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_guest_that_ends_by_itself_is_reported_and_started_only_when_somebody_asks() {
    let agent = agent("#!/bin/sh\nexit 3\n");
    let status = agent.until("failed", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Failed));
    let pod = &status.pods[0].status;
    assert!(pod.reason.contains("exit status: 3") && pod.reason.contains("nova-agent restart a"), "{}", pod.reason);
    assert!(pod.pids.is_empty());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_process_guest_sees_only_lo_and_neither_our_folders_nor_those_of_other_pods() {
    let script = "#!/bin/sh\ncat /proc/net/dev; ls /run; ls -A @ROOT@ @RUN@; echo written > /etc/hosts && cat /etc/hosts\n\
                  grep -c boot_token /run/nova/guest.json; touch /run/nova/bin/x || echo read-only; echo done; sleep 1000\n";
    // The guest gets a fresh /tmp, which would hide the directory anyway. target/ may be under /tmp, or too long for a socket path.
    let folder = tempfile::tempdir_in("/var/tmp").expect("a folder");
    let hosts = fs::read_to_string("/etc/hosts").expect("hosts");
    let bin = folder.path().join("bin");
    fs::create_dir(&bin).expect("a folder");
    let root = folder.path().display().to_string();
    let script = script.replace("@ROOT@", &format!("{root}/guests")).replace("@RUN@", &format!("{root}/run"));
    for program in ["nova-init", "nova-relay"] {
        write_program(&bin.join(program), &script);
    }
    let bin = bin.display().to_string();
    let more = ["--guests", "process", "--guest-bin-dir", bin.as_str()];
    let agent = Agent::start_with(folder, &ROOTLESS, &placement("a", "10.64.3.21", ""), &more);
    let log = agent.path("run/pods/a/guest.log");
    let text =
        until("the guest has looked around", || fs::read_to_string(&log).ok().filter(|text| text.contains("done")));
    assert!(!text.contains("eth0") && text.contains("lo:"), "{text}");
    assert!(text.contains("written\n1\n") && text.contains("read-only"), "{text}");
    assert!(!text.contains("novalet.sock") && !text.contains("base.cpio") && !text.contains("No such file"), "{text}");
    assert_eq!(fs::read_to_string("/etc/hosts").expect("hosts"), hosts, "the machine's own is as it was");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn in_the_folder_of_the_apps_sockets_no_link_is_followed_and_its_group_may_enter() {
    let agent = agent(
        "#!/bin/sh\ngrep ' /run/nova/sockets ' /proc/self/mountinfo\nstat -c 'mode %a' /run/nova/sockets\n\
         echo data > /run/nova/file; ln -s ../file /run/nova/sockets/link; cat /run/nova/file /run/nova/sockets/link\n\
         echo done; sleep 1000\n",
    );
    let log = agent.path("run/pods/a/guest.log");
    let text =
        until("the guest has looked around", || fs::read_to_string(&log).ok().filter(|text| text.contains("done")));
    for wanted in ["nosymfollow", "nosuid", "nodev", "noexec", "nr_inodes=64", "mode 2770"] {
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
    assert_eq!(text.matches("data\n").count(), 1, "through the link it is not read: {text}");
}
