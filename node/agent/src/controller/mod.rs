//! Placements from a controller instead of a file: `nova.node.v1`, of which this agent is the client.
//!
//! ```text
//! controller --Assignments--> assigned --(spec: as a file is checked)--> pods
//!            <--NodeReport---- report  <--- pods, acks, capability ------'
//! ```
//! While the controller is away everything goes on as it was assigned last, also under an agent that has not heard of it yet.

mod assigned;
mod options;
mod report;
mod spec;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use nova_daemon::causes;
use nova_daemon::grpc::Connector;
use nova_proto::ids::WorkloadId;
use nova_proto::node::node_control_client::NodeControlClient;
use nova_proto::node::node_report::Kind;
use nova_proto::node::{Applied, Node, NodeReport};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

pub use self::options::ControllerOptions;
use crate::agent::Agent;
use crate::capability::{LABEL, Lack};
use crate::placement::Placement;
use assigned::{Assigned, BadStream, Offer, Refused};
use report::Told;

/// How often assignments are placed and reports made: what comes in between is one step.
const LOOK: Duration = Duration::from_millis(100);
/// Longest time that a supervisor has to connect before the node is announced without being able to run anything.
const FIRST_WAIT: Duration = Duration::from_secs(10);
/// Longest time to connect, for the answer to the call, and for a report to be taken.
const DEADLINE: Duration = Duration::from_secs(10);
/// Pauses between calls.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// A controller that hangs is noticed after this time.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// Largest message in bytes.
const MAX_MESSAGE: usize = 32 * 1024 * 1024;
/// Reports under way.
const REPORTS: usize = 64;

/// Why there is no stream with the controller.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("the controller cannot be reached")]
    Connect(#[source] tonic::transport::Error),
    #[error("the controller does not answer, or does not read")]
    Deadline,
    #[error("the stream failed: {}: {}", .0.code(), .0.message())]
    Stream(Box<tonic::Status>),
    #[error("the controller ended the stream")]
    Ended,
    #[error("the controller broke the rules of the stream")]
    Rules(#[from] BadStream),
}

/// Follows the controller at `socket`, for ever.
pub(crate) async fn follow(agent: Arc<Agent>, socket: PathBuf, node: String, options: ControllerOptions) -> Infallible {
    let start_timeout = Duration::from_millis(options.start_timeout_ms);
    let mut lacks = agent.lacks().subscribe();
    // An agent that has only just started must not fail pods because its supervisor still connects.
    let _ = timeout(FIRST_WAIT.min(start_timeout), lacks.wait_for(Vec::is_empty)).await;
    let uid = options.controller_uid.unwrap_or_else(|| nix::unistd::geteuid().as_raw());
    let connector = Connector::new(socket.clone(), uid, "name the user of the controller with --controller-uid");
    let placed = agent.pods().placements();
    let mut link = Link {
        agent,
        node,
        own_labels: options.node_label.into_iter().collect(),
        start_timeout,
        assigned: Assigned::new(placed),
        refused: Vec::new(),
        lacks: Vec::new(),
        is_new: false,
        announced: None,
        told: Told::default(),
    };
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        let Err(error) = link.stream(connector.clone()).await;
        let error = causes::on_one_line(&error);
        tracing::warn!(socket = %socket.display(), error, "no stream with the controller; pods go on, calling again");
        backoff.pause().await;
    }
}

/// The conversation with one controller, over all its streams.
struct Link {
    agent: Arc<Agent>,
    node: String,
    own_labels: BTreeMap<String, String>,
    start_timeout: Duration,
    assigned: Assigned,
    refused: Vec<Refused>,
    /// What the node lacked when pods were placed last.
    lacks: Vec<Lack>,
    /// Whether there are assignments that are not placed yet.
    is_new: bool,
    /// The labels that the controller knows.
    announced: Option<BTreeMap<String, String>>,
    told: Told,
}

