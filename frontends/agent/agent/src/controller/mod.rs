//! Client of the `nova.node.v1` API, through which a controller places pods instead of a file.
//!
//! The controller streams `Assignments`, which are validated like a placements file and reconciled into pods. The agent
//! streams back `NodeReport`s with pod states, applied revisions and node labels.
//!
//! While the controller is unreachable the last assignments stay in effect, even across an agent restart.

mod assigned;
mod report;
mod spec;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use nova_daemon::backoff::Backoff;
use nova_daemon::error_chain;
use nova_daemon::net::grpc::{PING_INTERVAL, PING_TIMEOUT, UnixConnector};
use nova_proto::node::node_control_client::NodeControlClient;
use nova_proto::node::node_report::Kind;
use nova_proto::node::{Applied, Node, NodeReport};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use crate::agent::Agent;
use crate::capability::{LABEL, MissingCapability};
use crate::placement::Placement;
use assigned::{AssignmentState, NodeCapabilities, ProtocolError, RejectedPod};
use report::ReportTracker;

/// Interval at which assignments are applied and reports are sent. Changes in between are batched.
const SYNC_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait for the node's capabilities at startup before announcing it without them.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for connecting, for the response to `Sync`, and for queueing a report.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial reconnect delay.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum reconnect delay.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Maximum message size in bytes.
const MAX_MESSAGE_SIZE: usize = 32 * 1024 * 1024;
/// Capacity of the outgoing report queue.
const REPORT_QUEUE_CAPACITY: usize = 64;
const DEFAULT_START_TIMEOUT_MS: u64 = 120_000;

/// Options for receiving placements from a controller.
#[derive(Debug, Clone, Args)]
pub struct ControllerOptions {
    /// Controller socket to get placements from, instead of --placements
    #[arg(long, value_name = "SOCKET", requires = "node", conflicts_with = "placements")]
    pub controller: Option<PathBuf>,
    /// UID of the controller, if it is neither root nor the current user
    ///
    /// This user controls which workloads run on the node.
    #[arg(long, value_name = "UID", requires = "controller")]
    pub controller_uid: Option<u32>,
    /// Node label to report to the controller (repeatable)
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label, requires = "controller")]
    pub node_label: Vec<(String, String)>,
    /// Time before a pod that is not serving is reported as failed
    ///
    /// The agent keeps trying to start the pod afterwards.
    #[arg(long, value_name = "MS", default_value_t = DEFAULT_START_TIMEOUT_MS)]
    pub start_timeout_ms: u64,
}

impl Default for ControllerOptions {
    fn default() -> Self {
        Self {
            controller: None,
            controller_uid: None,
            node_label: Vec::new(),
            start_timeout_ms: DEFAULT_START_TIMEOUT_MS,
        }
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, _)) if name == LABEL => {
            Err(format!("{name} is reserved: the agent sets it while the node can run workloads"))
        }
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE, such as zone=a".to_owned()),
    }
}

