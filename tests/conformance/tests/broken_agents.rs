//! Tests that the checker detects deliberately broken agents.
#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;

use nova_conformance::{ConformOptions, Outcome, Rule, Scenario, check_agent};
use nova_proto::control::endpoint::Backend;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_control_server::{SupervisorControl, SupervisorControlServer};
use nova_proto::control::{Endpoint, EndpointKey, EndpointUpdate, HybridVsock, Port, Snapshot, State, SupervisorAck};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Status, Streaming};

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

    let report = check_agent(&options).await.unwrap();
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
    let unknown_mode = Port { name: "http".into(), port: 80, target_port: 80, mode: 99, ..Port::default() };
    for (ops, rule) in [
        (vec![snapshot(vec![Endpoint { ports: vec![unknown_mode], ..pending.clone() }])], Rule::ValidEndpoints),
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
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-conform"));
    let output = command.args(["--control-socket", "/nowhere/control.sock"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("--control-socket"), "{stderr}");
}
