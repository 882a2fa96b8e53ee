//! End-to-end tests of the node agent process: watching the placements file, pod lifecycle ordering and cleanup.

use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use nix::sys::signal::Signal;
use nova_agent::admin::client::ClientError;
use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::history::Step;
use nova_agent::pods::Phase as PodPhase;
use nova_proto::admin::{ErrorCode, ProblemCode, Readiness};
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Phase, State};
use nova_testkit::programs::combined_output;
use nova_testkit::wait_until;

use crate::common::{Agent, agent_command, phase, placement, send_signal, steps};

#[test]
fn reports_all_errors_at_startup() {
    let invalid = placement("a", "10.64.3.21", "").replace("tenant: t", "tenant: T").replace("port: 443", "port: 0");
    let mut agent = Agent::start(&invalid, &[]);
    let exit_status = agent.wait_for_exit();
    let mut text = String::new();
    agent.child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
    assert!(!exit_status.success());

    for expected in ["placements.yaml:3:", "placements.yaml:7:", "remedy: ", "nothing was started"] {
        assert!(text.contains(expected), "{expected} is missing from\n{text}");
    }

    assert!(!agent.path("control.sock").exists() && !agent.path("guests").exists());
}

#[tokio::test]
async fn ignores_invalid_edit() {
    let valid = placement("a", "10.64.3.21", "");
    let agent = Agent::start(&valid, &[]);
    agent.eventually_in_phase("a", PodPhase::Pending).await;
    let before = agent.status().revision;
    agent.write_placements(&(valid.replace("tenant: t", "tenant: T") + &placement("b", "10.64.3.300", "")));
    let status = agent.eventually("diagnostics to be reported", |status| !status.errors.is_empty()).await;
    assert_eq!(status.errors.len(), 2, "{:#?}", status.errors);
    assert_eq!((status.revision, status.pods.len()), (before, 1));

    agent.write_placements(&format!("{valid}{}", placement("b", "10.64.3.30", "")));
    let is_recovered = |status: &NodeStatus| status.errors.is_empty() && phase(status, "b") == Some(PodPhase::Pending);
    agent.eventually("pod b to be pending", is_recovered).await;
}

#[tokio::test]
async fn advances_pod_from_pending_to_running() {
    let agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    agent.eventually_in_phase("a", PodPhase::Pending).await;
    let dir = agent.path("guests/a");
    assert_eq!(std::fs::metadata(&dir).unwrap().mode() & 0o7777, 0o2770);

    let mut supervisor = agent.supervisor().await;
    let Some(Op::Snapshot(snapshot)) = supervisor.next().await.op else { panic!("expected a snapshot") };
    let pending = snapshot.endpoints.first().unwrap().clone();
    assert_eq!((pending.state(), pending.generation, pending.boot_token.len()), (State::Pending, 1, 16));

    supervisor.ack(&pending, Phase::SvidReady).await;
    supervisor.ack(&pending, Phase::Healthy).await;
    let ready = supervisor.next_upsert().await;
    assert_eq!((ready.state(), ready.boot_token == pending.boot_token), (State::Ready, true));
    assert_eq!(phase(&agent.status(), "a"), Some(PodPhase::Ready), "not running until the supervisor reports SERVING");

    supervisor.ack(&ready, Phase::Serving).await;
    let status = agent.eventually_in_phase("a", PodPhase::Running).await;
    use Step::{DirectoriesCreated, GuestStarted, Healthy, Pending, Ready, Running};
    assert_eq!(steps(&status, "a"), [DirectoriesCreated, GuestStarted, Pending, Healthy, Ready, Running]);
}

