//! gRPC client for the node agent's `SyncEndpoints` stream. Applies updates, reports endpoint statuses and reconnects
//! indefinitely. Endpoints keep serving unchanged while the agent is unreachable.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_daemon::backoff::Backoff;
use nova_daemon::net::grpc::{PING_INTERVAL, PING_TIMEOUT, UnixConnector};
use nova_daemon::{error_chain, file_watch};
use nova_model::DedicatedWorkload;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::supervisor_control_client::SupervisorControlClient;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::addresses::{AddressWriter, TableMarks};
use super::convert;
use super::plane::{PolicyView, Timing};
use super::service::ControlHandle;
use super::status_queue::Status;
use super::stream::{StreamError, StreamValidator};
use crate::policy::bundles::BundleFeed;

/// Timeout for connecting and, separately, for the response headers of the RPC.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long, and at which interval, startup polls for the socket of a node agent that is starting as well.
const STARTUP_WAIT: Duration = Duration::from_millis(500);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Capacity of the outgoing channel. Further statuses wait in the status queue.
const ACK_CHANNEL_CAPACITY: usize = 64;
/// Maximum message size in bytes, far above the snapshot of a full node.
const MAX_MESSAGE_BYTES: usize = 32 * 1024 * 1024;

/// How this instance identifies itself in the `Hello` message.
#[derive(Debug, Clone)]
pub struct InstanceInfo {
    pub instance: String,
    pub slot: u8,
    /// The workload of a dedicated supervisor, or `None` for a shared one.
    pub dedicated: Option<DedicatedWorkload>,
}

/// A client of the node agent's control socket.
pub struct AgentClient {
    pub socket: PathBuf,
    /// Expected UID of the socket's server. Root is also accepted.
    pub agent_uid: u32,
    pub instance_info: InstanceInfo,
    pub control: ControlHandle,
    /// Provides the bundle revision for the `Hello` message.
    pub policy: Arc<dyn PolicyView>,
    /// Provides the result of a `Reload`. Without it, that operation is not offered.
    pub feed: Option<Arc<BundleFeed>>,
    pub timing: Timing,
}

