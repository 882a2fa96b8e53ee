//! A `SyncEndpoints` stream to the agent, opened the way a supervisor opens it.

use std::time::Duration;

use anyhow::Context;
use nova_daemon::net::grpc::UnixConnector;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::supervisor_control_client::SupervisorControlClient;
use nova_proto::control::{EndpointUpdate, Hello, SupervisorAck};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::ConformOptions;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum message size in bytes, the same as the supervisor's.
const MAX_MESSAGE_SIZE: usize = 32 * 1024 * 1024;
/// Capacity of the outgoing acknowledgement queue.
const ACK_QUEUE_CAPACITY: usize = 1024;

/// An update from the agent, or the status with which the stream closed.
#[derive(Debug)]
pub(crate) struct StreamEvent {
    pub(crate) slot: u32,
    /// Number of the stream, which distinguishes successive streams of a slot.
    pub(crate) stream: u64,
    pub(crate) result: Result<EndpointUpdate, Status>,
}

/// An open `SyncEndpoints` stream, closed on drop.
#[derive(Debug)]
pub(crate) struct SyncStream {
    pub(crate) number: u64,
    acks: mpsc::Sender<SupervisorAck>,
    reader: JoinHandle<()>,
}

impl SyncStream {
    /// Connects and sends the hello. Updates from the agent are forwarded to `events`.
    pub(crate) async fn open(
        options: &ConformOptions,
        slot: u32,
        number: u64,
        events: mpsc::Sender<StreamEvent>,
    ) -> anyhow::Result<Self> {
        let socket = &options.control_socket;
        let uid = options.agent_uid.unwrap_or_else(|| nix::unistd::geteuid().as_raw());
        let connector = UnixConnector::new(socket.clone(), uid, "set --agent-uid to the agent's user");
        let channel = Endpoint::from_static("http://novalet.invalid").connect_timeout(CONNECT_TIMEOUT);
        let channel = channel.connect_with_connector(connector).await;
        let remedy = "start it, and set --control-socket to its socket";
        let channel =
            channel.with_context(|| format!("failed to connect to the agent at {}: {remedy}", socket.display()))?;

        let (acks, outgoing) = mpsc::channel(ACK_QUEUE_CAPACITY);
        let hello = Hello {
            instance: format!("conform-{number}"),
            slot,
            dedicated_workload: options.dedicated.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bundle_revision: String::new(),
            accepts_reload: false,
        };
        acks.send(SupervisorAck { kind: Some(Kind::Hello(hello)) }).await?;

        let reader = tokio::spawn(async move {
            let Err(status) = read_updates(channel, outgoing, slot, number, &events).await else { return };
            let _ = events.send(StreamEvent { slot, stream: number, result: Err(status) }).await;
        });
        Ok(Self { number, acks, reader })
    }

    /// Sends an acknowledgement. If the stream has closed, the reader task reports it.
    pub(crate) async fn send(&self, kind: Kind) {
        let _ = self.acks.send(SupervisorAck { kind: Some(kind) }).await;
    }
}

impl Drop for SyncStream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// Forwards updates until the stream or the receiver closes.
async fn read_updates(
    channel: Channel,
    outgoing: mpsc::Receiver<SupervisorAck>,
    slot: u32,
    stream: u64,
    events: &mpsc::Sender<StreamEvent>,
) -> Result<(), Status> {
    let mut client = SupervisorControlClient::new(channel).max_decoding_message_size(MAX_MESSAGE_SIZE);
    let mut updates = client.sync_endpoints(ReceiverStream::new(outgoing)).await?.into_inner();
    loop {
        let update = updates.message().await?.ok_or_else(|| Status::cancelled("the agent closed the stream"))?;
        if events.send(StreamEvent { slot, stream, result: Ok(update) }).await.is_err() {
            return Ok(());
        }
    }
}
