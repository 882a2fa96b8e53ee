//! Proxies SPIRE's Delegated Identity API for a dedicated supervisor, restricted to the workload's pods on this node.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::StreamExt;
use nova_proto::delegated_identity::delegated_identity_client::DelegatedIdentityClient;
use nova_proto::delegated_identity::delegated_identity_server::{DelegatedIdentity, DelegatedIdentityServer};
use nova_proto::delegated_identity::{
    FetchJwtsviDsRequest, FetchJwtsviDsResponse, Selector, SubscribeToJwtBundlesRequest, SubscribeToJwtBundlesResponse,
    SubscribeToX509BundlesRequest, SubscribeToX509BundlesResponse, SubscribeToX509sviDsRequest,
    SubscribeToX509sviDsResponse,
};
use tokio::sync::watch;
use tokio_stream::Stream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::control::log_throttle::LogThrottle;
use crate::control::table::EndpointTable;

/// A response stream forwarded from the SPIRE agent.
type ForwardedStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Maximum size of a request, which has only a few selectors and audiences. A supervisor can keep thousands open.
const MAX_REQUEST_BYTES: usize = 16 * 1024;

/// The pods whose SVIDs a supervisor may fetch.
pub(super) trait PodSource: Send + Sync {
    /// Updates a cached list. Called before each request, so that a new pod need not wait.
    fn refresh(&self) {}

    /// Returns the UIDs of the pods.
    fn pods(&self) -> Vec<String>;

    /// Returns a receiver that is notified when the pods may have changed.
    fn changes(&self) -> watch::Receiver<u64>;
}

/// The dedicated pods of one workload in the agent's endpoint table.
pub(super) struct WorkloadPods {
    pub(super) table: Arc<EndpointTable>,
    pub(super) workload: String,
}

/// The Delegated Identity API for one workload.
pub(super) struct IdentityProxy {
    /// Names the workload in messages.
    workload: String,
    source: Arc<dyn PodSource>,
    spire: Option<DelegatedIdentityClient<Channel>>,
    log_throttle: LogThrottle,
}

impl IdentityProxy {
    /// Creates a proxy that connects to the SPIRE agent at `spire` lazily and reconnects as needed.
    pub(super) fn server(
        workload: String,
        source: Arc<dyn PodSource>,
        spire: Option<&Path>,
    ) -> DelegatedIdentityServer<Self> {
        let endpoint = spire.and_then(|path| Endpoint::from_shared(format!("unix://{}", path.display())).ok());
        let spire = endpoint.map(|endpoint| DelegatedIdentityClient::new(endpoint.connect_lazy()));

        let proxy = Self { workload, source, spire, log_throttle: LogThrottle::default() };
        DelegatedIdentityServer::new(proxy).max_decoding_message_size(MAX_REQUEST_BYTES)
    }

    fn spire(&self) -> Result<DelegatedIdentityClient<Channel>, Status> {
        match &self.spire {
            Some(spire) => Ok(spire.clone()),
            None => {
                Err(Status::unavailable("this agent has no SVID source: set --spire-socket to SPIRE's admin socket"))
            }
        }
    }

    /// Returns the pods named by `selectors`. Denies requests that select by PID, or anything other than the workload's
    /// own pods.
    fn authorize(&self, selectors: &[Selector], pid: i32) -> Result<Vec<String>, Status> {
        self.source.refresh();
        match self.selected_pods(selectors) {
            Some(pods) if !pods.is_empty() && pid == 0 => Ok(pods),
            _ => {
                let workload = &self.workload;
                if self.log_throttle.should_log() {
                    // Log only the count, since the selectors could be long.
                    let selectors = selectors.len();
                    tracing::warn!(
                        workload,
                        selectors,
                        pid,
                        "denied a dedicated supervisor's request for an SVID outside its workload"
                    );
                }

                let text = format!(
                    "only nova:pod_uid:<uid> selectors for the dedicated pods of {workload} on this node are allowed"
                );
                Err(Status::permission_denied(text))
            }
        }
    }

    /// Returns the pods named by `selectors`, or `None` if a selector names anything but a pod of this workload.
    fn selected_pods(&self, selectors: &[Selector]) -> Option<Vec<String>> {
        let workload_pods = self.source.pods();
        let mut pods = Vec::new();
        for selector in selectors {
            let selected = selected_pod(selector)?;
            let pod = workload_pods.iter().find(|uid| *uid == selected)?;
            pods.push(pod.clone());
        }
        Some(pods)
    }

    /// Resolves when any of `pods` no longer belongs to this workload on this node.
    fn revoked(&self, pods: Vec<String>) -> impl Future<Output = ()> + Send + use<> {
        let source = Arc::clone(&self.source);
        let mut changes = source.changes();
        async move {
            loop {
                let workload_pods = source.pods();
                if !pods.iter().all(|pod| workload_pods.contains(pod)) {
                    return;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        }
    }
}

/// Returns the UID in a `nova:pod_uid:<uid>` selector, or in the `k8s:pod-uid:<uid>` of SPIRE's Kubernetes attestor.
fn selected_pod(selector: &Selector) -> Option<&str> {
    match selector.r#type.as_str() {
        "nova" => selector.value.strip_prefix("pod_uid:"),
        "k8s" => selector.value.strip_prefix("pod-uid:"),
        _ => None,
    }
}

impl PodSource for WorkloadPods {
    fn pods(&self) -> Vec<String> {
        self.table.endpoints_for(&self.workload).into_iter().map(|endpoint| endpoint.pod_uid).collect()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.table.changes()
    }
}

#[tonic::async_trait]
impl DelegatedIdentity for IdentityProxy {
    type SubscribeToX509SVIDsStream = ForwardedStream<SubscribeToX509sviDsResponse>;
    type SubscribeToX509BundlesStream = ForwardedStream<SubscribeToX509BundlesResponse>;
    type SubscribeToJWTBundlesStream = ForwardedStream<SubscribeToJwtBundlesResponse>;

    async fn subscribe_to_x509svi_ds(
        &self,
        request: Request<SubscribeToX509sviDsRequest>,
    ) -> Result<Response<Self::SubscribeToX509SVIDsStream>, Status> {
        let request = request.into_inner();
        let pods = self.authorize(&request.selectors, request.pid)?;
        let svids = self.spire()?.subscribe_to_x509svi_ds(request).await?.into_inner();
        Ok(Response::new(Box::pin(svids.take_until(self.revoked(pods)))))
    }

    async fn subscribe_to_x509_bundles(
        &self,
        request: Request<SubscribeToX509BundlesRequest>,
    ) -> Result<Response<Self::SubscribeToX509BundlesStream>, Status> {
        let bundles = self.spire()?.subscribe_to_x509_bundles(request.into_inner()).await?;
        Ok(Response::new(Box::pin(bundles.into_inner())))
    }

    async fn fetch_jwtsvi_ds(
        &self,
        request: Request<FetchJwtsviDsRequest>,
    ) -> Result<Response<FetchJwtsviDsResponse>, Status> {
        let fetch = request.into_inner();
        self.authorize(&fetch.selectors, fetch.pid)?;
        let svids = self.spire()?.fetch_jwtsvi_ds(fetch).await?;
        Ok(Response::new(svids.into_inner()))
    }

    async fn subscribe_to_jwt_bundles(
        &self,
        request: Request<SubscribeToJwtBundlesRequest>,
    ) -> Result<Response<Self::SubscribeToJWTBundlesStream>, Status> {
        let bundles = self.spire()?.subscribe_to_jwt_bundles(request.into_inner()).await?;
        Ok(Response::new(Box::pin(bundles.into_inner())))
    }
}
