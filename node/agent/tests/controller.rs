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

use crate::common::{Agent, DEADLINE, Supervisor};

type Updates = mpsc::Receiver<Result<Assignments, Status>>;

/// The service of the controller: one stream at a time, whose two ends the test holds.
struct Service {
    updates: Arc<Mutex<Option<Updates>>>,
    reports: mpsc::Sender<NodeReport>,
}

#[tonic::async_trait]
impl NodeControl for Service {
    type SyncStream = ReceiverStream<Result<Assignments, Status>>;

    async fn sync(&self, call: Request<Streaming<NodeReport>>) -> Result<Response<Self::SyncStream>, Status> {
        let updates = self.updates.lock().expect("no panic").take();
        let updates = updates.ok_or_else(|| Status::unavailable("the test has no stream for it now"))?;
        let (mut incoming, reports) = (call.into_inner(), self.reports.clone());
        tokio::spawn(async move {
            while let Ok(Some(report)) = incoming.message().await {
                let _ = reports.send(report).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(updates)))
    }
}

/// A controller with one node.
struct Controller {
    agent: Agent,
    /// For the next stream.
    next: Arc<Mutex<Option<Updates>>>,
    updates: mpsc::Sender<Result<Assignments, Status>>,
    reports: mpsc::Receiver<NodeReport>,
    revision: u64,
}

impl Controller {
    /// Its node announces itself after `patience_ms` even if it cannot run anything.
    fn start(patience_ms: &str) -> Self {
        Self::start_with(patience_ms, &[])
    }

    /// As [`Self::start`], with `more` options of the agent.
    fn start_with(patience_ms: &str, more: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (updates, outgoing) = mpsc::channel(16);
        let (reports, incoming) = mpsc::channel(1024);
        let next = Arc::new(Mutex::new(Some(outgoing)));
        let service = Service { updates: Arc::clone(&next), reports };
        let socket = UnixListener::bind(folder.path().join("controller.sock")).expect("binds");
        let listener = UnixListenerStream::new(socket);
        tokio::spawn(async move {
            let server = NodeControlServer::new(service);
            let _ended = tonic::transport::Server::builder().serve_with_incoming(server, listener).await;
        });
        let child = agent(folder.path(), patience_ms, more);
        Self { agent: Agent { folder, child }, next, updates, reports: incoming, revision: 0 }
    }

    /// Kills the agent and starts the next one, which gets no stream before [`Self::speak`].
    fn restart_agent(&mut self, patience_ms: &str) {
        self.agent.kill();
        self.agent.child = agent(self.agent.folder.path(), patience_ms, &[]);
    }

    /// Takes the next call.
    fn speak(&mut self) {
        let (updates, outgoing) = mpsc::channel(16);
        *self.next.lock().expect("no panic") = Some(outgoing);
        (self.updates, self.revision) = (updates, 0);
    }

    async fn send(&mut self, op: Op) {
        self.revision += 1;
        self.updates.send(Ok(Assignments { op: Some(op), revision: self.revision })).await.expect("the agent listens");
    }

    async fn place(&mut self, pods: Vec<PodAssignment>) {
        self.send(Op::Snapshot(Snapshot { pods, ..Snapshot::default() })).await;
    }

    /// The next report that `wanted` takes; `name` says what was expected.
    async fn hear<T>(&mut self, name: &str, mut wanted: impl FnMut(Kind) -> Option<T>) -> T {
        let found = async {
            loop {
                let report = self.reports.recv().await.expect("the agent talks");
                if let Some(found) = report.kind.and_then(&mut wanted) {
                    return found;
                }
            }
        };
        timeout(DEADLINE, found).await.unwrap_or_else(|_| panic!("in time: {name}"))
    }

    async fn node(&mut self, can_run: bool) -> Node {
        let is_wanted = |node: &Node| node.labels.contains_key(LABEL) == can_run;
        self.hear("the node's labels", |kind| match kind {
            Kind::Node(node) if is_wanted(&node) => Some(node),
            _ => None,
        })
        .await
    }

    /// Every state of `pod` up to `last`, and the report with it.
    async fn until(&mut self, pod: &str, last: PodState) -> (Vec<PodState>, PodStatus) {
        let mut states = Vec::new();
        let report = self.hear(last.as_str_name(), |kind| match kind {
            Kind::Pod(report) if report.pod_uid == pod => {
                states.push(report.state());
                (report.state() == last).then_some(report)
            }
            _ => None,
        });
        let report = report.await;
        (states, report)
    }

