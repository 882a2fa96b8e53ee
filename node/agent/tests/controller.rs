//! Placements that a controller makes, and what it hears of them.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use nova_agent::capability::LABEL;
use nova_proto::control::endpoint_update::Op as Told;
use nova_proto::control::supervisor_ack::Kind as Said;
use nova_proto::control::{Applied, Phase, State};
use nova_proto::node::assignments::Op;
use nova_proto::node::node_control_server::{NodeControl, NodeControlServer};
use nova_proto::node::node_report::Kind;
use nova_proto::node::{
    Assignments, ContainerSpec, Node, NodeReport, PodAssignment, PodKey, PodState, PodStatus, Port, Snapshot,
};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::common::{Agent, TEST_TIMEOUT, MockSupervisor};

type Updates = mpsc::Receiver<Result<Assignments, Status>>;

/// The service of the controller: one stream at a time, whose two ends the test holds.
struct ControlService {
    updates: Arc<Mutex<Option<Updates>>>,
    reports: mpsc::Sender<NodeReport>,
}

#[tonic::async_trait]
impl NodeControl for ControlService {
    type SyncStream = ReceiverStream<Result<Assignments, Status>>;

    async fn sync(&self, request: Request<Streaming<NodeReport>>) -> Result<Response<Self::SyncStream>, Status> {
        let updates = self.updates.lock().expect("no panic").take();
        let updates = updates.ok_or_else(|| Status::unavailable("the test has no stream for it now"))?;
        let (mut incoming, reports) = (request.into_inner(), self.reports.clone());
        tokio::spawn(async move {
            while let Ok(Some(report)) = incoming.message().await {
                let _ = reports.send(report).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(updates)))
    }
}

/// A controller with one node.
struct FakeController {
    agent: Agent,
    /// For the next stream.
    next_stream: Arc<Mutex<Option<Updates>>>,
    updates: mpsc::Sender<Result<Assignments, Status>>,
    reports: mpsc::Receiver<NodeReport>,
    revision: u64,
}

impl FakeController {
    /// Its node announces itself after `patience_ms` even if it cannot run anything.
    fn start(timeout_ms: &str) -> Self {
        Self::start_with(timeout_ms, &[])
    }

    /// As [`Self::start`], with `more` options of the agent.
    fn start_with(timeout_ms: &str, extra_args: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let (updates, outgoing) = mpsc::channel(16);
        let (reports, incoming) = mpsc::channel(1024);
        let next_stream = Arc::new(Mutex::new(Some(outgoing)));
        let service = ControlService { updates: Arc::clone(&next_stream), reports };
        let socket = UnixListener::bind(dir.path().join("controller.sock")).expect("binds");
        let listener = UnixListenerStream::new(socket);
        tokio::spawn(async move {
            let server = NodeControlServer::new(service);
            let _result = tonic::transport::Server::builder().serve_with_incoming(server, listener).await;
        });
        let child = spawn_agent(dir.path(), timeout_ms, extra_args);
        Self { agent: Agent { dir, child }, next_stream, updates, reports: incoming, revision: 0 }
    }

    /// Kills the agent and starts the next one, which gets no stream before [`Self::speak`].
    fn restart_agent(&mut self, timeout_ms: &str) {
        self.agent.kill();
        self.agent.child = spawn_agent(self.agent.dir.path(), timeout_ms, &[]);
    }

    /// Takes the next call.
    fn accept_stream(&mut self) {
        let (updates, outgoing) = mpsc::channel(16);
        *self.next_stream.lock().expect("no panic") = Some(outgoing);
        (self.updates, self.revision) = (updates, 0);
    }

    async fn send(&mut self, op: Op) {
        self.revision += 1;
        self.updates.send(Ok(Assignments { op: Some(op), revision: self.revision })).await.expect("the agent listens");
    }

    async fn assign(&mut self, pods: Vec<PodAssignment>) {
        self.send(Op::Snapshot(Snapshot { pods, ..Snapshot::default() })).await;
    }

