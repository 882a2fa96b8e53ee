//! Serves the SVIDs of dedicated pods through SPIRE's Delegated Identity API.
//!
//! Without SPIRE, the only client is the proxy in [`nova_agent::dedicated`], which restricts each supervisor to its own pods. A
//! dedicated supervisor therefore reads no key files, and works the same way with and without SPIRE.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use nova_daemon::unix::{UnixListener, UnixStream};
use nova_proto::delegated_identity as api;
use nova_proto::delegated_identity::delegated_identity_server::{DelegatedIdentity, DelegatedIdentityServer};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::layout::Holder;
use super::svids::Svids;

type Updates<T> = BoxStream<'static, Result<T, Status>>;

#[derive(Clone)]
pub(super) struct Delegate {
    pub(super) svids: Arc<Svids>,
    pub(super) trust_domain: String,
}

/// The state of one stream of updates.
struct Subscription<T, F> {
    delegate: Delegate,
    read: F,
    written: watch::Receiver<()>,
    pods: watch::Receiver<Option<BTreeMap<String, Holder>>>,
    last: Option<T>,
}

impl Delegate {
    /// Serves the agent's own user until the future is dropped.
    pub(super) async fn serve(self, listener: UnixListener) {
        let service = TowerToHyperService::new(DelegatedIdentityServer::new(self));
        let uids = vec![nix::unistd::geteuid().as_raw()];
        nova_agent::sockets::serve(listener, uids, "use the supervisor's own socket", move |stream| {
            let connection =
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service.clone());
            async { drop(connection.await) }
        })
        .await;
    }

    /// Yields each new result of `read`. It never yields an empty message, which would revoke the previous one.
    fn updates<T: Clone + PartialEq + Send + 'static>(
        &self,
        read: impl Fn(&Self) -> Option<T> + Send + 'static,
    ) -> Response<Updates<T>> {
        let subscription = Subscription {
            delegate: self.clone(),
            read,
            written: self.svids.written.subscribe(),
            pods: self.svids.pods.subscribe(),
            last: None,
        };

        let updates = stream::unfold(subscription, |mut subscription| async move {
            let update = subscription.next_update().await;
            Some((Ok(update), subscription))
        });
        Response::new(updates.boxed())
    }

    fn svid(&self, pod_uid: &str) -> Option<api::X509SvidWithKey> {
        let holder = self.svids.pods.borrow().as_ref()?.get(pod_uid)?.clone();
        if !holder.is_dedicated {
            return None;
        }

        let pem = std::fs::read(self.svids.layout.svid(&holder)).ok()?;
        let x509_svid_key = PrivatePkcs8KeyDer::from_pem_slice(&pem).ok()?.secret_pkcs8_der().to_vec();

        let path = format!("/t/{}/w/{}", holder.workload.tenant, holder.workload.name);
        let id = Some(api::SpiffeId { trust_domain: self.trust_domain.clone(), path });
        let x509_svid = Some(api::X509Svid { cert_chain: certificates(&pem), id, ..Default::default() });
        Some(api::X509SvidWithKey { x509_svid, x509_svid_key })
    }
}

impl<T: Clone + PartialEq, F: Fn(&Delegate) -> Option<T>> Subscription<T, F> {
    /// Waits until `read` returns a value that differs from the last one.
    async fn next_update(&mut self) -> T {
        loop {
            if let Some(next) = (self.read)(&self.delegate)
                && self.last.as_ref() != Some(&next)
            {
                self.last = Some(next.clone());
                return next;
            }

            tokio::select! {
                _ = self.written.changed() => {}
                _ = self.pods.changed() => {}
            }
        }
    }
}

#[tonic::async_trait]
impl DelegatedIdentity for Delegate {
    type SubscribeToX509SVIDsStream = Updates<api::SubscribeToX509sviDsResponse>;
    type SubscribeToX509BundlesStream = Updates<api::SubscribeToX509BundlesResponse>;
    type SubscribeToJWTBundlesStream = Updates<api::SubscribeToJwtBundlesResponse>;

    async fn subscribe_to_x509svi_ds(
        &self,
        request: Request<api::SubscribeToX509sviDsRequest>,
    ) -> Result<Response<Self::SubscribeToX509SVIDsStream>, Status> {
        let pod = request.get_ref().selectors.first().and_then(nova_agent::dedicated::selected_pod);
        let pod = pod.ok_or_else(|| Status::invalid_argument("expected a pod UID selector"))?.to_owned();

        Ok(self.updates(move |this| {
            let svid = this.svid(&pod)?;
            Some(api::SubscribeToX509sviDsResponse { x509_svids: vec![svid], federates_with: Vec::new() })
        }))
    }

    async fn subscribe_to_x509_bundles(
        &self,
        _: Request<api::SubscribeToX509BundlesRequest>,
    ) -> Result<Response<Self::SubscribeToX509BundlesStream>, Status> {
        Ok(self.updates(|this| {
            let pem = std::fs::read(this.svids.layout.roots()).ok()?;
            let roots = certificates(&pem).concat();
            let ca_certificates = [(format!("spiffe://{}", this.trust_domain), roots)].into();
            Some(api::SubscribeToX509BundlesResponse { ca_certificates })
        }))
    }

    async fn fetch_jwtsvi_ds(
        &self,
        _: Request<api::FetchJwtsviDsRequest>,
    ) -> Result<Response<api::FetchJwtsviDsResponse>, Status> {
        Err(Status::unimplemented("JWT-SVIDs require SPIRE"))
    }

    async fn subscribe_to_jwt_bundles(
        &self,
        _: Request<api::SubscribeToJwtBundlesRequest>,
    ) -> Result<Response<Self::SubscribeToJWTBundlesStream>, Status> {
        Ok(self.updates(|_| Some(Default::default())))
    }
}

/// Connects the shared supervisors and the proxy to SPIRE's admin socket. SPIRE attests the agent's pod as its delegate;
/// it could not attest the supervisors, which run outside any pod.
pub(super) async fn forward(listener: UnixListener, spire: &Path, supervisor_uid: u32) {
    let uids = vec![nix::unistd::geteuid().as_raw(), supervisor_uid];
    nova_agent::sockets::serve(listener, uids, "use the supervisor's own socket", |mut client| {
        let spire = spire.to_owned();
        async move {
            match UnixStream::connect(&spire).await {
                Ok(mut server) => drop(tokio::io::copy_bidirectional(&mut client, &mut server).await),
                Err(error) => tracing::warn!(%error, "failed to connect to SPIRE at {}", spire.display()),
            }
        }
    })
    .await;
}

fn certificates(pem: &[u8]) -> Vec<Vec<u8>> {
    CertificateDer::pem_slice_iter(pem).flatten().map(|der| der.to_vec()).collect()
}