#[tokio::test]
async fn tears_down_removed_pod_in_order() {
    let agent = Agent::start(&placement("a", "10.64.3.21", "").replace("300", "60000"), &[]);
    let mut supervisor = agent.supervisor().await;
    let endpoint = supervisor.first_endpoint().await;
    agent.write_placements(&placement("b", "10.64.3.21", ""));
    let draining = supervisor.next_upsert().await;
    assert_eq!((draining.state(), draining.generation), (State::Draining, endpoint.generation));

    supervisor.ack(&draining, Phase::DrainingNow).await;
    let status = agent.eventually_in_phase("b", PodPhase::WaitingForIp).await;
    assert_eq!(phase(&status, "a"), Some(PodPhase::Draining));

    supervisor.ack(&draining, Phase::Drained).await;
    assert!(matches!(supervisor.next().await.op, Some(Op::Remove(key)) if key.pod_uid == "a"));

    let next = supervisor.next_upsert().await;
    assert_eq!((next.pod_uid.as_str(), next.state()), ("b", State::Pending));

    let status = agent.status();
    let steps_of_a = steps(&status, "a");
    use Step::{Drained, Draining, GuestStopped, IpCooling, Removed};
    assert!(steps_of_a.ends_with(&[Draining, Drained, Removed, GuestStopped, IpCooling]), "{steps_of_a:?}");

    let time_of =
        |pod: &str, step| status.history.iter().find(|event| event.pod_uid == pod && event.step == step).unwrap().at_ms;
    // Measure from `GuestStopped`, because the cooldown starts before its own event is recorded.
    let cooldown_ms = time_of("b", Step::GuestStarted) - time_of("a", GuestStopped);
    assert!(cooldown_ms >= 290, "the IP was reused before its cooldown ended");
    assert!(!agent.path("guests/a").exists());
}

#[tokio::test]
async fn returning_pod_gets_next_generation() {
    let placements = placement("a", "10.64.3.21", "");
    let agent = Agent::start(&placements, &[]);
    let mut supervisor = agent.supervisor().await;
    let first = supervisor.first_endpoint().await;

    // The second pod starts only when the first has released its address.
    agent.write_placements(&placement("b", "10.64.3.21", ""));
    supervisor.complete_drain().await;
    assert!(matches!(supervisor.next().await.op, Some(Op::Remove(_))));
    assert_eq!(supervisor.next_upsert().await.pod_uid, "b");

    agent.write_placements(&placements);
    supervisor.complete_drain().await;
    assert!(matches!(supervisor.next().await.op, Some(Op::Remove(_))));

    let returned = supervisor.next_upsert().await;
    assert_eq!((returned.pod_uid.as_str(), returned.generation), ("a", first.generation + 1));
}

#[tokio::test]
async fn stops_pod_after_drain_timeout() {
    let agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    let mut supervisor = agent.supervisor().await;
    supervisor.first_endpoint().await;
    let reply = agent.admin_request(&AdminRequest::Drain { pod_uid: "a".into() }).unwrap();
    assert_eq!(reply.unwrap().phase, PodPhase::Stopped);
    assert!(steps(&agent.status(), "a").contains(&Step::DrainTimedOut));
    assert!(agent.admin_request(&AdminRequest::Drain { pod_uid: "unknown".into() }).is_err());
}

#[tokio::test]
async fn restart_bumps_generation_and_token() {
    let agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    let mut supervisor = agent.supervisor().await;
    let first = supervisor.first_endpoint().await;
    let run_dir = agent.path("run");
    let restart = tokio::task::spawn_blocking(move || {
        nova_agent::admin::client::send_request::<Option<nova_agent::pods::PodStatus>>(
            &run_dir,
            &AdminRequest::Restart { pod_uid: "a".into() },
        )
    });
    supervisor.complete_drain().await;
    let second = supervisor.next_upsert().await;
    assert_eq!((second.state(), second.generation), (State::Pending, first.generation + 1));
    assert_ne!(second.boot_token, first.boot_token);

    let pod = restart.await.unwrap().unwrap().unwrap();
    assert_eq!((pod.generation, pod.phase), (2, PodPhase::Pending));
}

#[tokio::test]
async fn restarts_only_for_boot_time_changes() {
    let placements = placement("a", "10.64.3.21", "");
    let agent = Agent::start(&placements, &[]);
    let mut supervisor = agent.supervisor().await;
    supervisor.first_endpoint().await;
    agent.write_placements(&placements.replace("port: 443", "port: 8443"));
    let updated = supervisor.next_upsert().await;
    assert_eq!((updated.state(), updated.generation, updated.ports[0].port), (State::Pending, 1, 8443));

    agent.write_placements(&placements.replace("target_port: 8080", "target_port: 9090"));
    supervisor.complete_drain().await;
    let restarted = supervisor.next_upsert().await;
    assert_eq!((restarted.state(), restarted.generation, restarted.ports[0].target_port), (State::Pending, 2, 9090));
}

