//! Tests for Kata Containers pods, using a fake shim and a real `nova-init` behind the emulated muxer.

use std::fs;

use nova_agent::admin::client::send_request;
use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::history::Step;
use nova_agent::mux::Mux;
use nova_agent::pods::Phase as PodPhase;
use nova_agent::pods::{FailureReason, PodStatus};
use nova_proto::control::State;
use nova_proto::control::endpoint_update::Op;
use nova_testkit::kata::FakeShim;
use nova_testkit::programs::WaitingInit;
use serde_json::json;

use crate::common::{Agent, placement};

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn starts_containers_only_in_fresh_guest() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_owned();
    let path = |name: &str| root.join(name);
    for name in ["vm", "guest"] {
        fs::create_dir(path(name)).unwrap();
    }
    for sandbox in ["shims/one", "shims/two"] {
        FakeShim::with_muxer(&path(sandbox), &path("vm/clh.sock"));
    }
    let settings = json!({
        "link": {"unix": {"dir": path("guest")}}, "relay_uid": null, "ready_timeout_s": 60,
    });
    fs::write(path("settings.json"), settings.to_string()).unwrap();
    let [shims, settings] = ["shims", "settings.json"].map(|name| path(name).display().to_string());
    let args = ["--guests", "kata", "--kata-shims", shims.as_str(), "--kata-settings", settings.as_str()];
    let agent = Agent::start_with(dir, &[], &placement("a", "10.64.3.21", ""), &args);
    agent.eventually_in_phase("a", PodPhase::Starting).await;
    let mut supervisor = agent.supervisor().await;
    assert!(matches!(supervisor.next().await.op, Some(Op::Snapshot(snapshot)) if snapshot.endpoints.is_empty()));

    let _guest = WaitingInit::start(&path("guest/guest_15079"));
    let mux = Mux { socket: path("vm/clh.sock"), guest: path("guest"), host_ports: vec![15001], max_connections: 1023 };
    tokio::spawn(mux.run());
    let attach_sandbox = |sandbox: &str| {
        let run_dir = path("run");
        let request = AdminRequest::Sandbox { pod_uid: "a".into(), sandbox: sandbox.into() };
        tokio::task::spawn_blocking(move || send_request::<PodStatus>(&run_dir, &request))
    };
    let attach = attach_sandbox("one");
    let pending = supervisor.next_upsert().await;
    assert_eq!((pending.state(), pending.generation), (State::Pending, 1));
    assert_eq!(pending.limits, None, "the relay should keep the capacity that the muxer can carry");
    let pod = attach.await.unwrap().unwrap();
    assert_eq!(pod.phase, PodPhase::Pending);
    assert!(path("guest/guest_15080").exists(), "relay should be listening");
    assert_eq!(fs::read_link(path("vm/clh.sock_15001")).unwrap(), path("guests/a/v.sock_15001"));

    // Reuse the same VM, which is still running with the first configuration.
    let attach = attach_sandbox("two");
    supervisor.complete_drain().await;
    assert_eq!(supervisor.next_upsert().await.generation, 2);
    let error = attach.await.unwrap().unwrap_err().to_string();
    assert!(error.contains("destroy its VM"), "{error}");
    assert!(matches!(supervisor.next().await.op, Some(Op::Remove(_))));
    let status = agent.eventually_in_phase("a", PodPhase::Failed).await;
    assert_eq!(status.pods[0].status.failure, Some(FailureReason::VmBootFailed));
}

#[tokio::test]
async fn refuses_limit_above_muxer_cap() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_owned();
    FakeShim::with_muxer(&root.join("shims/one"), &root.join("clh.sock"));

    let shims = root.join("shims").display().to_string();
    let pod = placement("a", "10.64.3.21", "    limits: {max_connections: 881}\n");
    let agent = Agent::start_with(dir, &[], &pod, &["--guests", "kata", "--kata-shims", &shims]);
    agent.eventually_in_phase("a", PodPhase::Starting).await;

    let request = AdminRequest::Sandbox { pod_uid: "a".into(), sandbox: "one".into() };
    let attach = tokio::task::spawn_blocking(move || send_request::<PodStatus>(&root.join("run"), &request));
    let error = attach.await.unwrap().unwrap_err().to_string();
    assert!(error.contains("880 or less"), "{error}");
}

#[tokio::test]
async fn attaches_sandbox_after_ip_cooldown() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_owned();
    let addresses = root.join("run/state/addresses");
    fs::create_dir_all(&addresses).unwrap();

    // State left behind by a killed agent.
    fs::write(addresses.join("10.64.3.21.json"), r#"{"pod": "b", "cooldown_until_ms": null}"#).unwrap();
    fs::create_dir(root.join("vm")).unwrap();
    FakeShim::with_muxer(&root.join("shims/one"), &root.join("vm/clh.sock"));
    let shims = root.join("shims").display().to_string();
    let args = ["--guests", "kata", "--kata-shims", shims.as_str(), "--ip-cooldown-ms", "5000"];
    let placements = placement("a", "10.64.3.21", "");
    let agent = Agent::start_with(dir, &[], &placements, &args);
    let has_any_step = |steps: &'static [Step]| {
        move |status: &NodeStatus| status.history.iter().any(|event| steps.contains(&event.step))
    };
    agent.eventually("pod exists", |status| !status.pods.is_empty()).await;
    let request = AdminRequest::Sandbox { pod_uid: "a".into(), sandbox: "one".into() };
    let _attach = tokio::task::spawn_blocking(move || send_request::<PodStatus>(&root.join("run"), &request));
    agent.eventually("pod is waiting for its IP", has_any_step(&[Step::WaitingForIp, Step::Pending])).await;
    agent.write_placements(&placements.replace("port: 443", "port: 8443"));
    agent.eventually("endpoint is published", has_any_step(&[Step::Pending])).await;
}