impl Link {
    /// One stream, until it fails.
    async fn stream(&mut self, connector: Connector) -> Result<Infallible, LinkError> {
        let channel = connect(connector).await?;
        let (reports, outgoing) = mpsc::channel(REPORTS);
        self.assigned.begin();
        self.told.begin();
        self.announced = None;
        self.announce(&reports).await?;
        let mut client = NodeControlClient::new(channel).max_decoding_message_size(MAX_MESSAGE);
        let call = timeout(DEADLINE, client.sync(ReceiverStream::new(outgoing)));
        let answer = call.await.map_err(|_| LinkError::Deadline)?;
        let mut updates = answer.map_err(|status| LinkError::Stream(Box::new(status)))?.into_inner();
        tracing::info!(node = self.node, "stream with the controller");
        let mut ticks = tokio::time::interval(LOOK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                update = updates.message() => {
                    let update = update.map_err(|status| LinkError::Stream(Box::new(status)))?;
                    self.assigned.apply(update.ok_or(LinkError::Ended)?)?;
                    self.is_new = true;
                }
                _ = ticks.tick() => {
                    self.place(&reports).await?;
                    self.announce(&reports).await?;
                    self.report(&reports).await?;
                }
            }
        }
    }

    /// Places what is new, and what had to wait for a part of the node.
    async fn place(&mut self, reports: &mpsc::Sender<NodeReport>) -> Result<(), LinkError> {
        let lacks = self.agent.lacks().borrow().clone();
        let may_come_now = !self.refused.is_empty() && lacks != self.lacks;
        if !(self.is_new || may_come_now) || self.agent.stops_gently() {
            return Ok(());
        }
        let (placements, refused) = self.sort(&lacks);
        self.agent.pods().place(placements);
        let mistakes = refused.iter().map(|refused| format!("{}: {}", refused.pod_uid, refused.message)).collect();
        self.agent.note_mistakes(mistakes);
        (self.refused, self.lacks) = (refused, lacks);
        if std::mem::take(&mut self.is_new)
            && let Some(revision) = self.assigned.revision()
        {
            send(reports, Kind::Applied(Applied { revision })).await?;
        }
        Ok(())
    }

    /// What of the assignments can be placed here now, and why the rest cannot.
    fn sort(&mut self, lacks: &[Lack]) -> (Vec<Placement>, Vec<Refused>) {
        let node = self.agent.node();
        let has_supervisor_for = |workload: &WorkloadId| node.has_supervisor_for(workload);
        let has_syscalls = node.syscalls.is_some();
        self.assigned.sort(&Offer { lacks, has_supervisor_for: &has_supervisor_for, has_syscalls })
    }

    /// Says who this node is, and again when its labels change.
    async fn announce(&mut self, reports: &mpsc::Sender<NodeReport>) -> Result<(), LinkError> {
        let mut labels = self.own_labels.clone();
        if self.agent.lacks().borrow().is_empty() {
            labels.insert(LABEL.to_owned(), "true".to_owned());
        }
        if self.announced.as_ref() == Some(&labels) {
            return Ok(());
        }
        self.announced = Some(labels.clone());
        let version = env!("CARGO_PKG_VERSION").to_owned();
        send(reports, Kind::Node(Node { name: self.node.clone(), labels, version })).await
    }

    /// Tells what became of the pods, where that is new.
    async fn report(&mut self, reports: &mpsc::Sender<NodeReport>) -> Result<(), LinkError> {
        let now = Instant::now();
        let pods = self.agent.pods().status();
        let table = &self.agent.node().table;
        let mut all = Vec::with_capacity(pods.len());
        for pod in &pods {
            let is_late = self.told.is_late(pod, now, self.start_timeout);
            all.push(report::report(pod, &table.statuses(&pod.pod_uid, pod.generation), is_late));
        }
        report::add_refused(&mut all, &self.refused);
        for change in self.told.changes(all) {
            send(reports, Kind::Pod(change)).await?;
        }
        Ok(())
    }
}

async fn connect(connector: Connector) -> Result<Channel, LinkError> {
    Endpoint::from_static("http://controller.invalid")
        .connect_timeout(DEADLINE)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .keep_alive_while_idle(true)
        .connect_with_connector(connector)
        .await
        .map_err(LinkError::Connect)
}

async fn send(reports: &mpsc::Sender<NodeReport>, kind: Kind) -> Result<(), LinkError> {
    match timeout(DEADLINE, reports.send(NodeReport { kind: Some(kind) })).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(LinkError::Ended),
        Err(_) => Err(LinkError::Deadline),
    }
}
