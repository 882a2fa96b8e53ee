//! Makes the driver known to its kubelet. The kubelet finds the socket in its `plugins_registry`, asks who is there, tries the driver, and
//! says what became of it. No other program is needed for that.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use nova_daemon::causes;
use nova_daemon::unix::UnixListener;
use tokio::sync::Notify;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::incoming::KubeletStream;
use crate::socket::{self, SocketGuard};
use crate::tally::DriverMetrics;
use crate::wire::registration::registration_server::{Registration, RegistrationServer};
use crate::wire::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};

/// How long a kubelet that has refused the driver does not find it: at first, and at most.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// Answers the kubelet's questions about the driver.
pub(crate) struct Registrar {
    info: PluginInfo,
    metrics: Arc<DriverMetrics>,
    /// The kubelet does not take the driver.
    rejected: Notify,
}

impl Registrar {
    /// Tells a kubelet the driver's name, and the path of its socket.
    pub(crate) fn new(name: &str, endpoint: String, metrics: Arc<DriverMetrics>) -> Self {
        // The version is that of the interface: a kubelet takes drivers of version 1.
        let supported_versions = vec!["1.0.0".to_owned()];
        let info = PluginInfo { r#type: "CSIPlugin".to_owned(), name: name.to_owned(), endpoint, supported_versions };
        Self { info, metrics, rejected: Notify::new() }
    }

    /// Lets the kubelet find the driver at `path`, where `found` listens, until this is dropped.
    ///
    /// A kubelet refuses every driver while it does not reach its API server, and asks nothing more on the same socket: it gets another one.
    /// The driver stays, since supervisors need its broker, and a kubelet that has started without the API starts no pod again.
    pub(crate) async fn serve(self, path: &Path, mut bound: (UnixListener, SocketGuard)) -> Infallible {
        let (registrar, [min, max]) = (Arc::new(self), RETRY_DELAYS);
        let mut backoff = Backoff::new(min, max);
        loop {
            let (listener, guard) = bound;
            let service = RegistrationServer::from_arc(Arc::clone(&registrar));
            tokio::select! {
                () = registrar.rejected.notified() => {}
                result = Server::builder().serve_with_incoming(service, KubeletStream::incoming(listener)) => {
                    tracing::warn!(?result, "the kubelet cannot find the driver; it gets another socket");
                }
            }
            drop(guard);
            bound = loop {
                backoff.wait().await;
                match socket::listen(path) {
                    Ok(bound) => break bound,
                    Err(error) => tracing::warn!("{}; this is tried again", causes::format_error_chain(&error)),
                }
            };
        }
    }
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.info.clone()))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        if plugin_registered {
            tracing::info!("the kubelet has taken the driver in");
            self.metrics.record_registration(None);
        } else {
            tracing::warn!(error, "the kubelet refuses the driver; it can find it again in a moment");
            self.metrics.record_registration(Some(format!("the kubelet refuses the driver: {error}")));
            self.rejected.notify_one();
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
