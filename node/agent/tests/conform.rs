//! Tests for `conform`: the node agent passes every rule, and deliberately broken agents are detected.

use std::process::Stdio;

use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::conform::{self, ConformOptions, Outcome, Rule, Scenario};
use nova_agent::pods::Phase;
use nova_proto::control::endpoint::Backend;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_control_server::{SupervisorControl, SupervisorControlServer};
use nova_proto::control::{Endpoint, EndpointKey, EndpointUpdate, HybridVsock, Snapshot, State, SupervisorAck};
use nova_testkit::programs::KillOnDrop;
use serde_json::Value;
use strum::VariantArray;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::common::{Agent, agent_command, placement, slow_draining};

fn is_running(status: &NodeStatus, pod: &str, generation: u64) -> bool {
    status.pods.iter().any(|entry| {
        let entry = &entry.status;
        (entry.pod_uid.as_str(), entry.generation, entry.phase) == (pod, generation, Phase::Running)
    })
}

#[test]
fn node_agent_passes_all_rules() {
    let agent = Agent::start(&slow_draining("a", "10.64.3.21"), &[]);
    agent.status();
    let mut command = agent_command();
    command.args(["conform", "--json", "--complete", "--seconds", "240", "--control-socket"]);

    // The checker measures the IP cooldown on receipt, which is unreliable under load. A unit test covers it with a
    // fake clock.
    command.arg(agent.path("control.sock")).args(["--cooldown-ms", "0"]);
    let mut conform = KillOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());

    // The scenarios end with the fourth connection: slot 0, slot 1, a takeover of slot 0, and a reconnect after it
    // closes.
    agent.until("all scenarios have run", |status| {
        let is_last = status.slots.iter().any(|slot| slot.live && slot.instance == "conform-4");
        is_last && status.slots.iter().all(|slot| slot.live) && is_running(status, "a", 1)
    });

    agent.admin_request(&AdminRequest::Restart { pod_uid: "a".into() }).unwrap();
    agent.until("pod has restarted", |status| is_running(status, "a", 2));
    agent.write_placements(&placement("b", "10.64.3.21", ""));
    let report: Value = serde_json::from_reader(conform.0.stdout.take().unwrap()).unwrap();
    assert!(conform.0.wait().unwrap().success(), "{report:#}");
    assert_eq!(report["rules"].as_array().map(Vec::len), Some(Rule::VARIANTS.len()));
}

/// An agent that sends the same updates to every supervisor and ignores acknowledgements.
struct ScriptedAgent(Vec<EndpointUpdate>);

#[tonic::async_trait]
impl SupervisorControl for ScriptedAgent {
    type SyncEndpointsStream = ReceiverStream<Result<EndpointUpdate, Status>>;

    async fn sync_endpoints(
        &self,
        request: Request<Streaming<SupervisorAck>>,
    ) -> Result<Response<Self::SyncEndpointsStream>, Status> {
        let (sender, updates) = mpsc::channel(self.0.len().max(1));
        for update in &self.0 {
            sender.send(Ok(update.clone())).await.unwrap();
        }

        tokio::spawn(async move {
            // Keep both directions of the stream open.
            let _acks = request.into_inner();
            sender.closed().await;
        });

        Ok(Response::new(ReceiverStream::new(updates)))
    }
}

fn pod(generation: u64, state: State) -> Endpoint {
    Endpoint {
        workload_id: "a".into(),
        spiffe_id: "spiffe://dev.invalid/t/t/w/a".into(),
        pod_uid: "a".into(),
        generation,
        workload_ip: "10.64.3.21".into(),
        isolation: "shared".into(),
        state: state as i32,
        boot_token: vec![7; 16],
        backend: Some(Backend::Hybrid(HybridVsock { file: "v.sock".into(), ..HybridVsock::default() })),
        ..Endpoint::default()
    }
}

/// Returns the rules violated by an agent that sends only `ops`.
async fn violated_rules(ops: Vec<Op>) -> Vec<Rule> {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("control.sock");
    let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
    let update = |(revision, op)| EndpointUpdate { op: Some(op), revision, epoch: 1, live_slots: 1 };
    let agent = SupervisorControlServer::new(ScriptedAgent((1..).zip(ops).map(update).collect()));
    let server =
        tokio::spawn(async move { tonic::transport::Server::builder().serve_with_incoming(agent, incoming).await });

    let options = ConformOptions {
        control_socket: socket,
        agent_uid: None,
        dedicated: String::new(),
        scenario: vec![Scenario::NeverHealthy],
        cooldown_ms: 1000,
        seconds: 120,
        fail_fast: true,
        complete: false,
        json: false,
    };

    let report = conform::check_agent(&options).await.unwrap();
    server.abort();
    assert!(!report.ok, "{report:?}");
    report.rules.iter().filter(|verdict| verdict.outcome == Outcome::Failed).map(|verdict| verdict.rule).collect()
}

#[tokio::test]
async fn detects_nonconforming_agent() {
    let snapshot = |endpoints| Op::Snapshot(Snapshot { endpoints, ..Snapshot::default() });
    let pending = pod(1, State::Pending);

    let ready = pod(1, State::Ready);
    let remove = Op::Remove(EndpointKey { pod_uid: "a".into(), generation: 1 });
    for (ops, rule) in [
        (vec![snapshot(vec![pending.clone()]), Op::Upsert(ready)], Rule::ReadyAfterHealthy),
        (vec![Op::Upsert(pending.clone())], Rule::SnapshotFirst),
        (vec![snapshot(vec![pending.clone()]), remove], Rule::DrainBeforeRemoval),
        (vec![snapshot(vec![pending.clone()]), Op::Upsert(pod(2, State::Pending))], Rule::UniqueTokens),
        (vec![snapshot(vec![pending.clone()]), Op::Upsert(pending)], Rule::NoDuplicates),
    ] {
        assert_eq!(violated_rules(ops).await, [rule]);
    }
}

#[test]
fn prints_remedy_when_agent_is_unreachable() {
    let output = agent_command().args(["conform", "--control-socket", "/nowhere/control.sock"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("--control-socket"), "{stderr}");
}