/// The error that ended a control stream.
#[derive(Debug, thiserror::Error)]
pub enum AgentClientError {
    /// The connection failed, or the server runs as an unexpected user.
    #[error("failed to connect to the node agent")]
    Connect(#[source] tonic::transport::Error),
    #[error("timed out waiting for the node agent to respond")]
    Timeout,
    #[error("control stream failed: {}: {}", .0.code(), .0.message())]
    Stream(Box<tonic::Status>),
    #[error("node agent closed the stream")]
    Closed,
    #[error("node agent violated the control protocol")]
    Protocol(#[from] StreamError),
}

impl AgentClient {
    /// Maintains the control stream, reconnecting with backoff.
    pub async fn run(self) -> Infallible {
        let deadline = Instant::now() + STARTUP_WAIT;
        while !self.socket.exists() && Instant::now() < deadline {
            sleep(STARTUP_POLL_INTERVAL).await;
        }

        let mut backoff = Backoff::new(self.timing.min_reconnect_delay, self.timing.max_reconnect_delay);
        loop {
            let Err(error) = self.run_stream().await;
            let socket = self.socket.display();
            let error = error_chain::format_error_chain(&error);
            tracing::warn!(%socket, error, "control stream is down; keeping current endpoints and reconnecting");

            let message = format!(
                "not connected to the node agent at {socket}, so endpoints are not being updated: {error}; \
                 check that the agent is running"
            );
            self.control.set_source_error(Some(Problem::new(ProblemCode::AgentDisconnected, message)));

            backoff.wait().await;
        }
    }

    /// Runs one stream until it fails.
    async fn run_stream(&self) -> Result<Infallible, AgentClientError> {
        let channel = self.connect().await?;
        let (acks, outgoing) = mpsc::channel(ACK_CHANNEL_CAPACITY);
        self.control.statuses().reset();

        let hello = proto::Hello {
            instance: self.instance_info.instance.clone(),
            slot: self.instance_info.slot.into(),
            dedicated_workload: self
                .instance_info
                .dedicated
                .as_ref()
                .map(|own| own.name.to_string())
                .unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bundle_revision: self.policy.revision(),
            accepts_reload: self.feed.is_some(),
        };

        send(&acks, Kind::Hello(hello)).await?;
        let mut client = SupervisorControlClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let call = client.sync_endpoints(ReceiverStream::new(outgoing));
        let updates = timeout(CONNECT_TIMEOUT, call).await.map_err(|_| AgentClientError::Timeout)?;
        let updates = updates.map_err(|status| AgentClientError::Stream(Box::new(status)))?.into_inner();
        tracing::info!(socket = %self.socket.display(), "connected to the node agent");
        self.control.set_source_error(None);

        let (reload_tx, reload_rx) = watch::channel(0);
        tokio::select! {
            result = self.receive_updates(updates, &acks, reload_tx) => result,
            result = self.reload_on_request(reload_rx, &acks) => result,
            result = self.send_statuses(&acks) => result,
        }
    }

    async fn connect(&self) -> Result<Channel, AgentClientError> {
        let remedy = "set [endpoints] novalet_uid to the node agent's UID";
        let connector = UnixConnector::new(self.socket.clone(), self.agent_uid, remedy);
        Endpoint::from_static("http://novalet.invalid")
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(proto::STREAM_WINDOW)
            .initial_connection_window_size(proto::CONNECTION_WINDOW)
            .connect_with_connector(connector)
            .await
            .map_err(AgentClientError::Connect)
    }

    async fn receive_updates(
        &self,
        mut updates: Streaming<proto::EndpointUpdate>,
        acks: &mpsc::Sender<proto::SupervisorAck>,
        reload_tx: watch::Sender<u64>,
    ) -> Result<Infallible, AgentClientError> {
        let table = self.control.endpoint_table();
        let mut addresses = AddressWriter::new(table.addresses());
        let mut validator = StreamValidator::default();
        loop {
            let message = updates.message().await.map_err(|status| AgentClientError::Stream(Box::new(status)))?;
            let mut message = message.ok_or(AgentClientError::Closed)?;
            let revision = message.revision;
            let is_first = validator.is_at_start();
            validator.check(revision, matches!(message.op, Some(Op::Snapshot(_))))?;
            self.control.set_live_slots(message.live_slots);

            match &mut message.op {
                Some(Op::Snapshot(snapshot)) => {
                    if is_first {
                        addresses.set_expects_table(snapshot.sends_addresses);
                    }
                    if let Some(cluster) = snapshot.cluster.take() {
                        table.addresses().set_domains(convert::cluster_domains(cluster));
                    }
                    if let Some(node) = &snapshot.node_addresses {
                        table.set_node_addresses(convert::node_addresses(node));
                    }
                }
                Some(Op::Addresses(update)) => {
                    let update = std::mem::take(update);
                    let marks = TableMarks { begins: update.begins_table, ends: update.ends_table };
                    addresses.apply(marks, move |table| convert::address_changes(update, table)).await;
                }
                Some(Op::NodeAddresses(node)) => table.set_node_addresses(convert::node_addresses(node)),
                Some(Op::Reload(_)) => {
                    reload_tx.send_replace(revision);
                }
                Some(Op::Upsert(_) | Op::Remove(_)) | None => {}
            }

            if let Some(update) = convert::update(message, self.instance_info.dedicated.as_ref())? {
                self.control.apply(update).await;
            }

            send(acks, Kind::Applied(proto::Applied { revision })).await?;
        }
    }

    /// Answers the `Reload` operations whose revisions arrive on `requests`. Those that arrive during a reload share the
    /// next one.
    async fn reload_on_request(
        &self,
        mut requests: watch::Receiver<u64>,
        acks: &mpsc::Sender<proto::SupervisorAck>,
    ) -> Result<Infallible, AgentClientError> {
        let Some(feed) = &self.feed else { return std::future::pending().await };
        loop {
            requests.changed().await.map_err(|_| AgentClientError::Closed)?;
            let revision = *requests.borrow_and_update();
            file_watch::check_now().finished().await;

            let status = feed.status(SystemTime::now());
            let mut reloaded = proto::Reloaded { revision, bundle_serial: status.serial, ..Default::default() };
            if let Some(error) = status.last_error {
                reloaded.bundle_reason = error.reason.to_string();
                reloaded.bundle_message = error.message;
            }
            send(acks, Kind::Reloaded(reloaded)).await?;
        }
    }

    async fn send_statuses(&self, acks: &mpsc::Sender<proto::SupervisorAck>) -> Result<Infallible, AgentClientError> {
        loop {
            // Reserve capacity first, so that cancellation cannot lose a dequeued status.
            let permit = acks.reserve().await.map_err(|_| AgentClientError::Closed)?;
            let status = self.control.statuses().next().await;
            permit.send(proto::SupervisorAck { kind: Some(Kind::Status(to_proto(status))) });
        }
    }
}

async fn send(acks: &mpsc::Sender<proto::SupervisorAck>, kind: Kind) -> Result<(), AgentClientError> {
    acks.send(proto::SupervisorAck { kind: Some(kind) }).await.map_err(|_| AgentClientError::Closed)
}

fn to_proto(status: Status) -> proto::EndpointStatus {
    let Status { pod, generation, phase, reason, message, open_connections } = status;
    proto::EndpointStatus {
        pod_uid: pod,
        generation,
        phase: phase.to_proto() as i32,
        reason: reason.as_str().to_owned(),
        message,
        open_connections,
    }
}
