//! The conformance command: the reference agent keeps every rule, and agents that are broken on purpose are found out.

use std::process::{Child, Command, Stdio};

use nova_agent::admin::{AdminRequest, NodeStatus as NodeStatus};
use nova_agent::conform::{self, ConformOptions, Outcome, Scenario, Rule};
use nova_agent::pods::Phase;
use nova_proto::control::endpoint::Backend;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_control_server::{SupervisorControl, SupervisorControlServer};
use nova_proto::control::{Endpoint, EndpointKey, EndpointUpdate, HybridVsock, Snapshot, State, SupervisorAck};
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request as Call, Response, Status, Streaming};

use crate::common::{Agent, placement};

/// A program that ends with the test.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn is_running(status: &NodeStatus, pod: &str, generation: u64) -> bool {
    status.pods.iter().any(|entry| {
        let entry = &entry.status;
        (entry.pod_uid.as_str(), entry.generation, entry.phase) == (pod, generation, Phase::Running)
    })
}

#[test]
fn node_agent_passes_all_rules() {
    // Its removal waits for DRAINED, however late that is here.
    let a = placement("a", "10.64.3.21", "").replace("drain_timeout_ms: 300", "drain_timeout_ms: 600000");
    let agent = Agent::start(&a, &[]);
    agent.status();
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-agent"));
    command.args(["conform", "--json", "--complete", "--seconds", "240", "--control-socket"]);
    // How long an address rests is measured where it is read, which may be late here; a unit test has a clock of its own.
    command.arg(agent.path("control.sock")).args(["--cooldown-ms", "0"]);
    let mut conform = KillOnDrop(command.stdout(Stdio::piped()).spawn().expect("starts"));
    // The fourth connection is the last thing that it plays: slots 0 and 1, slot 0 again, and once more after its end.
    agent.until("everything is played", |status| {
        let is_last = status.slots.iter().any(|slot| slot.live && slot.instance == "conform-4");
        is_last && status.slots.iter().all(|slot| slot.live) && is_running(status, "a", 1)
    });
    agent.admin_request(&AdminRequest::Restart { pod_uid: "a".into() }).expect("restarted");
    agent.until("it runs again", |status| is_running(status, "a", 2));
    agent.write_placements(&placement("b", "10.64.3.21", ""));
    let report: Value = serde_json::from_reader(conform.0.stdout.take().expect("a pipe")).expect("one JSON object");
    assert!(conform.0.wait().expect("it ends").success(), "{report:#}");
    assert_eq!(report["rules"].as_array().map(Vec::len), Some(Rule::ALL.len()));
}

/// Says the same to every supervisor, whatever that answers.
struct ScriptedAgent(Vec<EndpointUpdate>);

#[tonic::async_trait]
impl SupervisorControl for ScriptedAgent {
    type SyncEndpointsStream = ReceiverStream<Result<EndpointUpdate, Status>>;

    async fn sync_endpoints(
        &self,
        request: Call<Streaming<SupervisorAck>>,
    ) -> Result<Response<Self::SyncEndpointsStream>, Status> {
        let (sender, updates) = mpsc::channel(self.0.len().max(1));
        for update in &self.0 {
            sender.send(Ok(update.clone())).await.expect("there is room");
        }
        tokio::spawn(async move {
            // Both directions stay open.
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

/// The rules that an agent breaks which says `ops` and nothing else.
async fn violated_rules(ops: Vec<Op>) -> Vec<Rule> {
    let dir = tempfile::tempdir().expect("a folder");
    let socket = dir.path().join("control.sock");
    let incoming = UnixListenerStream::new(UnixListener::bind(&socket).expect("binds"));
    let update = |(revision, op)| EndpointUpdate { op: Some(op), revision, epoch: 1, live_slots: 1 };
    let agent = SupervisorControlServer::new(ScriptedAgent((1..).zip(ops).map(update).collect()));
    let server =
        tokio::spawn(async move { tonic::transport::Server::builder().serve_with_incoming(agent, incoming).await });
    let options = ConformOptions {
        control_socket: socket,
        agent_uid: None,
        dedicated: String::new(),
        play: vec![Scenario::NeverHealthy],
        cooldown_ms: 1000,
        seconds: 120,
        fail_fast: true,
        complete: false,
        json: false,
    };
    let report = conform::check_agent(&options).await.expect("it answers");
    server.abort();
    assert!(!report.ok, "{report:?}");
    report.rules.iter().filter(|verdict| verdict.outcome == Outcome::Broken).map(|verdict| verdict.rule).collect()
}

#[tokio::test]
async fn detects_nonconforming_agent() {
    let snapshot = |endpoints| Op::Snapshot(Snapshot { endpoints });
    let (pending, ready) = (pod(1, State::Pending), pod(1, State::Ready));
    let remove = Op::Remove(EndpointKey { pod_uid: "a".into(), generation: 1 });
    for (ops, rule) in [
        (vec![snapshot(vec![pending.clone()]), Op::Upsert(ready)], Rule::ReadyAfterHealthy),
        (vec![Op::Upsert(pending.clone())], Rule::SnapshotFirst),
        (vec![snapshot(vec![pending.clone()]), remove], Rule::DrainingFirst),
        (vec![snapshot(vec![pending.clone()]), Op::Upsert(pod(2, State::Pending))], Rule::FreshTokens),
        (vec![snapshot(vec![pending.clone()]), Op::Upsert(pending)], Rule::NothingTwice),
    ] {
        assert_eq!(violated_rules(ops).await, [rule]);
    }
}

#[test]
fn prints_remedy_when_agent_is_unreachable() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-agent"));
    let output = command.args(["conform", "--control-socket", "/nowhere/control.sock"]).output().expect("runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("--control-socket"), "{stderr}");
}
