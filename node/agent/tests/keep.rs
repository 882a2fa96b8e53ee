//! With `--keep`, guests and supervisors outlive the agent.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::{Request, Status};
use nova_agent::history::{Event, Step};
use nova_agent::pods::Phase as PodPhase;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Endpoint, Phase, State};

use crate::common::{Agent, Supervisor, left, placement, until, write_program};
use crate::stand::Stand;

/// Rootless, as the demo does it.
const ROOTLESS: [&str; 5] = ["unshare", "--user", "--map-root-user", "--net", "--mount"];

fn pids(status: &Status) -> Vec<(String, u32)> {
    let of_pods = status.pods.iter().flat_map(|pod| pod.status.pids.clone());
    of_pods.chain(status.supervisors.iter().map(|own| (own.name.clone(), own.pid))).collect()
}

fn has(status: &Status, step: Step) -> bool {
    status.history.iter().any(|event| event.step == step)
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn after_kill_9_the_next_agent_goes_on_and_no_connection_notices() {
    let mut node = Stand::start(&[("a", 21, "")], &["--keep"]);
    let before = node.until_running();
    let mut call = node.call(21);
    call.echo("with an agent");
    node.agent.kill();
    call.echo("without one");
    node.call(21).echo("so does a new one");
    node.start_again();
    let after = node.until_running();
    call.echo("with the next one");
    assert_eq!(pids(&after), pids(&before));
    assert_eq!(after.pods[0].status.generation, before.pods[0].status.generation);
    assert!(has(&after, Step::Adopted) && !has(&after, Step::GuestStarted), "{:#?}", after.history);
    node.stop();
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_supervisor_that_dies_is_started_again_and_serves_the_same_guests() {
    let mut node = Stand::start(&[("a", 21, "")], &["--keep"]);
    let before = node.until_running();
    let old = Stand::supervisor(&before, "shared-0");
    kill(Pid::from_raw(i32::try_from(old).expect("a pid")), Signal::SIGKILL).expect("killed");
    node.agent.until("another process", |status| ![0, old].contains(&Stand::supervisor(status, "shared-0")));
    let after = node.until_running();
    assert!(after.supervisors[0].restarts > 0);
    assert_eq!(after.pods[0].status.generation, 1);
    assert_eq!(after.pods[0].status.pids, before.pods[0].status.pids);
    node.call(21).echo("it serves");
    node.stop();
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn without_keep_a_supervisor_ends_with_the_agent_also_when_that_is_killed() {
    let mut node = Stand::start(&[("a", 21, "")], &[]);
    node.until_running();
    node.agent.kill();
    until("nothing is left", || left(node.agent.folder.path()).is_empty().then_some(()));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn what_a_damaged_record_was_about_ends_and_begins_anew_above_its_last_generation() {
    let mut node = Stand::start(&[("a", 21, "")], &["--keep"]);
    // First the supervisor goes on, and knows which generation there was.
    for damaged in [&["pods/a"][..], &["pods/a", "supervisors/shared-0"]] {
        let before = node.until_running();
        node.agent.kill();
        for record in damaged {
            let path = node.agent.path(&format!("run/state/{record}.json"));
            let text = fs::read(&path).expect("it is there");
            fs::write(&path, &text[..40]).expect("cut");
        }
        node.start_again();
        let after = node.until_running();
        assert!(after.pods[0].status.generation > 1, "a supervisor may know that one");
        assert!(before.pods[0].status.pids.iter().all(|(_, pid)| !runs(*pid)), "{:?}", before.pods[0].status.pids);
        let supervisors = [&before, &after].map(|status| Stand::supervisor(status, "shared-0"));
        assert_eq!(runs(supervisors[0]), damaged.len() == 1);
        assert_eq!(after.supervisors[0].restarts, 0, "nobody else has its log");
        node.call(21).echo("it serves");
    }
    node.stop();
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn whoever_keeps_nothing_ends_what_was_kept_and_the_other_way_round() {
    let mut node = Stand::start(&[("a", 21, "")], &["--keep"]);
    for keeps in [false, true] {
        let before = pids(&node.until_running());
        node.agent.kill();
        node.keep(keeps);
        node.start_again();
        node.until_running();
        until("what was there has ended", || before.iter().all(|(_, pid)| !runs(*pid)).then_some(()));
        node.call(21).echo("it serves");
    }
    node.stop();
}

async fn snapshot(agent: &Agent) -> (Supervisor, Vec<Endpoint>) {
    let mut supervisor = Supervisor::connect(&agent.path("control.sock"), 0).await;
    match supervisor.next().await.op {
        Some(Op::Snapshot(snapshot)) => (supervisor, snapshot.endpoints),
        _ => (supervisor, Vec::new()),
    }
}

#[tokio::test]
async fn the_next_agents_snapshot_is_what_the_last_one_has_said_token_and_state_included() {
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &["--keep"]);
    agent
        .eventually("told pending", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Pending))
        .await;
    let (mut supervisor, endpoints) = snapshot(&agent).await;
    supervisor.ack(&endpoints[0], Phase::Healthy).await;
    let ready = supervisor.upsert().await;
    agent.kill();
    agent.start_again(&[], &["--keep"]);
    let (supervisor, endpoints) = snapshot(&agent).await;
    assert_eq!(endpoints, std::slice::from_ref(&ready), "in the very first snapshot: what is not in it ends");
    supervisor.ack(&ready, Phase::Serving).await;
    agent.eventually("running", |status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Running)).await;
}

#[tokio::test]
async fn what_was_removed_or_changed_while_no_agent_was_there_is_drained_first() {
    // Nothing but DRAINED ends it in time.
    let placed =
        |pod: &str, ip: &str| placement(pod, ip, "").replace("drain_timeout_ms: 300", "drain_timeout_ms: 600000");
    let mut agent = Agent::start(&(placed("a", "10.64.3.21") + &placed("b", "10.64.3.22")), &["--keep"]);
    let are_pending = |status: &Status| status.pods.iter().all(|pod| pod.status.phase == PodPhase::Pending);
    agent.eventually("both are told", |status| status.pods.len() == 2 && are_pending(status)).await;
    agent.kill();
    agent.write(&placed("a", "10.64.3.23"));
    agent.start_again(&[], &["--keep"]);
    let (supervisor, endpoints) = snapshot(&agent).await;
    let told: Vec<_> = endpoints.iter().map(|endpoint| (endpoint.pod_uid.as_str(), endpoint.state())).collect();
    assert_eq!(told, [("a", State::Draining), ("b", State::Draining)]);
    for endpoint in &endpoints {
        supervisor.ack(endpoint, Phase::Drained).await;
    }
    let status = agent.eventually("only a is left, anew", |status| status.pods.len() == 1 && are_pending(status)).await;
    let a = &status.pods[0].status;
    assert_eq!((a.workload_ip.as_str(), a.generation), ("10.64.3.23", 2));
    let rests = |event: &Event| event.step == Step::IpCooling && event.detail == "10.64.3.21";
    assert!(status.history.iter().any(rests) && !has(&status, Step::DrainTimedOut), "{:?}", status.history);
}

#[test]
fn a_pod_that_an_operator_has_drained_stays_so_until_somebody_starts_it() {
    let a = placement("a", "10.64.3.21", "");
    let mut agent = Agent::start(&a, &["--keep"]);
    agent.ask(&Request::Drain { pod_uid: "a".into() }).expect("drained");
    agent.kill();
    agent.write(&(a + &placement("b", "10.64.3.22", "")));
    agent.start_again(&[], &["--keep"]);
    let status = agent.until("b starts", |status| {
        status.pods.iter().any(|pod| pod.status.pod_uid == "b" && pod.status.phase == PodPhase::Pending)
    });
    let a = &status.pods[0].status;
    assert_eq!((a.pod_uid.as_str(), a.phase, a.generation), ("a", PodPhase::Stopped, 1));
    let started = agent.ask(&Request::Restart { pod_uid: "a".into() }).expect("started").pod.expect("the pod");
    assert_eq!(started.generation, 2);
}

#[test]
fn no_generation_comes_twice_however_the_agent_before_has_ended() {
    let is_pending = |status: &Status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Pending);
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    let generation = |agent: &Agent| agent.until("told pending", is_pending).pods[0].status.generation;
    assert_eq!(generation(&agent), 1);
    agent.kill();
    let record = fs::read_to_string(agent.path("run/state/pods/a.json")).expect("what is left");
    assert!(record.contains(r#""token":null"#), "nobody needs it any more: {record}");
    agent.start_again(&[], &["--keep"]);
    assert_eq!(generation(&agent), 2, "its guest is not taken for one that goes on");
    agent.ask(&Request::Stop).expect("stopped");
    until("the agent ends", || agent.child.try_wait().expect("a child"));
    agent.start_again(&[], &[]);
    assert_eq!(generation(&agent), 3);
}

#[test]
fn a_guest_that_dials_other_ports_than_those_of_the_next_agent_starts_anew() {
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &["--keep"]);
    let is_pending = |status: &Status| status.pods.iter().any(|pod| pod.status.phase == PodPhase::Pending);
    agent.until("told pending", is_pending);
    agent.kill();
    agent.start_again(&[], &["--keep", "--host-port", "15003"]);
    let status = agent.until("told pending again", is_pending);
    assert_eq!(status.pods[0].status.generation, 2, "{:?}", status.history);
}

/// An agent with process guests whose init does nothing for long.
fn with_guests() -> (Agent, Vec<String>) {
    let folder = tempfile::tempdir().expect("a folder");
    let bin = folder.path().join("bin");
    fs::create_dir(&bin).expect("a folder");
    for program in ["nova-init", "nova-relay"] {
        write_program(&bin.join(program), "#!/bin/sh\nsleep 1000\n");
    }
    let more = ["--keep", "--guests", "process", "--guest-bin-dir"].map(String::from);
    let more = [&more[..], &[bin.display().to_string()]].concat();
    let placed = placement("a", "10.64.3.21", "") + &placement("b", "10.64.3.22", "");
    let words: Vec<&str> = more.iter().map(String::as_str).collect();
    (Agent::start_with(folder, &ROOTLESS, &placed, &words), more)
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn what_died_without_an_agent_starts_one_generation_higher_and_what_is_not_placed_any_more_ends() {
    let (mut agent, more) = with_guests();
    let words: Vec<&str> = more.iter().map(String::as_str).collect();
    let are_pending = |status: &Status| status.pods.iter().all(|pod| pod.status.phase == PodPhase::Pending);
    let before = agent.until("both are pending", |status| status.pods.len() == 2 && are_pending(status));
    let [a, b] = [0, 1].map(|pod: usize| before.pods[pod].status.pids.clone());
    agent.kill();
    kill(Pid::from_raw(i32::try_from(a[0].1).expect("a pid")), Signal::SIGKILL).expect("killed");
    until("a has ended", || (!runs(a[0].1)).then_some(()));
    agent.start_again(&ROOTLESS, &words);
    let after = agent.until("both are pending again", |status| status.pods.len() == 2 && are_pending(status));
    assert_eq!((after.pods[0].status.generation, after.pods[1].status.generation), (2, 1));
    assert_eq!(after.pods[1].status.pids, b);
    let said = after.history.iter().find(|event| event.step == Step::GuestStopped).expect("it is told");
    assert!(said.pod_uid == "a" && said.detail.contains("guest has ended"), "{}", said.detail);

    agent.kill();
    agent.write(&placement("a", "10.64.3.21", ""));
    agent.start_again(&ROOTLESS, &words);
    agent.until("only a is there", |status| status.pods.len() == 1 && are_pending(status));
    until("b has ended", || b.iter().all(|(_, pid)| !runs(*pid)).then_some(()));
    agent.ask(&Request::Stop).expect("stopped");
    until("the agent ends", || agent.child.try_wait().expect("a child"));
    assert_eq!(left(agent.folder.path()), Vec::<i32>::new());
}

/// Whether a process is there that is not only waiting to be reaped.
fn runs(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}