    /// The next report that `wanted` takes; `name` says what was expected.
    async fn wait_for_report<T>(&mut self, name: &str, mut filter: impl FnMut(Kind) -> Option<T>) -> T {
        let found = async {
            loop {
                let report = self.reports.recv().await.expect("the agent talks");
                if let Some(found) = report.kind.and_then(&mut filter) {
                    return found;
                }
            }
        };
        timeout(TEST_TIMEOUT, found).await.unwrap_or_else(|_| panic!("in time: {name}"))
    }

    async fn wait_for_node(&mut self, can_run: bool) -> Node {
        let matches = |node: &Node| node.labels.contains_key(LABEL) == can_run;
        self.wait_for_report("the node's labels", |kind| match kind {
            Kind::Node(node) if matches(&node) => Some(node),
            _ => None,
        })
        .await
    }

    /// Every state of `pod` up to `last`, and the report with it.
    async fn wait_for_state(&mut self, pod: &str, target: PodState) -> (Vec<PodState>, PodStatus) {
        let mut states = Vec::new();
        let report = self.wait_for_report(target.as_str_name(), |kind| match kind {
            Kind::Pod(report) if report.pod_uid == pod => {
                states.push(report.state());
                (report.state() == target).then_some(report)
            }
            _ => None,
        });
        let report = report.await;
        (states, report)
    }