#[tokio::test]
async fn honors_state_in_placement() {
    let agent = Agent::start(&placement("a", "10.64.3.21", "    state: pending\n"), &[]);
    let mut supervisor = agent.supervisor().await;
    let pending = supervisor.first_endpoint().await;
    supervisor.ack(&pending, Phase::Healthy).await;
    agent.write_placements(&placement("a", "10.64.3.21", "    state: draining\n"));

    // The pod skips READY.
    supervisor.complete_drain().await;
    agent.eventually_in_phase("a", PodPhase::Stopped).await;
    agent.write_placements(&placement("a", "10.64.3.21", ""));
    agent.eventually("pod a to restart", |status| status.pods.iter().any(|pod| pod.status.generation == 2)).await;
}

#[tokio::test]
async fn restarts_ready_pod_set_to_pending() {
    let agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    let mut supervisor = agent.supervisor().await;
    let pending = supervisor.first_endpoint().await;
    supervisor.ack(&pending, Phase::Healthy).await;
    assert_eq!(supervisor.next_upsert().await.state(), State::Ready);

    agent.write_placements(&placement("a", "10.64.3.21", "    state: pending\n"));
    let draining = supervisor.complete_drain().await;
    assert_eq!(draining.generation, 1, "an endpoint cannot return to PENDING within a generation");

    let restarted = supervisor.next_upsert().await;
    assert_eq!((restarted.state(), restarted.generation), (State::Pending, 2));
}

#[tokio::test]
async fn identity_change_bumps_generation() {
    let placements = placement("a", "10.64.3.21", "");
    let agent = Agent::start(&placements, &[]);
    let mut supervisor = agent.supervisor().await;
    let pending = supervisor.first_endpoint().await;
    agent.write_placements(&format!("{placements}trust_domain: prod.example\n"));
    let draining = supervisor.complete_drain().await;
    assert_eq!((draining.generation, &draining.spiffe_id), (pending.generation, &pending.spiffe_id));

    let restarted = supervisor.next_upsert().await;
    assert_eq!((restarted.state(), restarted.generation), (State::Pending, pending.generation + 1));
    assert!(restarted.spiffe_id.starts_with("spiffe://prod.example/"), "{}", restarted.spiffe_id);
}

#[test]
fn cli_output_is_narrow_and_gives_remedies() {
    let agent = Agent::start(&placement(&"a".repeat(40), "10.64.3.21", ""), &[]);
    agent.status();
    let run =
        |args: &[&str]| combined_output(&agent_command().args(args).current_dir(agent.path("")).output().unwrap());
    let status = run(&["status", "--run-dir", "run"]);
    assert!(status.contains("gen") && status.lines().all(|line| line.chars().count() <= 80), "{status}");

    for (args, expected) in [
        (&["check", "--placements", "placements.yaml"][..], "1 placement, no errors"),
        (&["wait", "ready", "--pod", "b", "--timeout", "0", "--run-dir", "run"], "no pod b on this node; set --pod"),
        (&["wait", "up"], "waiting_for_ip"),
    ] {
        let output = run(args);
        assert!(output.contains(expected), "{args:?}: {output}");
    }
}

#[test]
fn cli_tolerates_broken_pipe() {
    let agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    agent.status();

    let broken_pipe = || OwnedFd::from(UnixStream::pair().unwrap().0);
    for command in [&["status"][..], &["status", "--json"], &["drain", "a"]] {
        let mut program = agent_command();
        program.args(command).arg("--run-dir").arg(agent.path("run")).stdout(broken_pipe());
        let output = program.output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{command:?}: {output:?}");
    }

    agent.write_placements("  - {}\n");
    let output = agent_command()
        .args(["check", "--placements"])
        .arg(agent.path("placements.yaml"))
        .stderr(broken_pipe())
        .output();
    assert_eq!(output.unwrap().status.code(), Some(1), "expected a validation failure rather than a panic");
}

#[tokio::test]
async fn cleans_up_on_stop_and_sigterm() {
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    agent.eventually_in_phase("a", PodPhase::Pending).await;
    agent.admin_request(&AdminRequest::Stop).unwrap();
    assert!(agent.wait_for_exit().success());
    assert!(!agent.path("control.sock").exists() && !agent.path("run/novalet.sock").exists());

    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    agent.eventually_in_phase("a", PodPhase::Pending).await;
    send_signal(agent.child.id(), Signal::SIGTERM);
    assert!(agent.wait_for_exit().success());
    assert!(!agent.path("control.sock").exists() && !agent.path("guests/a").exists());
}