/// The reason the stream to the controller failed.
#[derive(Debug, thiserror::Error)]
enum ControllerError {
    #[error("failed to connect to the controller")]
    Connect(#[source] tonic::transport::Error),
    #[error("timed out waiting for the controller")]
    Timeout,
    #[error("the stream failed: {}: {}", .0.code(), .0.message())]
    Stream(Box<tonic::Status>),
    #[error("the controller closed the stream")]
    Closed,
    #[error("the controller violated the protocol")]
    Protocol(#[from] ProtocolError),
}

/// Syncs with the controller at `socket`, reconnecting forever.
pub(crate) async fn run(agent: Arc<Agent>, socket: PathBuf, node: String, options: ControllerOptions) -> Infallible {
    let start_timeout = Duration::from_millis(options.start_timeout_ms);
    let mut missing = agent.missing_capabilities().subscribe();

    // Do not fail pods just because the supervisor is still connecting after startup.
    let _ = timeout(STARTUP_TIMEOUT.min(start_timeout), missing.wait_for(Vec::is_empty)).await;

    let uid = options.controller_uid.unwrap_or_else(|| nix::unistd::geteuid().as_raw());
    let connector = UnixConnector::new(socket.clone(), uid, "set --controller-uid to the controller's user");

    let placed = agent.pods().placements();
    let mut client = ControllerClient {
        agent,
        node,
        static_labels: options.node_label.into_iter().collect(),
        start_timeout,
        assigned: AssignmentState::new(placed),
        rejected: Vec::new(),
        missing: Vec::new(),
        has_new_assignments: false,
        announced: None,
        reported: ReportTracker::default(),
    };

    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    loop {
        let Err(error) = client.run_stream(connector.clone()).await;
        let error = error_chain::format_error_chain(&error);
        tracing::warn!(socket = %socket.display(), error, "no connection to the controller, retrying; pods keep running");
        backoff.wait().await;
    }
}

/// Controller client state that persists across streams.
struct ControllerClient {
    agent: Arc<Agent>,
    node: String,
    static_labels: BTreeMap<String, String>,
    start_timeout: Duration,
    assigned: AssignmentState,
    rejected: Vec<RejectedPod>,
    /// The missing capabilities at the last reconciliation.
    missing: Vec<MissingCapability>,
    /// Whether there are assignments that have not been applied yet.
    has_new_assignments: bool,
    /// The labels last sent to the controller.
    announced: Option<BTreeMap<String, String>>,
    reported: ReportTracker,
}

impl ControllerClient {
    /// Runs one stream until it fails.
    async fn run_stream(&mut self, connector: UnixConnector) -> Result<Infallible, ControllerError> {
        let channel = connect(connector).await?;
        let (reports, outgoing) = mpsc::channel(REPORT_QUEUE_CAPACITY);

        self.assigned.reset_stream();
        self.reported.reset_stream();
        self.announced = None;
        self.announce(&reports).await?;

        let mut client = NodeControlClient::new(channel).max_decoding_message_size(MAX_MESSAGE_SIZE);
        let call = timeout(RPC_TIMEOUT, client.sync(ReceiverStream::new(outgoing)));
        let response = call.await.map_err(|_| ControllerError::Timeout)?;
        let mut updates = response.map_err(|status| ControllerError::Stream(Box::new(status)))?.into_inner();
        tracing::info!(node = self.node, "connected to the controller");

        let mut ticks = tokio::time::interval(SYNC_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                update = updates.message() => {
                    let update = update.map_err(|status| ControllerError::Stream(Box::new(status)))?;
                    let update = update.ok_or(ControllerError::Closed)?;
                    self.assigned.apply(update)?;
                    self.has_new_assignments = true;
                }
                _ = ticks.tick() => {
                    self.reconcile(&reports).await?;
                    self.announce(&reports).await?;
                    self.report(&reports).await?;
                }
            }
        }
    }

    /// Applies new assignments, and retries rejected ones if the node's capabilities have changed.
    async fn reconcile(&mut self, reports: &mpsc::Sender<NodeReport>) -> Result<(), ControllerError> {
        let missing = self.agent.missing_capabilities().borrow().clone();
        let should_retry = !self.rejected.is_empty() && missing != self.missing;
        if !(self.has_new_assignments || should_retry) || self.agent.is_shutting_down() {
            return Ok(());
        }

        let (placements, rejected) = self.partition(&missing);
        self.agent.pods().reconcile(placements);

        let diagnostics =
            rejected.iter().map(|rejected| format!("{}: {}", rejected.pod_uid, rejected.message)).collect();
        self.agent.set_diagnostics(diagnostics);
        self.rejected = rejected;
        self.missing = missing;

        if std::mem::take(&mut self.has_new_assignments)
            && let Some(revision) = self.assigned.revision()
        {
            send(reports, Kind::Applied(Applied { revision })).await?;
        }

        Ok(())
    }

    /// Splits the assignments into those that can be placed now and those that are rejected.
    fn partition(&mut self, missing: &[MissingCapability]) -> (Vec<Placement>, Vec<RejectedPod>) {
        let node = self.agent.node();
        let has_dedicated = node.supervisors.manages_dedicated();
        let has_syscalls = node.syscalls.is_some();
        self.assigned.partition(&NodeCapabilities { missing, has_dedicated, has_syscalls })
    }

    /// Sends the node's name and labels, initially and whenever the labels change.
    async fn announce(&mut self, reports: &mpsc::Sender<NodeReport>) -> Result<(), ControllerError> {
        let mut labels = self.static_labels.clone();
        if self.agent.missing_capabilities().borrow().is_empty() {
            labels.insert(LABEL.to_owned(), "true".to_owned());
        }
        if self.announced.as_ref() == Some(&labels) {
            return Ok(());
        }

        self.announced = Some(labels.clone());
        let version = env!("CARGO_PKG_VERSION").to_owned();
        send(reports, Kind::Node(Node { name: self.node.clone(), labels, version })).await
    }

    /// Sends the pod states that have changed.
    async fn report(&mut self, reports: &mpsc::Sender<NodeReport>) -> Result<(), ControllerError> {
        let now = Instant::now();
        let pods = self.agent.pods().status();
        let table = &self.agent.node().table;
        let mut pod_reports = Vec::with_capacity(pods.len());
        for pod in &pods {
            let is_late = self.reported.is_late(pod, now, self.start_timeout);
            pod_reports.push(report::report(pod, &table.statuses(&pod.pod_uid, pod.generation), is_late));
        }

        report::add_rejected(&mut pod_reports, &self.rejected);
        for change in self.reported.changes(pod_reports) {
            send(reports, Kind::Pod(change)).await?;
        }

        Ok(())
    }
}

async fn connect(connector: UnixConnector) -> Result<Channel, ControllerError> {
    Endpoint::from_static("http://controller.invalid")
        .connect_timeout(RPC_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_with_connector(connector)
        .await
        .map_err(ControllerError::Connect)
}

async fn send(reports: &mpsc::Sender<NodeReport>, kind: Kind) -> Result<(), ControllerError> {
    match timeout(RPC_TIMEOUT, reports.send(NodeReport { kind: Some(kind) })).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(ControllerError::Closed),
        Err(_) => Err(ControllerError::Timeout),
    }
}