    /// A supervisor that has taken its first snapshot.
    async fn connect_supervisor(&self) -> MockSupervisor {
        let mut supervisor = MockSupervisor::connect(&self.agent.path("control.sock"), 0).await;
        let revision = supervisor.next().await.revision;
        supervisor.send(Said::Applied(Applied { revision })).await;
        supervisor
    }
}

/// In `more`, `DIR` is the folder.
fn spawn_agent(dir: &Path, timeout_ms: &str, extra_args: &[&str]) -> Child {
    let path = |name: &str| dir.join(name);
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-agent"));
    command.args(["run", "--keep", "--guests", "none", "--node", "node-1", "--node-label", "zone=a"]);
    command.args(["--start-timeout-ms", timeout_ms, "--ip-cooldown-ms", "300"]);
    command.arg("--controller").arg(path("controller.sock")).arg("--control-socket").arg(path("control.sock"));
    command.arg("--guest-root").arg(path("guests")).arg("--run-dir").arg(path("run"));
    command.args(extra_args.iter().map(|option| option.replace("DIR", &dir.display().to_string())));
    command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().expect("starts")
}

fn pod(name: &str, ip: &str) -> PodAssignment {
    let port = Port {
        name: "https".into(),
        port: 443,
        target_port: 8080,
        mode: "mtls".into(),
        protocol: "http".into(),
        ..Port::default()
    };
    let spec = ContainerSpec {
        runtime_class: "nova-runtime".into(),
        command: vec!["/nova/nova-lab".into(), "app".into()],
        ports: vec![port],
        drain_timeout_ms: Some(600_000),
        ..ContainerSpec::default()
    };
    PodAssignment {
        pod_uid: name.into(),
        workload_id: name.into(),
        tenant: "t".into(),
        workload_ip: ip.into(),
        spec: Some(spec),
        ..PodAssignment::default()
    }
}

#[tokio::test]
async fn reports_pod_lifecycle() {
    let mut controller = FakeController::start("600000");
    let mut supervisor = controller.connect_supervisor().await;
    let node = controller.wait_for_node(true).await;
    assert_eq!((node.name.as_str(), node.labels.get("zone").map(String::as_str)), ("node-1", Some("a")));
    controller.assign(vec![pod("a", "10.64.3.21")]).await;
    let pending = supervisor.next_upsert().await;
    assert_eq!((pending.pod_uid.as_str(), pending.state(), pending.ports[0].port), ("a", State::Pending, 443));
    supervisor.ack(&pending, Phase::Healthy).await;
    let ready = supervisor.next_upsert().await;
    assert_eq!(ready.state(), State::Ready);
    supervisor.ack(&ready, Phase::Serving).await;
    let (states, _) = controller.wait_for_state("a", PodState::Running).await;
    assert!(states.iter().rev().skip(1).all(|state| *state == PodState::Creating), "{states:?}");
    controller.send(Op::Remove(PodKey { pod_uid: "a".into() })).await;
    let draining = supervisor.next_upsert().await;
    assert_eq!(draining.state(), State::Draining);
    controller.wait_for_state("a", PodState::Terminating).await;
    supervisor.ack(&draining, Phase::Drained).await;
    controller.wait_for_state("a", PodState::Stopped).await;
}

#[tokio::test]
async fn restart_stops_only_unassigned_pods() {
    let mut controller = FakeController::start("600000");
    let mut supervisor = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    controller.assign(vec![pod("a", "10.64.3.21"), pod("b", "10.64.3.22")]).await;
    let before = [supervisor.next_upsert().await, supervisor.next_upsert().await];
    controller.restart_agent("600000");
    let mut supervisor = MockSupervisor::connect(&controller.agent.path("control.sock"), 0).await;
    let first = supervisor.next().await;
    let Some(Told::Snapshot(snapshot)) = first.op else { panic!("a snapshot") };
    assert_eq!(snapshot.endpoints, before, "nobody has said that they go");
    supervisor.send(Said::Applied(Applied { revision: first.revision })).await;
    controller.accept_stream();
    controller.assign(vec![pod("b", "10.64.3.22")]).await;
    let draining = supervisor.next_upsert().await;
    assert_eq!((draining.pod_uid.as_str(), draining.state()), ("a", State::Draining));
    supervisor.ack(&draining, Phase::Drained).await;
    assert!(matches!(supervisor.next().await.op, Some(Told::Remove(key)) if key.pod_uid == "a"));
    controller.wait_for_state("a", PodState::Stopped).await;
    let status = controller.agent.status();
    assert_eq!((status.pods.len(), status.pods[0].status.generation), (1, 1), "b has gone on");
}

#[tokio::test]
async fn fails_new_pods_without_supervisor() {
    let mut controller = FakeController::start("600000");
    let supervisor = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    drop(supervisor);
    controller.wait_for_node(false).await;
    controller.assign(vec![pod("a", "10.64.3.21")]).await;
    let (_, report) = controller.wait_for_state("a", PodState::Failed).await;
    assert_eq!((report.reason.as_str(), report.generation), ("supervisor_unavailable", 0), "{report:?}");
    assert!(!controller.agent.path("guests/a").exists(), "it was started");
    let mut supervisor = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    assert_eq!(supervisor.next_upsert().await.pod_uid, "a");
    controller.wait_for_state("a", PodState::Creating).await;
}

#[tokio::test]
async fn accepts_dedicated_pod_when_configured() {
    // That its supervisor ends at once is another matter.
    let args = ["--dedicated-config", "/dev/null", "--dedicated-dir", "DIR/own", "--supervisor-program", "/bin/false"];
    let mut controller = FakeController::start_with("600000", &args);
    let _shared = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    let mut dedicated = pod("a", "10.64.3.21");
    dedicated.spec.as_mut().expect("a spec").isolation = "dedicated".into();
    controller.assign(vec![dedicated]).await;
    let (states, _) = controller.wait_for_state("a", PodState::Creating).await;
    assert_eq!(states, [PodState::Creating]);
}

#[tokio::test]
async fn reports_all_spec_errors_without_secrets() {
    let mut controller = FakeController::start("1");
    controller.wait_for_node(false).await;
    let mut invalid = pod("a", "10.64.3.21");
    let spec = invalid.spec.as_mut().expect("a spec");
    spec.env.insert("DB_PASSWORD".into(), "hunter2".into());
    spec.ports[0].target_port = 0;
    controller.assign(vec![invalid, pod("b", "10.64.3.22")]).await;
    let (_, report) = controller.wait_for_state("a", PodState::Failed).await;
    assert_eq!(report.reason, "invalid_spec");
    let message = report.message;
    assert!(message.contains("ports[0].target_port: ") && message.contains("DB_PASSWORD"), "{message}");
    assert!(message.contains("remedy: ") && !message.contains("hunter2"), "{message}");
    let (_, other) = controller.wait_for_state("b", PodState::Failed).await;
    assert_eq!(other.reason, "supervisor_unavailable", "its own spec is good");
}
