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

pub use self::instance::Instance;
use crate::server::{self, ControlServer};
use crate::sockets;
use crate::table::Table;
use credentials::Credentials;
use identity::Identity;

/// How often a silent supervisor is asked whether it lives.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Where the agent has it from.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The admin socket of SPIRE's agent, or of whoever serves its Delegated Identity API.
    pub spire: Option<PathBuf>,
    /// A folder with the credentials: `<tenant>/<workload>/<name>`.
    pub credentials: Option<PathBuf>,
}

/// Serves the supervisor of `instance` on `listener`, until it is dropped.
pub async fn serve(listener: UnixListener, instance: Instance, sources: Sources, table: Arc<Table>) {
    let workload = instance.workload.to_string();
    let identity = Identity::new(workload.clone(), Arc::clone(&table), sources.spire.as_deref());
    let desk = Desk {
        control: server::control(Arc::clone(&table), workload.clone()),
        identity: DelegatedIdentityServer::new(identity),
        credentials: Arc::new(Credentials::new(workload, table, sources.credentials)),
    };
    let remedy = "name this uid with --dedicated if it is right";
    sockets::serve(listener, vec![instance.uid], remedy, move |stream| connection(stream, desk.clone())).await;
}

async fn connection(stream: UnixStream, desk: Desk) {
    let service = service_fn(move |request| desk.clone().answer(request));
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
struct Desk {
    control: ControlServer,
    identity: DelegatedIdentityServer<Identity>,
    credentials: Arc<Credentials>,
}

impl Desk {
    async fn answer(mut self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let path = request.uri().path().to_owned();
        if path.starts_with("/v1/") {
            return Ok(self.credentials.answer(request.method(), &path));
        }
        if path.starts_with("/nova.supervisor.v1.") {
            return self.control.call(request).await;
        }
        self.identity.call(request).await
    }
}
