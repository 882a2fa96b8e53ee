//! Services for a dedicated supervisor, on a Unix socket that only its user may connect to.
//!
//! | API | Provides | Source |
//! |---|---|---|
//! | `SyncEndpoints` | the workload's endpoints | endpoint table |
//! | SPIRE Delegated Identity | SVIDs of the workload's pods, trust bundles | SPIRE agent |
//! | Vault KV v2 | credentials listed by those pods | files |
//!
//! A dedicated supervisor is not a SPIRE delegate, because a delegate can fetch the SVID of every pod on the node. The
//! node agent proxies the API instead, restricted to the one workload.

mod credentials;
mod identity;
mod instance;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use nova_daemon::unix::{UnixListener, UnixStream};
use nova_proto::delegated_identity::delegated_identity_server::DelegatedIdentityServer;
use tonic::body::Body;
use tonic::codegen::Service;

pub use self::identity::selected_pod;
pub use self::instance::{DedicatedInstance, InstanceError};
use crate::server::{self, ControlServer};
use crate::sockets;
use crate::table::EndpointTable;
use credentials::CredentialService;
use identity::IdentityProxy;

/// HTTP/2 keepalive interval.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The sources of SVIDs and credentials for dedicated supervisors.
#[derive(Debug, Clone, Default)]
pub struct SecretSources {
    /// Admin socket of the SPIRE agent, or of another Delegated Identity API server.
    pub spire: Option<PathBuf>,
    /// Directory of credential files, laid out as `<tenant>/<workload>/<name>`.
    pub credentials: Option<PathBuf>,
}

/// Serves the dedicated supervisor `instance` on `listener` until the future is dropped.
pub async fn serve(
    listener: UnixListener,
    instance: DedicatedInstance,
    sources: SecretSources,
    table: Arc<EndpointTable>,
) {
    let workload = instance.workload.name.to_string();
    let identity = IdentityProxy::new(workload.clone(), Arc::clone(&table), sources.spire.as_deref());
    let router = Router {
        control: server::control_server(Arc::clone(&table), workload.clone()),
        identity: DelegatedIdentityServer::new(identity),
        credentials: Arc::new(CredentialService::new(workload, table, sources.credentials)),
    };

    let remedy = "if this uid is correct, set it with --dedicated";
    sockets::serve(listener, vec![instance.uid], remedy, move |stream| serve_connection(stream, router.clone())).await;
}

async fn serve_connection(stream: UnixStream, router: Router) {
    let service = service_fn(move |request| router.clone().route(request));
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_stream_window_size(nova_proto::control::STREAM_WINDOW)
        .initial_connection_window_size(nova_proto::control::CONNECTION_WINDOW);

    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "dedicated supervisor connection failed");
    }
}

/// Routes a dedicated supervisor's requests to the three APIs.
#[derive(Clone)]
struct Router {
    control: ControlServer,
    identity: DelegatedIdentityServer<IdentityProxy>,
    credentials: Arc<CredentialService>,
}

impl Router {
    async fn route(mut self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let path = request.uri().path().to_owned();
        if path.starts_with("/v1/") {
            return Ok(self.credentials.handle(request.method(), &path));
        }
        if path.starts_with("/nova.supervisor.v1.") {
            return self.control.call(request).await;
        }

        self.identity.call(request).await
    }
}
