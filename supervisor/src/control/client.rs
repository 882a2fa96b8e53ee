//! The stream with novalet: calls it, applies what it sends, tells it how far each endpoint is, and calls again for ever.
//! While novalet is away the endpoints serve on as they are.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use nova_daemon::causes;
use nova_daemon::grpc::UnixConnector;
use nova_proto::control as proto;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::supervisor_control_client::SupervisorControlClient;
use nova_proto::ids::WorkloadId;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::board::Status;
use super::convert;
use super::plane::{PolicyView, Timing};
use super::service::ControlHandle;
use super::stream::{StreamError, StreamValidator};

/// Longest time to connect, and to wait for the answer to the call.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Acknowledgements under way; beyond it they wait on the board.
const ACK_CHANNEL_CAPACITY: usize = 64;
/// Largest message in bytes. A snapshot of a full node is far below it.
const MAX_MESSAGE_BYTES: usize = 32 * 1024 * 1024;
/// A novalet that hangs is noticed after this time.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// What this instance says of itself.
#[derive(Debug, Clone)]
pub struct InstanceInfo {
    /// Name of this instance.
    pub instance: String,
    /// Slot of this instance.
    pub slot: u8,
    /// The one workload that it serves; none: all that share a supervisor.
    pub dedicated: Option<WorkloadId>,
}

/// The client of one novalet.
pub struct AgentClient {
    /// novalet's Unix socket.
    pub socket: PathBuf,
    /// The user that must serve the socket, unless it is root.
    pub agent_uid: u32,
    /// What this instance says of itself.
    pub instance_info: InstanceInfo,
    /// Where updates go.
    pub control: ControlHandle,
    /// For the bundle revision in the hello.
    pub policy: Arc<dyn PolicyView>,
    /// Delays between calls.
    pub timing: Timing,
}

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum AgentClientError {
    /// Nothing answers at the socket, or another user than novalet's does.
    #[error("novalet cannot be reached")]
    Connect(#[source] tonic::transport::Error),
    /// novalet did not answer the call in time.
    #[error("novalet does not answer the call")]
    Timeout,
    /// The call or the stream failed.
    #[error("the stream failed: {}: {}", .0.code(), .0.message())]
    Stream(Box<tonic::Status>),
    /// novalet ended the stream.
    #[error("novalet ended the stream")]
    Closed,
    /// novalet broke the rules of the stream.
    #[error("novalet broke the rules of the stream")]
    Protocol(#[from] StreamError),
}

impl AgentClient {
    /// Keeps a stream with novalet, for ever.
    pub async fn run(self) -> Infallible {
        let mut backoff = Backoff::new(self.timing.min_reconnect_delay, self.timing.max_reconnect_delay);
        loop {
            let Err(error) = self.run_stream().await;
            let (socket, error) = (self.socket.display(), causes::format_error_chain(&error));
            tracing::warn!(%socket, error, "no stream with novalet; endpoints are served as they are, calling again");
            self.control.set_source_error(Some(format!(
                "no stream with the node agent on {socket}, so nothing changes of what is served: {error}; see that the agent runs"
            )));
            backoff.wait().await;
        }
    }

    /// One stream, until it fails.
    async fn run_stream(&self) -> Result<Infallible, AgentClientError> {
        let channel = self.connect().await?;
        let (acks, outgoing) = mpsc::channel(ACK_CHANNEL_CAPACITY);
        self.control.statuses().reset();
        let hello = proto::Hello {
            instance: self.instance_info.instance.clone(),
            slot: self.instance_info.slot.into(),
            dedicated_workload: self.instance_info.dedicated.as_ref().map(ToString::to_string).unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bundle_revision: self.policy.revision(),
        };
        send(&acks, Kind::Hello(hello)).await?;
        let mut client = SupervisorControlClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let call = client.sync_endpoints(ReceiverStream::new(outgoing));
        let updates = timeout(CONNECT_TIMEOUT, call).await.map_err(|_| AgentClientError::Timeout)?;
        let updates = updates.map_err(|status| AgentClientError::Stream(Box::new(status)))?.into_inner();
        tracing::info!(socket = %self.socket.display(), "stream with novalet");
        self.control.set_source_error(None);
        tokio::select! {
            result = self.receive_updates(updates, &acks) => result,
            result = self.send_statuses(&acks) => result,
        }
    }

    async fn connect(&self) -> Result<Channel, AgentClientError> {
        let remedy = "set [endpoints] novalet_uid to the user that novalet runs as";
        let connector = UnixConnector::new(self.socket.clone(), self.agent_uid, remedy);
        Endpoint::from_static("http://novalet.invalid")
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_INTERVAL)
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
    ) -> Result<Infallible, AgentClientError> {
        let mut validator = StreamValidator::default();
        loop {
            let message = updates.message().await.map_err(|status| AgentClientError::Stream(Box::new(status)))?;
            let message = message.ok_or(AgentClientError::Closed)?;
            let revision = message.revision;
            let is_snapshot = matches!(message.op, Some(proto::endpoint_update::Op::Snapshot(_)));
            validator.check(revision, is_snapshot)?;
            self.control.set_live_slots(message.live_slots);
            self.control.apply(convert::update(message, self.instance_info.dedicated.as_ref())?).await;
            send(acks, Kind::Applied(proto::Applied { revision })).await?;
        }
    }

    async fn send_statuses(&self, acks: &mpsc::Sender<proto::SupervisorAck>) -> Result<Infallible, AgentClientError> {
        loop {
            // Room first: a status that was taken from the board and not sent would be lost.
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
