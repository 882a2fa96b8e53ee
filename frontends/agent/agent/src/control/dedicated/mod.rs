//! Services for a dedicated supervisor, on a Unix socket that only its user may connect to.
//!
//! | API | Provides | Source |
//! |---|---|---|
//! | `SyncEndpoints` | the workload's endpoints | endpoint table |
//! | SPIRE Delegated Identity | SVIDs of the workload's pods, trust bundles | SPIRE agent |
//!
//! A dedicated supervisor is not a SPIRE delegate, because a delegate can fetch the SVID of every pod on the node. The
//! node agent proxies the API instead, restricted to the one workload.

mod identity;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_proto::delegated_identity::delegated_identity_server::DelegatedIdentityServer;
use nova_proto::ids::WorkloadKey;
use tonic::body::Body;
use tonic::codegen::Service;

use crate::control::server::{self, ControlServer};
use crate::control::table::EndpointTable;
use crate::host::sockets;
use identity::IdentityProxy;

/// HTTP/2 keepalive interval.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The identity and socket of a dedicated supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DedicatedInstance {
    pub workload: WorkloadKey,
    pub uid: u32,
    /// GID that is given access to the directories of the workload's pods.
    pub gid: u32,
    /// Socket on which the agent serves this supervisor.
    pub socket: PathBuf,
}

/// Serves the dedicated supervisor `instance` on `listener` until the future is dropped. `spire` is the admin socket of
/// the SPIRE agent.
pub async fn serve(
    listener: UnixListener,
    instance: DedicatedInstance,
    spire: Option<PathBuf>,
    table: Arc<EndpointTable>,
) {
    let workload = instance.workload.to_string();
    let identity = IdentityProxy::new(workload.clone(), Arc::clone(&table), spire.as_deref());
    let router =
        Router { control: server::control_server(table, workload), identity: DelegatedIdentityServer::new(identity) };

    let remedy = "only the workload's own supervisor may use this socket";
    sockets::serve(listener, vec![instance.uid], remedy, move |stream| serve_connection(stream, router.clone())).await;
}

async fn serve_connection(stream: UnixStream, router: Router) {
    let service = service_fn(move |request| router.clone().route(request));
    let mut server = http2::Builder::new(TokioExecutor::new());
    server
        .timer(TokioTimer::new())
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_stream_window_size(nova_proto::control::STREAM_WINDOW)
        .initial_connection_window_size(nova_proto::control::CONNECTION_WINDOW);

    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "dedicated supervisor connection failed");
    }
}

/// Routes a dedicated supervisor's requests to the two APIs.
#[derive(Clone)]
struct Router {
    control: ControlServer,
    identity: DelegatedIdentityServer<IdentityProxy>,
}

impl Router {
    async fn route(mut self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        if request.uri().path().starts_with("/nova.supervisor.v1.") {
            return self.control.call(request).await;
        }

        self.identity.call(request).await
    }
}
