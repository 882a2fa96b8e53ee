//! The CSI Identity and Node services.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};

use nova_daemon::error_chain;
use nova_proto::ids::PodUid;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::{Code, Request, Response, Status};

use crate::metrics::{DriverMetrics, VolumeOp};
use crate::pod_locks::PodLocks;
use crate::provisioner::ProvisionError;
use crate::publish::{PublishError, Publisher};
use crate::volume::{Target, Volume};
use crate::wire::csi::identity_server::{Identity, IdentityServer, SERVICE_NAME as IDENTITY};
use crate::wire::csi::node_server::{Node, NodeServer};
use crate::wire::csi::node_service_capability::{Rpc, Type, rpc};
use crate::wire::csi::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest, GetPluginInfoResponse,
    NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse,
    NodePublishVolumeRequest, NodePublishVolumeResponse, NodeServiceCapability, NodeUnpublishVolumeRequest,
    NodeUnpublishVolumeResponse, ProbeRequest, ProbeResponse,
};

type RpcResult<T> = Result<Response<T>, Status>;

/// Implementation of the CSI services.
pub(crate) struct CsiPlugin {
    /// CSI driver name.
    pub(crate) name: String,
    /// Kubernetes node name.
    pub(crate) node: String,
    /// Kubelet root directory.
    pub(crate) kubelet: PathBuf,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) pod_locks: PodLocks,
    pub(crate) metrics: Arc<DriverMetrics>,
}

impl CsiPlugin {
    async fn publish(&self, request: &NodePublishVolumeRequest) -> Result<(), Status> {
        let volume = Volume::parse(&self.kubelet, request)?;
        self.run_locked(volume.target.pod.clone(), move |publisher| publisher.publish(&volume)).await
    }

    async fn unpublish(&self, request: &NodeUnpublishVolumeRequest) -> Result<(), Status> {
        let target = Target::parse(&self.kubelet, &request.volume_id, &request.target_path)?;
        self.run_locked(target.pod.clone(), move |publisher| publisher.unpublish(&target)).await
    }

    /// Runs a blocking operation while holding the lock for `pod`. It runs to completion even if the kubelet cancels
    /// the request.
    async fn run_locked(
        &self,
        pod: PodUid,
        operation: impl FnOnce(&Publisher) -> Result<(), PublishError> + Send + 'static,
    ) -> Result<(), Status> {
        let guard = self.pod_locks.lock(&pod).await;
        let publisher = Arc::clone(&self.publisher);
        let task = tokio::task::spawn_blocking(move || {
            let result = operation(&publisher);
            drop(guard);
            result
        });

        let to_status = |error| Status::internal(format!("internal driver error; please report it: {error}"));
        let result = task.await.map_err(to_status)?;
        result.map_err(|error| Status::new(grpc_code(&error), error_chain::format_error_chain(&error)))
    }

    /// Logs and counts a request.
    fn record(&self, call: VolumeOp, target: &str, outcome: &Result<(), Status>) {
        match outcome {
            Ok(()) => {
                tracing::info!(?call, target_path = target, "request succeeded");
                self.metrics.count(call, Code::Ok);
            }
            Err(status) => {
                tracing::warn!(?call, target_path = target, error = status.message(), "request failed");
                self.metrics.count(call, status.code());
            }
        }
    }
}

/// Maps an error to a gRPC code. The kubelet treats all of these as final, meaning that the volume is not mounted.
fn grpc_code(error: &PublishError) -> Code {
    match error {
        PublishError::ForeignMount(_) | PublishError::DuplicateVolume(_) => Code::FailedPrecondition,
        PublishError::Provision(ProvisionError::Occupied(_)) => Code::AlreadyExists,
        PublishError::Provision(_) => Code::Internal,
    }
}

#[tonic::async_trait]
impl Identity for CsiPlugin {
    async fn get_plugin_info(&self, _: Request<GetPluginInfoRequest>) -> RpcResult<GetPluginInfoResponse> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(GetPluginInfoResponse { name: self.name.clone(), vendor_version }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> RpcResult<GetPluginCapabilitiesResponse> {
        Ok(Response::new(GetPluginCapabilitiesResponse {}))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> RpcResult<ProbeResponse> {
        Ok(Response::new(ProbeResponse {}))
    }
}

#[tonic::async_trait]
impl Node for CsiPlugin {
    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> RpcResult<NodePublishVolumeResponse> {
        let request = request.into_inner();
        let outcome = self.publish(&request).await;
        self.record(VolumeOp::Publish, &request.target_path, &outcome);
        outcome?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> RpcResult<NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        let outcome = self.unpublish(&request).await;
        self.record(VolumeOp::Unpublish, &request.target_path, &outcome);
        outcome?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> RpcResult<NodeGetCapabilitiesResponse> {
        // With this capability the kubelet passes the pod's fsGroup and does not change ownership itself.
        let rpc = Rpc { r#type: rpc::Type::VolumeMountGroup.into() };
        let capability = NodeServiceCapability { r#type: Some(Type::Rpc(rpc)) };
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities: vec![capability] }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> RpcResult<NodeGetInfoResponse> {
        Ok(Response::new(NodeGetInfoResponse { node_id: self.node.clone() }))
    }
}

/// Routes both CSI services on one socket.
#[derive(Clone)]
pub(crate) struct CsiServices {
    identity: IdentityServer<CsiPlugin>,
    node: NodeServer<CsiPlugin>,
}

impl CsiServices {
    pub(crate) fn new(plugin: CsiPlugin) -> Self {
        let plugin = Arc::new(plugin);
        Self { identity: IdentityServer::from_arc(Arc::clone(&plugin)), node: NodeServer::from_arc(plugin) }
    }
}

impl Service<http::Request<Body>> for CsiServices {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    /// Unknown services go to the Node server, which responds with `UNIMPLEMENTED`.
    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = request.uri().path().split('/').nth(1);
        if service == Some(IDENTITY) { self.identity.call(request) } else { self.node.call(request) }
    }
}
