//! What the supervisor of one workload gets from the node agent, on a Unix socket that nobody else can use:
//!
//! ```text
//!                            SyncEndpoints   the endpoints of its workload            server
//! the instance's user alone  SPIRE's API     SVIDs of its workload's pods, bundles    identity --> SPIRE's agent
//!                            KV of a vault   credentials that these pods list         credentials <-- files
//! ```
//!
//! It is no delegate of SPIRE's agent: a delegate gets the SVID of every pod of the node. So the agent stands between them, and asks
//! only for what is this workload's.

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

pub use self::instance::DedicatedInstance;
use crate::server::{self, ControlServer};
use crate::sockets;
use crate::table::EndpointTable;
use credentials::CredentialService;
use identity::IdentityProxy;

/// How often a silent supervisor is asked whether it lives.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Where the agent has it from.
#[derive(Debug, Clone, Default)]
pub struct SecretSources {
    /// The admin socket of SPIRE's agent, or of whoever serves its Delegated Identity API.
    pub spire: Option<PathBuf>,
    /// A folder with the credentials: `<tenant>/<workload>/<name>`.
    pub credentials: Option<PathBuf>,
}

/// Serves the supervisor of `instance` on `listener`, until it is dropped.
pub async fn serve(listener: UnixListener, instance: DedicatedInstance, sources: SecretSources, table: Arc<EndpointTable>) {
    let workload = instance.workload.to_string();
    let identity = IdentityProxy::new(workload.clone(), Arc::clone(&table), sources.spire.as_deref());
    let router = Router {
        control: server::control_server(Arc::clone(&table), workload.clone()),
        identity: DelegatedIdentityServer::new(identity),
        credentials: Arc::new(CredentialService::new(workload, table, sources.credentials)),
    };
    let remedy = "name this uid with --dedicated if it is right";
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
        tracing::debug!(%error, "the connection of a dedicated supervisor ended");
    }
}

/// Everything that one instance can ask for.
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
