//! Runs the driver's socket servers as tasks with a shared shutdown signal.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::admin::{self, AdminSocket};
use nova_daemon::component::ComponentRegistry;
use nova_daemon::error_chain::BoxError;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tonic::transport::Server;

use crate::broker::{self, Broker, BrokerSocket};
use crate::incoming::KubeletListener;
use crate::plugin::{CsiPlugin, CsiServices};
use crate::socket::{self, SocketGuard};

/// Time allowed for in-flight requests at shutdown, a third of the pod's termination grace period.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A request on the admin socket.
#[derive(Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(crate) enum AdminRequest {
    Metrics,
    Ready,
}

/// An error starting or running a server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerError {
    #[error(transparent)]
    Socket(#[from] socket::SocketError),
    #[error(transparent)]
    AdminSocket(#[from] admin::AdminSocketError),
    #[error(transparent)]
    BrokerSocket(std::io::Error),
    #[error(transparent)]
    Serve(BoxError),
    #[error("a server exited unexpectedly: {0:?}")]
    Exited(Option<Result<Result<(), BoxError>, JoinError>>),
}

/// The set of running servers.
#[derive(Default)]
pub(crate) struct Servers {
    tasks: JoinSet<Result<(), BoxError>>,
    stop: watch::Sender<bool>,
}

impl Servers {
    /// Starts the CSI server.
    pub(crate) fn serve_csi(&mut self, path: &Path, plugin: CsiPlugin) -> Result<SocketGuard, ServerError> {
        let (listener, guard) = socket::listen(path)?;
        let services = CsiServices::new(plugin);
        let incoming = KubeletListener(listener);
        let shutdown = stopped(self.stop.subscribe());
        self.spawn(Server::builder().serve_with_incoming_shutdown(services, incoming, shutdown));
        Ok(guard)
    }

    /// Starts the admin server. Fails if another driver instance is serving it.
    pub(crate) fn serve_admin(&mut self, path: &Path, components: Arc<ComponentRegistry>) -> Result<(), ServerError> {
        if let Some(dir) = path.parent() {
            // A failure here is reported by `bind`.
            let _ = fs::create_dir_all(dir);
        }
        let socket = AdminSocket::bind(path)?;
        let shutdown = stopped(self.stop.subscribe());

        let handler = move |request| match request {
            AdminRequest::Metrics => Ok(json!(components.collect_metrics())),
            AdminRequest::Ready => Ok(json!(components.readiness())),
        };

        self.spawn(async move { admin::serve(&socket, handler, shutdown).await });
        Ok(())
    }

    /// Starts the broker for supervisors in the group `gid`.
    pub(crate) fn serve_broker(
        &mut self,
        path: &Path,
        gid: Option<u32>,
        broker: Arc<Broker>,
    ) -> Result<(), ServerError> {
        let socket = BrokerSocket::bind(path, gid).map_err(ServerError::BrokerSocket)?;
        let shutdown = stopped(self.stop.subscribe());
        self.spawn(async move {
            tokio::select! {
                result = broker::serve(&socket, broker) => result,
                () = shutdown => Ok(()),
            }
        });

        Ok(())
    }

    /// Waits until a server exits unexpectedly and returns the cause.
    pub(crate) async fn wait_for_failure(&mut self) -> ServerError {
        match self.tasks.join_next().await {
            Some(Ok(Err(error))) => ServerError::Serve(error),
            result => ServerError::Exited(result),
        }
    }

    /// Stops all servers, giving in-flight requests time to finish.
    pub(crate) async fn shutdown(mut self) {
        self.stop.send_replace(true);
        let drained = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, drained).await.is_err() {
            tracing::warn!("shut down with requests in flight; their clients will retry");
        }
    }

    fn spawn<E: Into<BoxError>>(&mut self, server: impl Future<Output = Result<(), E>> + Send + 'static) {
        self.tasks.spawn(async move { server.await.map_err(Into::into) });
    }
}

async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}
