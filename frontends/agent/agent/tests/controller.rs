//! Tests for controller-driven placement and the status reports sent back.

use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};

use nova_agent::capability::LABEL;
use nova_proto::control::endpoint_update::Op as UpdateOp;
use nova_proto::control::supervisor_ack::Kind as AckKind;
use nova_proto::control::{Applied, Phase, State};
use nova_proto::node::assignments::Op;
use nova_proto::node::node_control_server::{NodeControl, NodeControlServer};
use nova_proto::node::node_report::Kind;
use nova_proto::node::{
    Assignments, ContainerSpec, Node, NodeReport, PodAssignment, PodKey, PodState, PodStatus, Port, Snapshot,
};
use nova_testkit::TIMEOUT;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::common::{Agent, MockSupervisor, agent_command};

type Updates = mpsc::Receiver<Result<Assignments, Status>>;

/// A `NodeControl` service that serves one stream at a time. The test holds both of its ends.
struct ControlService {
    updates: Arc<Mutex<Option<Updates>>>,
    reports: mpsc::Sender<NodeReport>,
}

#[tonic::async_trait]
impl NodeControl for ControlService {
    type SyncStream = ReceiverStream<Result<Assignments, Status>>;

    async fn sync(&self, request: Request<Streaming<NodeReport>>) -> Result<Response<Self::SyncStream>, Status> {
        let updates = self.updates.lock().unwrap().take();
        let updates = updates.ok_or_else(|| Status::unavailable("test is not accepting a stream"))?;

        let mut incoming = request.into_inner();
        let reports = self.reports.clone();
        tokio::spawn(async move {
            while let Ok(Some(report)) = incoming.message().await {
                let _ = reports.send(report).await;
            }
        });

        Ok(Response::new(ReceiverStream::new(updates)))
    }
}

/// A fake controller with one node agent.
struct FakeController {
    agent: Agent,
    /// Updates for the next `Sync` stream.
    next_stream: Arc<Mutex<Option<Updates>>>,
    updates: mpsc::Sender<Result<Assignments, Status>>,
    reports: mpsc::Receiver<NodeReport>,
    revision: u64,
}

impl FakeController {
    /// Starts the controller and its agent. The node registers after `timeout_ms` even if it cannot run pods.
    fn start(timeout_ms: &str, extra_args: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (updates, outgoing) = mpsc::channel(16);
        let (reports, incoming) = mpsc::channel(1024);
        let next_stream = Arc::new(Mutex::new(Some(outgoing)));
        let service = ControlService { updates: Arc::clone(&next_stream), reports };

        let socket = UnixListener::bind(dir.path().join("controller.sock")).unwrap();
        let listener = UnixListenerStream::new(socket);
        tokio::spawn(async move {
            let server = NodeControlServer::new(service);
            let _result = tonic::transport::Server::builder().serve_with_incoming(server, listener).await;
        });

        let child = spawn_agent(dir.path(), timeout_ms, extra_args);
        Self { agent: Agent { dir, child }, next_stream, updates, reports: incoming, revision: 0 }
    }

    /// Kills and restarts the agent. Its stream is rejected until [`Self::accept_stream`] is called.
    fn restart_agent(&mut self, timeout_ms: &str) {
        self.agent.kill();
        self.agent.child = spawn_agent(self.agent.dir.path(), timeout_ms, &[]);
    }

    /// Accepts the agent's next `Sync` call.
    fn accept_stream(&mut self) {
        let (updates, outgoing) = mpsc::channel(16);
        *self.next_stream.lock().unwrap() = Some(outgoing);
        self.updates = updates;
        self.revision = 0;
    }

    async fn send(&mut self, op: Op) {
        self.revision += 1;
        self.updates.send(Ok(Assignments { op: Some(op), revision: self.revision })).await.unwrap();
    }

    async fn assign(&mut self, pods: Vec<PodAssignment>) {
        self.send(Op::Snapshot(Snapshot { pods, ..Snapshot::default() })).await;
    }

    /// Returns the first report that `filter` accepts. `name` describes it in the timeout message.
    async fn wait_for_report<T>(&mut self, name: &str, mut filter: impl FnMut(Kind) -> Option<T>) -> T {
        let found = async {
            loop {
                let report = self.reports.recv().await.unwrap();
                if let Some(found) = report.kind.and_then(&mut filter) {
                    return found;
                }
            }
        };
        timeout(TIMEOUT, found).await.unwrap_or_else(|_| panic!("timed out waiting for {name}"))
    }

    async fn wait_for_node(&mut self, can_run: bool) -> Node {
        let filter = |kind| match kind {
            Kind::Node(node) if node.labels.contains_key(LABEL) == can_run => Some(node),
            _ => None,
        };
        self.wait_for_report("node labels", filter).await
    }

    /// Waits for `pod` to reach `target`. Returns every state reported on the way, and the final report.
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

