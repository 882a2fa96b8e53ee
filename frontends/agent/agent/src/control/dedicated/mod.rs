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
mod pods_file;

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
use identity::{IdentityProxy, WorkloadPods};
use pods_file::PodsFile;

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
    let pods = WorkloadPods { table: Arc::clone(&table), workload: workload.clone() };
    let identity = IdentityProxy::server(workload.clone(), Arc::new(pods), spire.as_deref());
    let control = Some(server::control_server(table, workload));

    serve_user(listener, instance.uid, Router { control, identity }).await;
}

/// Serves only the Delegated Identity API to the user `uid`, for the pods in `pods_file`, until the future is dropped.
pub async fn serve_identity(listener: UnixListener, uid: u32, spire: PathBuf, pods_file: PathBuf) {
    let name = pods_file.display().to_string();
    let pods = Arc::new(PodsFile::new(pods_file));
    let identity = IdentityProxy::server(name, Arc::<PodsFile>::clone(&pods), Some(&spire));

    tokio::join!(pods.watch(), serve_user(listener, uid, Router { control: None, identity }));
}

async fn serve_user(listener: UnixListener, uid: u32, router: Router) {
    let remedy = "only the workload's own supervisor may use this socket";
    sockets::serve(listener, vec![uid], remedy, move |stream| serve_connection(stream, router.clone())).await;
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
    /// `None` if another node agent serves the endpoints.
    control: Option<ControlServer>,
    identity: DelegatedIdentityServer<IdentityProxy>,
}

impl Router {
    async fn route(mut self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        if let Some(control) = &mut self.control
            && request.uri().path().starts_with("/nova.supervisor.v1.")
        {
            return control.call(request).await;
        }

        self.identity.call(request).await
    }
}
