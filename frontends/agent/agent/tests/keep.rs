//! Tests for `--keep`, which lets guests and supervisors outlive the agent.

use std::fs;

use nix::sys::signal::Signal;
use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::history::{Event, Step};
use nova_agent::pods::Phase as PodPhase;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Endpoint, Phase, State};
use nova_testkit::wait_until;

use crate::common::{
    Agent, MockSupervisor, ROOTLESS, install_guest_script, leftover_pids, placement, send_signal, slow_draining,
};
use crate::test_node::TestNode;

fn pids(status: &NodeStatus) -> Vec<(String, u32)> {
    let pod_pids = status.pods.iter().flat_map(|pod| pod.status.pids.clone());
    pod_pids.chain(status.supervisors.iter().map(|supervisor| (supervisor.name.clone(), supervisor.pid))).collect()
}

/// Returns whether there are exactly `count` pods, all of them pending.
fn all_pending(status: &NodeStatus, count: usize) -> bool {
    status.pods.len() == count && status.pods.iter().all(|pod| pod.status.phase == PodPhase::Pending)
}

fn has_step(status: &NodeStatus, step: Step) -> bool {
    status.history.iter().any(|event| event.step == step)
}

#[test]
#[ignore = "needs user namespaces"]
fn connections_survive_agent_sigkill() {
    let mut node = TestNode::start(&[("a", 21, "")], &["--keep"]);
    let before = node.wait_until_running();
    let mut conn = node.connect(21);
    conn.echo("before the agent is killed");
    node.agent.kill();
    conn.echo("existing connection without an agent");
    node.connect(21).echo("new connection without an agent");
    node.restart_agent();
    let after = node.wait_until_running();
    conn.echo("after the agent restarts");
    assert_eq!(pids(&after), pids(&before));
    assert_eq!(after.pods[0].status.generation, before.pods[0].status.generation);
    assert!(has_step(&after, Step::Adopted) && !has_step(&after, Step::GuestStarted), "{:#?}", after.history);
    node.stop();
}

#[test]
#[ignore = "needs user namespaces"]
fn restarts_crashed_supervisor() {
    let mut node = TestNode::start(&[("a", 21, "")], &["--keep"]);
    let before = node.wait_until_running();
    let old_pid = TestNode::supervisor_pid(&before, "shared-0");
    send_signal(old_pid, Signal::SIGKILL);
    node.agent.until("supervisor is restarted", |status| {
        ![0, old_pid].contains(&TestNode::supervisor_pid(status, "shared-0"))
    });
    let after = node.wait_until_running();
    assert!(after.supervisors[0].restarts > 0);
    assert_eq!(after.pods[0].status.generation, 1);
    assert_eq!(after.pods[0].status.pids, before.pods[0].status.pids);

    node.connect(21).echo("still serving");
    node.stop();
}

#[test]
#[ignore = "needs user namespaces"]
fn supervisor_dies_with_agent_without_keep() {
    let mut node = TestNode::start(&[("a", 21, "")], &[]);
    node.wait_until_running();
    node.agent.kill();
    wait_until("all processes have exited", || leftover_pids(node.agent.dir.path()).is_empty());
}

#[test]
#[ignore = "needs user namespaces"]
fn recreates_pod_with_corrupt_state_record() {
    let mut node = TestNode::start(&[("a", 21, "")], &["--keep"]);
    // In the first round the supervisor survives, so it remembers the previous generation.
    for corrupted in [&["pods/a"][..], &["pods/a", "supervisors/shared-0"]] {
        let before = node.wait_until_running();
        node.agent.kill();

        for record in corrupted {
            let path = node.agent.path(&format!("run/state/{record}.json"));
            let text = fs::read(&path).unwrap();
            fs::write(&path, &text[..40]).unwrap();
        }

        node.restart_agent();
        let after = node.wait_until_running();
        assert!(after.pods[0].status.generation > 1, "generation known to a supervisor was reused");
        assert!(before.pods[0].status.pids.iter().all(|(_, pid)| !is_alive(*pid)), "{:?}", before.pods[0].status.pids);

        let supervisors = [&before, &after].map(|status| TestNode::supervisor_pid(status, "shared-0"));
        assert_eq!(is_alive(supervisors[0]), corrupted.len() == 1);
        assert_eq!(after.supervisors[0].restarts, 0, "audit log should not be locked by the old supervisor");
        node.connect(21).echo("still serving");
    }

    node.stop();
}

#[test]
#[ignore = "needs user namespaces"]
fn toggling_keep_restarts_all_processes() {
    let mut node = TestNode::start(&[("a", 21, "")], &["--keep"]);
    for keep in [false, true] {
        let before = pids(&node.wait_until_running());
        node.agent.kill();
        node.set_keep(keep);
        node.restart_agent();
        node.wait_until_running();
        wait_until("previous processes have exited", || before.iter().all(|(_, pid)| !is_alive(*pid)));
        node.connect(21).echo("still serving");
    }

    node.stop();
}

async fn connect_and_snapshot(agent: &Agent) -> (MockSupervisor, Vec<Endpoint>) {
    let mut supervisor = agent.supervisor().await;
    match supervisor.next().await.op {
        Some(Op::Snapshot(snapshot)) => (supervisor, snapshot.endpoints),
        _ => (supervisor, Vec::new()),
    }
}