    /// A supervisor that has taken its first snapshot.
    async fn supervisor(&self) -> Supervisor {
        let mut supervisor = Supervisor::connect(&self.agent.path("control.sock"), 0).await;
        let revision = supervisor.next().await.revision;
        supervisor.send(Said::Applied(Applied { revision })).await;
        supervisor
    }
}

/// In `more`, `DIR` is the folder.
fn agent(folder: &Path, patience_ms: &str, more: &[&str]) -> Child {
    let path = |name: &str| folder.join(name);
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-agent"));
    command.args(["run", "--keep", "--guests", "none", "--node", "node-1", "--node-label", "zone=a"]);
    command.args(["--start-timeout-ms", patience_ms, "--ip-cooldown-ms", "300"]);
    command.arg("--controller").arg(path("controller.sock")).arg("--control-socket").arg(path("control.sock"));
    command.arg("--guest-root").arg(path("guests")).arg("--run-dir").arg(path("run"));
    command.args(more.iter().map(|option| option.replace("DIR", &folder.display().to_string())));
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
async fn a_controller_places_a_pod_hears_that_it_runs_when_it_serves_and_removes_it() {
    let mut controller = Controller::start("600000");
    let mut supervisor = controller.supervisor().await;
    let node = controller.node(true).await;
    assert_eq!((node.name.as_str(), node.labels.get("zone").map(String::as_str)), ("node-1", Some("a")));
    controller.place(vec![pod("a", "10.64.3.21")]).await;
    let pending = supervisor.upsert().await;
    assert_eq!((pending.pod_uid.as_str(), pending.state(), pending.ports[0].port), ("a", State::Pending, 443));
    supervisor.ack(&pending, Phase::Healthy).await;
    let ready = supervisor.upsert().await;
    assert_eq!(ready.state(), State::Ready);
    supervisor.ack(&ready, Phase::Serving).await;
    let (states, _) = controller.until("a", PodState::Running).await;
    assert!(states.iter().rev().skip(1).all(|state| *state == PodState::Creating), "{states:?}");
    controller.send(Op::Remove(PodKey { pod_uid: "a".into() })).await;
    let draining = supervisor.upsert().await;
    assert_eq!(draining.state(), State::Draining);
    controller.until("a", PodState::Terminating).await;
    supervisor.ack(&draining, Phase::Drained).await;
    controller.until("a", PodState::Stopped).await;
}

#[tokio::test]
async fn the_next_agent_goes_on_with_its_pods_and_ends_only_what_the_controllers_first_snapshot_lacks() {
    let mut controller = Controller::start("600000");
    let mut supervisor = controller.supervisor().await;
    controller.node(true).await;
    controller.place(vec![pod("a", "10.64.3.21"), pod("b", "10.64.3.22")]).await;
    let before = [supervisor.upsert().await, supervisor.upsert().await];
    controller.restart_agent("600000");
    let mut supervisor = Supervisor::connect(&controller.agent.path("control.sock"), 0).await;
    let first = supervisor.next().await;
    let Some(Told::Snapshot(snapshot)) = first.op else { panic!("a snapshot") };
    assert_eq!(snapshot.endpoints, before, "nobody has said that they go");
    supervisor.send(Said::Applied(Applied { revision: first.revision })).await;
    controller.speak();
    controller.place(vec![pod("b", "10.64.3.22")]).await;
    let draining = supervisor.upsert().await;
    assert_eq!((draining.pod_uid.as_str(), draining.state()), ("a", State::Draining));
    supervisor.ack(&draining, Phase::Drained).await;
    assert!(matches!(supervisor.next().await.op, Some(Told::Remove(key)) if key.pod_uid == "a"));
    controller.until("a", PodState::Stopped).await;
    let status = controller.agent.status();
    assert_eq!((status.pods.len(), status.pods[0].status.generation), (1, 1), "b has gone on");
}

#[tokio::test]
async fn a_node_whose_supervisor_is_gone_says_so_and_fails_new_pods_until_it_is_back() {
    let mut controller = Controller::start("600000");
    let supervisor = controller.supervisor().await;
    controller.node(true).await;
    drop(supervisor);
    controller.node(false).await;
    controller.place(vec![pod("a", "10.64.3.21")]).await;
    let (_, report) = controller.until("a", PodState::Failed).await;
    assert_eq!((report.reason.as_str(), report.generation), ("supervisor_unavailable", 0), "{report:?}");
    assert!(!controller.agent.path("guests/a").exists(), "it was started");
    let mut supervisor = controller.supervisor().await;
    controller.node(true).await;
    assert_eq!(supervisor.upsert().await.pod_uid, "a");
    controller.until("a", PodState::Creating).await;
}

#[tokio::test]
async fn a_dedicated_pod_starts_where_the_agent_itself_starts_supervisors_for_workloads() {
    // That its supervisor ends at once is another matter.
    let own = ["--dedicated-config", "/dev/null", "--dedicated-dir", "DIR/own", "--supervisor-program", "/bin/false"];
    let mut controller = Controller::start_with("600000", &own);
    let _shared = controller.supervisor().await;
    controller.node(true).await;
    let mut alone = pod("a", "10.64.3.21");
    alone.spec.as_mut().expect("a spec").isolation = "dedicated".into();
    controller.place(vec![alone]).await;
    let (states, _) = controller.until("a", PodState::Creating).await;
    assert_eq!(states, [PodState::Creating]);
}

#[tokio::test]
async fn a_spec_with_mistakes_fails_with_all_of_them_and_no_secret_comes_back() {
    let mut controller = Controller::start("1");
    controller.node(false).await;
    let mut wrong = pod("a", "10.64.3.21");
    let spec = wrong.spec.as_mut().expect("a spec");
    spec.env.insert("DB_PASSWORD".into(), "hunter2".into());
    spec.ports[0].target_port = 0;
    controller.place(vec![wrong, pod("b", "10.64.3.22")]).await;
    let (_, report) = controller.until("a", PodState::Failed).await;
    assert_eq!(report.reason, "invalid_spec");
    let said = report.message;
    assert!(said.contains("ports[0].target_port: ") && said.contains("DB_PASSWORD"), "{said}");
    assert!(said.contains("remedy: ") && !said.contains("hunter2"), "{said}");
    let (_, other) = controller.until("b", PodState::Failed).await;
    assert_eq!(other.reason, "supervisor_unavailable", "its own spec is good");
}
