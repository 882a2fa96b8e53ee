//! The agent's side of the control protocol: the `SyncEndpoints` gRPC service on a Unix socket.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_model::WorkloadRef;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::supervisor_control_server::{SupervisorControl, SupervisorControlServer};
use nova_proto::control::{EndpointUpdate, Hello, SupervisorAck};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::control::log_throttle::{LogThrottle, truncate_for_log};
use crate::control::table::{EndpointTable, SessionId};
use crate::host::sockets;

/// Time allowed for a supervisor to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of updates buffered for the transport. The session has its own, larger queue.
const TRANSPORT_QUEUE_LEN: usize = 16;
/// HTTP/2 keep-alive ping interval.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The gRPC service, independent of the transport.
pub(crate) type ControlServer = SupervisorControlServer<ControlService>;

/// Serves `table` to shared supervisors running as one of `uids`, until the future is dropped.
pub async fn serve(listener: UnixListener, uids: Vec<u32>, table: Arc<EndpointTable>) {
    let server = control_server(table, String::new());
    let remedy = "if this UID is expected, pass it to --supervisor-uid";
    sockets::serve(listener, uids, remedy, move |stream| serve_connection(stream, server.clone())).await;
}

/// Creates the service for one workload's supervisors, or for shared supervisors if `dedicated` is empty.
pub(crate) fn control_server(table: Arc<EndpointTable>, dedicated: String) -> ControlServer {
    SupervisorControlServer::new(ControlService { table, dedicated, log_throttle: Arc::default() })
}

async fn serve_connection(stream: UnixStream, server: ControlServer) {
    let service = TowerToHyperService::new(server);
    let result = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .initial_stream_window_size(nova_proto::control::STREAM_WINDOW)
        .initial_connection_window_size(nova_proto::control::CONNECTION_WINDOW)
        .serve_connection(TokioIo::new(stream), service)
        .await;

    if let Err(error) = result {
        tracing::debug!(%error, "control connection ended");
    }
}

/// Serves the endpoint table to one class of supervisors.
#[derive(Clone)]
pub(crate) struct ControlService {
    table: Arc<EndpointTable>,
    dedicated: String,
    log_throttle: Arc<LogThrottle>,
}

#[tonic::async_trait]
impl SupervisorControl for ControlService {
    type SyncEndpointsStream = Pin<Box<dyn Stream<Item = Result<EndpointUpdate, Status>> + Send>>;

    async fn sync_endpoints(
        &self,
        request: Request<Streaming<SupervisorAck>>,
    ) -> Result<Response<Self::SyncEndpointsStream>, Status> {
        let (update_tx, updates) = mpsc::channel(TRANSPORT_QUEUE_LEN);
        let service = self.clone();

        // Send the response headers without waiting for the hello, since a client may wait for them before sending it.
        tokio::spawn(async move {
            if let Err(status) = run_session(&service, request.into_inner(), &update_tx).await {
                let _ = update_tx.send(Err(status)).await;
            }
        });

        Ok(Response::new(Box::pin(ReceiverStream::new(updates))))
    }
}

async fn run_session(
    ControlService { table, dedicated, log_throttle }: &ControlService,
    mut acks: Streaming<SupervisorAck>,
    update_tx: &mpsc::Sender<Result<EndpointUpdate, Status>>,
) -> Result<(), Status> {
    let mut hello = read_hello(&mut acks).await?;

    // The socket determines which workload a supervisor serves. Its hello is not trusted.
    if !may_be_same_workload(&hello.dedicated_workload, dedicated) {
        if log_throttle.should_log() {
            let requested = truncate_for_log(&hello.dedicated_workload);
            tracing::warn!(requested, served = dedicated, "rejected a supervisor on another workload's socket");
        }
        return Err(Status::permission_denied("this socket does not serve supervisors of that workload"));
    }

    hello.dedicated_workload.clone_from(dedicated);

    // Slots are stored permanently, so arbitrary values would let a supervisor exhaust memory.
    if hello.slot > 1 {
        return Err(Status::invalid_argument("slot must be 0 or 1"));
    }

    tracing::info!(instance = hello.instance, slot = hello.slot, "supervisor connected");
    let (id, mut updates) = table.join(hello);
    let result = pump(table, id, &mut acks, &mut updates, update_tx).await;
    table.leave(id);
    tracing::info!("supervisor disconnected");
    result
}

/// Returns whether the workload that a supervisor claims matches the one that its socket serves.
fn may_be_same_workload(claimed: &str, served: &str) -> bool {
    if claimed == served {
        return true;
    }

    let Ok(claimed) = claimed.parse::<WorkloadRef>() else { return false };
    let Ok(served) = served.parse::<WorkloadRef>() else { return false };
    claimed.overlaps(&served)
}

async fn pump(
    table: &EndpointTable,
    id: SessionId,
    acks: &mut Streaming<SupervisorAck>,
    updates: &mut mpsc::Receiver<EndpointUpdate>,
    update_tx: &mpsc::Sender<Result<EndpointUpdate, Status>>,
) -> Result<(), Status> {
    loop {
        tokio::select! {
            update = updates.recv() => {
                let reason = "session ended: the slot was taken over or the supervisor stopped reading";
                let update = update.ok_or_else(|| Status::aborted(reason))?;
                if update_tx.send(Ok(update)).await.is_err() {
                    return Ok(());
                }
            }
            ack = acks.message() => match ack {
                Ok(Some(ack)) => handle_ack(table, id, ack)?,
                Ok(None) | Err(_) => return Ok(()),
            },
            () = update_tx.closed() => return Ok(()),
        }
    }
}

fn handle_ack(table: &EndpointTable, id: SessionId, ack: SupervisorAck) -> Result<(), Status> {
    match ack.kind {
        Some(Kind::Status(status)) => table.acknowledge(id, status),
        Some(Kind::Applied(applied)) => table.record_applied(id, applied.revision),
        Some(Kind::Reloaded(reloaded)) => table.record_reloaded(id, reloaded),
        Some(Kind::Hello(_)) => return Err(Status::invalid_argument("duplicate hello")),
        None => return Err(Status::invalid_argument("unknown ack kind")),
    }
    Ok(())
}

async fn read_hello(acks: &mut Streaming<SupervisorAck>) -> Result<Hello, Status> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, acks.message())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for hello"))??;
    match first.and_then(|ack| ack.kind) {
        Some(Kind::Hello(hello)) => Ok(hello),
        _ => Err(Status::failed_precondition("the first ack must be a hello")),
    }
}
