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

use crate::incoming::Incoming;
use crate::socket::{self, Place};
use crate::tally::Tally;
use crate::wire::registration::registration_server::{Registration, RegistrationServer};
use crate::wire::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};

/// How long a kubelet that has refused the driver does not find it: at first, and at most.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// Answers the kubelet's questions about the driver.
pub(crate) struct Registrar {
    info: PluginInfo,
    tally: Arc<Tally>,
    /// The kubelet does not take the driver.
    refused: Notify,
}

impl Registrar {
    /// Tells a kubelet the driver's name, and the path of its socket.
    pub(crate) fn new(name: &str, endpoint: String, tally: Arc<Tally>) -> Self {
        // The version is that of the interface: a kubelet takes drivers of version 1.
        let supported_versions = vec!["1.0.0".to_owned()];
        let info = PluginInfo { r#type: "CSIPlugin".to_owned(), name: name.to_owned(), endpoint, supported_versions };
        Self { info, tally, refused: Notify::new() }
    }

    /// Lets the kubelet find the driver at `path`, where `found` listens, until this is dropped.
    ///
    /// A kubelet refuses every driver while it does not reach its API server, and asks nothing more on the same socket: it gets another one.
    /// The driver stays, since supervisors need its broker, and a kubelet that has started without the API starts no pod again.
    pub(crate) async fn serve(self, path: &Path, mut found: (UnixListener, Place)) -> Infallible {
        let (registrar, [first, longest]) = (Arc::new(self), PAUSES);
        let mut backoff = Backoff::new(first, longest);
        loop {
            let (listener, place) = found;
            let service = RegistrationServer::from_arc(Arc::clone(&registrar));
            tokio::select! {
                () = registrar.refused.notified() => {}
                ended = Server::builder().serve_with_incoming(service, Incoming::on(listener)) => {
                    tracing::warn!(?ended, "the kubelet cannot find the driver; it gets another socket");
                }
            }
            drop(place);
            found = loop {
                backoff.pause().await;
                match socket::listen(path) {
                    Ok(found) => break found,
                    Err(error) => tracing::warn!("{}; this is tried again", causes::on_one_line(&error)),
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
            self.tally.note_registration(None);
        } else {
            tracing::warn!(error, "the kubelet refuses the driver; it can find it again in a moment");
            self.tally.note_registration(Some(format!("the kubelet refuses the driver: {error}")));
            self.refused.notify_one();
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
