//! Kubelet plugin registration, without a `node-driver-registrar` sidecar.
//!
//! The kubelet discovers the socket in `plugins_registry`, calls `GetInfo`, probes the driver and reports the result
//! with `NotifyRegistrationStatus`.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use nova_daemon::error_chain;
use nova_daemon::net::unix::UnixListener;
use tokio::sync::Notify;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::incoming::KubeletListener;
use crate::metrics::DriverMetrics;
use crate::socket::{self, SocketGuard};
use crate::wire::registration::registration_server::{Registration, RegistrationServer};
use crate::wire::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};

/// Initial delay before registering again after a rejection.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The kubelet plugin registration service.
pub(crate) struct Registrar {
    info: PluginInfo,
    metrics: Arc<DriverMetrics>,
    /// Notified when the kubelet rejects the driver.
    rejected: Notify,
}

impl Registrar {
    /// Creates the service for a driver called `name` whose CSI socket is at `endpoint`.
    pub(crate) fn new(name: &str, endpoint: String, metrics: Arc<DriverMetrics>) -> Self {
        // This is the CSI version. The kubelet accepts 1.x.
        let supported_versions = vec!["1.0.0".to_owned()];
        let info = PluginInfo { r#type: "CSIPlugin".to_owned(), name: name.to_owned(), endpoint, supported_versions };
        Self { info, metrics, rejected: Notify::new() }
    }

    /// Serves registration on `bound`, which listens at `path`, until the future is dropped.
    ///
    /// A kubelet that cannot reach the API server rejects every driver and never retries on the same socket, so the
    /// socket is recreated. The driver does not exit: supervisors need its broker, and such a kubelet would not restart
    /// its pod.
    pub(crate) async fn serve(self, path: &Path, mut bound: (UnixListener, SocketGuard)) -> Infallible {
        let registrar = Arc::new(self);
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let (listener, guard) = bound;
            let service = RegistrationServer::from_arc(Arc::clone(&registrar));
            tokio::select! {
                () = registrar.rejected.notified() => {}
                result = Server::builder().serve_with_incoming(service, KubeletListener(listener)) => {
                    tracing::warn!(?result, "registration server stopped; recreating its socket");
                }
            }

            drop(guard);
            bound = loop {
                backoff.wait().await;
                match socket::listen(path) {
                    Ok(bound) => break bound,
                    Err(error) => tracing::warn!("{}; retrying", error_chain::format_error_chain(&error)),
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
            tracing::info!("registered with the kubelet");
            self.metrics.record_registration(None);
        } else {
            tracing::warn!(error, "the kubelet rejected the driver; retrying registration");
            self.metrics.record_registration(Some(format!("the kubelet rejected the driver: {error}")));
            self.rejected.notify_one();
        }

        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