#[tokio::test]
async fn restores_snapshot_after_restart() {
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &["--keep"]);
    agent.eventually_in_phase("a", PodPhase::Pending).await;
    let (mut supervisor, endpoints) = connect_and_snapshot(&agent).await;
    supervisor.ack(&endpoints[0], Phase::Healthy).await;
    let ready = supervisor.next_upsert().await;
    agent.kill();
    agent.respawn(&[], &["--keep"]);
    let (supervisor, endpoints) = connect_and_snapshot(&agent).await;
    assert_eq!(endpoints, std::slice::from_ref(&ready), "supervisors drop endpoints that the first snapshot lacks");

    supervisor.ack(&ready, Phase::Serving).await;
    agent.eventually_in_phase("a", PodPhase::Running).await;
}

#[tokio::test]
async fn drains_pods_changed_while_agent_was_down() {
    let mut agent = Agent::start(&(slow_draining("a", "10.64.3.21") + &slow_draining("b", "10.64.3.22")), &["--keep"]);
    agent.eventually("both pods are pending", |status| all_pending(status, 2)).await;
    agent.kill();
    agent.write_placements(&slow_draining("a", "10.64.3.23"));
    agent.respawn(&[], &["--keep"]);
    let (supervisor, endpoints) = connect_and_snapshot(&agent).await;
    let states: Vec<_> = endpoints.iter().map(|endpoint| (endpoint.pod_uid.as_str(), endpoint.state())).collect();
    assert_eq!(states, [("a", State::Draining), ("b", State::Draining)]);

    for endpoint in &endpoints {
        supervisor.ack(endpoint, Phase::Drained).await;
    }

    let status = agent.eventually("only pod a remains, recreated", |status| all_pending(status, 1)).await;
    let a = &status.pods[0].status;
    assert_eq!((a.workload_ip.as_str(), a.generation), ("10.64.3.23", 2));

    let is_cooldown = |event: &Event| event.step == Step::IpCooling && event.detail == "10.64.3.21";
    assert!(status.history.iter().any(is_cooldown) && !has_step(&status, Step::DrainTimedOut), "{:?}", status.history);
}

#[test]
fn drained_pod_stays_stopped_after_restart() {
    let a = placement("a", "10.64.3.21", "");
    let mut agent = Agent::start(&a, &["--keep"]);
    agent.admin_request(&AdminRequest::Drain { pod_uid: "a".into() }).unwrap();
    agent.kill();
    agent.write_placements(&(a + &placement("b", "10.64.3.22", "")));
    agent.respawn(&[], &["--keep"]);
    let status = agent.until_in_phase("b", PodPhase::Pending);
    let a = &status.pods[0].status;
    assert_eq!((a.pod_uid.as_str(), a.phase, a.generation), ("a", PodPhase::Stopped, 1));

    let started = agent.admin_request(&AdminRequest::Restart { pod_uid: "a".into() }).unwrap().unwrap();
    assert_eq!(started.generation, 2);
}

#[test]
fn never_reuses_generation() {
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    let generation = |agent: &Agent| agent.until_in_phase("a", PodPhase::Pending).pods[0].status.generation;
    assert_eq!(generation(&agent), 1);

    agent.kill();
    let record = fs::read_to_string(agent.path("run/state/pods/a.json")).unwrap();
    assert!(record.contains(r#""token":null"#), "boot token should not be persisted without --keep: {record}");

    agent.respawn(&[], &["--keep"]);
    assert_eq!(generation(&agent), 2, "guest should not be adopted");

    agent.admin_request(&AdminRequest::Stop).unwrap();
    agent.wait_for_exit();
    agent.respawn(&[], &[]);
    assert_eq!(generation(&agent), 3);
}

#[test]
fn restarts_guest_when_host_port_changes() {
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &["--keep"]);
    agent.until_in_phase("a", PodPhase::Pending);
    agent.kill();
    agent.respawn(&[], &["--keep", "--host-port", "15003"]);
    let status = agent.until_in_phase("a", PodPhase::Pending);
    assert_eq!(status.pods[0].status.generation, 2, "{:?}", status.history);
}

#[test]
#[ignore = "needs user namespaces"]
fn reconciles_dead_and_removed_guests() {
    let dir = tempfile::tempdir().unwrap();
    let bin = install_guest_script(dir.path(), "#!/bin/sh\nsleep 1000\n");
    let args = ["--keep", "--guests", "process", "--guest-bin-dir", &bin];
    let placements = placement("a", "10.64.3.21", "") + &placement("b", "10.64.3.22", "");
    let mut agent = Agent::start_with(dir, &ROOTLESS, &placements, &args);
    let before = agent.until("both are pending", |status| all_pending(status, 2));
    let [a, b] = [0, 1].map(|pod: usize| before.pods[pod].status.pids.clone());
    agent.kill();
    send_signal(a[0].1, Signal::SIGKILL);
    wait_until("guest a has exited", || !is_alive(a[0].1));
    agent.respawn(&ROOTLESS, &args);
    let after = agent.until("both are pending again", |status| all_pending(status, 2));
    assert_eq!((after.pods[0].status.generation, after.pods[1].status.generation), (2, 1));
    assert_eq!(after.pods[1].status.pids, b);
    let stopped = after.history.iter().find(|event| event.step == Step::GuestStopped).unwrap();
    assert!(stopped.pod_uid == "a" && stopped.detail.contains("guest has exited"), "{}", stopped.detail);

    agent.kill();
    agent.write_placements(&placement("a", "10.64.3.21", ""));
    agent.respawn(&ROOTLESS, &args);
    agent.until("only pod a remains", |status| all_pending(status, 1));
    wait_until("guest b has exited", || b.iter().all(|(_, pid)| !is_alive(*pid)));
    agent.admin_request(&AdminRequest::Stop).unwrap();
    agent.wait_for_exit();
    assert_eq!(leftover_pids(agent.dir.path()), Vec::<i32>::new());
}

/// Returns whether the process exists and is not a zombie.
fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}