#[test]
fn ip_cooldown_survives_crash() {
    let long_cooldown = ["--ip-cooldown-ms", "3600000"];
    let mut agent = Agent::start(&placement("a", "10.64.3.21", ""), &long_cooldown);
    agent.until_in_phase("a", PodPhase::Pending);
    agent.kill();
    agent.write_placements(&placement("b", "10.64.3.21", ""));
    agent.respawn(&[], &long_cooldown);
    agent.until_in_phase("b", PodPhase::WaitingForIp);
    agent.write_placements(&placement("a", "10.64.3.21", ""));

    // The previous holder skips the cooldown.
    agent.until_in_phase("a", PodPhase::Pending);
}

#[test]
fn creates_traversable_parent_dirs() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let placements = format!("endpoints:\n{}", placement("a", "10.64.3.21", ""));
    std::fs::write(path("placements.yaml"), placements).unwrap();
    let mut command = agent_command();
    command.args(["run", "--guests", "none", "--placements"]).arg(path("placements.yaml"));

    // The parent directories do not exist yet, as in `/run` after a boot.
    command.arg("--guest-root").arg(path("run/nova/guests")).arg("--control-socket").arg(path("run/nova/novalet.sock"));
    let child = command.arg("--run-dir").arg(path("agent")).stdin(std::process::Stdio::null()).spawn().unwrap();
    let agent = Agent { dir, child };
    wait_until("the control socket to appear", || agent.path("run/nova/novalet.sock").exists());

    for parent in ["run", "run/nova"] {
        let mode = std::fs::metadata(agent.path(parent)).unwrap().mode();
        assert_eq!(mode & 0o777, 0o755, "{parent}");
    }
}

#[test]
fn rejects_second_agent_in_run_dir() {
    let agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    agent.status();
    let mut second = agent_command();
    second.arg("run").arg("--placements").arg(agent.path("placements.yaml"));
    second.arg("--control-socket").arg(agent.path("c2.sock")).arg("--guest-root").arg(agent.path("guests"));
    let output = second.arg("--run-dir").arg(agent.path("run")).args(["--guests", "none"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("nova-agent stop"), "{output:?}");
    assert!(phase(&agent.status(), "a").is_some(), "the first agent should be unaffected");
}

#[tokio::test]
async fn publishes_addresses_of_other_nodes() {
    use nova_proto::control::{AddressUpdate, Pod};
    use nova_testkit::node::fake_agent::{address_table, listed_pod};

    let remote = |ip: &str| placement("a", ip, "").replace("tenant: t", "tenant: t\n    node: node-2");
    let agent = Agent::start(&remote("10.64.4.21"), &["--node", "node-1"]);
    let mut supervisor = crate::common::MockSupervisor::connect(&agent.path("control.sock"), 0).await;
    let Some(Op::Snapshot(snapshot)) = supervisor.next().await.op else { panic!("expected a snapshot") };
    assert!(snapshot.sends_addresses && snapshot.endpoints.is_empty(), "{snapshot:?}");

    let table = supervisor.next_addresses().await;
    let pod = |ip| Pod { uid: table.upsert_pods[0].uid.clone(), ..listed_pod("t/a", ip) };
    assert_eq!(table, address_table(vec![pod("10.64.4.21")]));

    agent.write_placements(&(remote("10.64.4.22") + &placement("invalid", "nowhere", "")));
    let moved = AddressUpdate { upsert_pods: vec![pod("10.64.4.22")], ..AddressUpdate::default() };
    assert_eq!(supervisor.next_addresses().await, moved);
}

#[test]
fn errors_and_problems_have_codes() {
    let agent = Agent::start(&placement("a", "10.64.3.21", ""), &[]);
    for (request, code) in [
        (AdminRequest::Drain { pod_uid: "unknown".into() }, ErrorCode::NotFound),
        (AdminRequest::CheckKvm, ErrorCode::BadInput),
        (
            AdminRequest::Wait { phase: nova_agent::pods::Phase::Running, pod_uid: None, timeout_ms: 0 },
            ErrorCode::Timeout,
        ),
    ] {
        let result = agent.admin_request(&request);
        assert!(matches!(&result, Err(ClientError::Rejected(error)) if error.code == code), "{result:?}");
    }

    agent.write_placements("  - not a placement\n");
    agent.until("the file is rejected", |status| !status.errors.is_empty());
    let readiness: Readiness = agent.call(&AdminRequest::Ready).unwrap();
    assert_eq!(readiness.failures().next().unwrap().code, ProblemCode::SupervisorUnavailable);
    assert_eq!(readiness.warnings[0].code, ProblemCode::EndpointsInvalid);
}