    /// Connects a fake supervisor and acknowledges its first snapshot.
    async fn connect_supervisor(&self) -> MockSupervisor {
        let mut supervisor = self.agent.supervisor().await;
        let revision = supervisor.next().await.revision;
        supervisor.send(AckKind::Applied(Applied { revision })).await;
        supervisor
    }
}

/// Spawns the agent. `DIR` in `extra_args` is replaced with `dir`.
fn spawn_agent(dir: &Path, timeout_ms: &str, extra_args: &[&str]) -> Child {
    let path = |name: &str| dir.join(name);
    let mut command = agent_command();
    command.args(["run", "--keep", "--guests", "none", "--node", "node-1", "--node-label", "zone=a"]);
    command.args(["--start-timeout-ms", timeout_ms, "--ip-cooldown-ms", "300"]);
    command.arg("--controller").arg(path("controller.sock")).arg("--control-socket").arg(path("control.sock"));
    command.arg("--guest-root").arg(path("guests")).arg("--run-dir").arg(path("run"));
    command.args(extra_args.iter().map(|option| option.replace("DIR", &dir.display().to_string())));
    command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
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
    let mut controller = FakeController::start("600000", &[]);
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
    let mut controller = FakeController::start("600000", &[]);
    let mut supervisor = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    controller.assign(vec![pod("a", "10.64.3.21"), pod("b", "10.64.3.22")]).await;
    let before = [supervisor.next_upsert().await, supervisor.next_upsert().await];
    controller.restart_agent("600000");
    let mut supervisor = controller.agent.supervisor().await;
    let first = supervisor.next().await;
    let Some(UpdateOp::Snapshot(snapshot)) = first.op else { panic!("expected a snapshot") };
    assert_eq!(snapshot.endpoints, before, "pods should be kept until the controller sends a snapshot");

    supervisor.send(AckKind::Applied(Applied { revision: first.revision })).await;
    controller.accept_stream();
    controller.assign(vec![pod("b", "10.64.3.22")]).await;
    assert_eq!(supervisor.complete_drain().await.pod_uid, "a");
    assert!(matches!(supervisor.next().await.op, Some(UpdateOp::Remove(key)) if key.pod_uid == "a"));

    controller.wait_for_state("a", PodState::Stopped).await;
    let status = controller.agent.status();
    assert_eq!((status.pods.len(), status.pods[0].status.generation), (1, 1), "pod b should not have restarted");
}

#[tokio::test]
async fn fails_new_pods_without_supervisor() {
    let mut controller = FakeController::start("600000", &[]);
    let supervisor = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    drop(supervisor);
    controller.wait_for_node(false).await;
    controller.assign(vec![pod("a", "10.64.3.21")]).await;
    let (_, report) = controller.wait_for_state("a", PodState::Failed).await;
    assert_eq!((report.reason.as_str(), report.generation), ("supervisor_unavailable", 0), "{report:?}");
    assert!(!controller.agent.path("guests/a").exists(), "guest should not have been started");

    let mut supervisor = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    assert_eq!(supervisor.next_upsert().await.pod_uid, "a");
    controller.wait_for_state("a", PodState::Creating).await;
}

#[tokio::test]
async fn accepts_dedicated_pod_when_configured() {
    // The dedicated supervisor exits immediately, which does not matter for this test.
    let args = ["--dedicated-config", "/dev/null", "--dedicated-dir", "DIR/own", "--supervisor-program", "/bin/false"];
    let mut controller = FakeController::start("600000", &args);
    let _shared = controller.connect_supervisor().await;
    controller.wait_for_node(true).await;
    let mut dedicated = pod("a", "10.64.3.21");
    dedicated.spec.as_mut().unwrap().isolation = "dedicated".into();
    controller.assign(vec![dedicated]).await;
    let (states, _) = controller.wait_for_state("a", PodState::Creating).await;
    assert_eq!(states, [PodState::Creating]);
}

#[tokio::test]
async fn reports_all_spec_errors_without_secrets() {
    let mut controller = FakeController::start("1", &[]);
    controller.wait_for_node(false).await;
    let mut invalid = pod("a", "10.64.3.21");
    let spec = invalid.spec.as_mut().unwrap();
    spec.env.insert("DB_PASSWORD".into(), "hunter2".into());
    spec.ports[0].target_port = 0;
    controller.assign(vec![invalid, pod("b", "10.64.3.22")]).await;
    let (_, report) = controller.wait_for_state("a", PodState::Failed).await;
    assert_eq!(report.reason, "invalid_spec");

    let message = report.message;
    assert!(message.contains("ports[0].target_port: ") && message.contains("DB_PASSWORD"), "{message}");
    assert!(message.contains("remedy: ") && !message.contains("hunter2"), "{message}");

    let (_, other) = controller.wait_for_state("b", PodState::Failed).await;
    assert_eq!(other.reason, "supervisor_unavailable", "pod b has a valid spec");
}
