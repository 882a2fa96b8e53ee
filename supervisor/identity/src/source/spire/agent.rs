//! A gRPC client for the SPIRE agent. All calls share one connection.
//!
//! This wraps the generated client of `spire-api`. That crate's high-level client returns only the first SVID of a
//! response and omits `federates_with`.

use std::time::Duration;

use nova_daemon::backoff::Backoff;
use nova_daemon::net::grpc::UnixConnector;
use nova_supervisor_config::SpireConfig;
use spire_api::pb::spire::api::agent::delegatedidentity::v1::delegated_identity_client::DelegatedIdentityClient;
use spire_api::pb::spire::api::agent::delegatedidentity::v1::{
    FetchJwtsviDsRequest, SubscribeToJwtBundlesRequest, SubscribeToJwtBundlesResponse, SubscribeToX509BundlesRequest,
    SubscribeToX509BundlesResponse, SubscribeToX509sviDsRequest, SubscribeToX509sviDsResponse,
};
use spire_api::pb::spire::api::types::{Jwtsvid, Selector};
use tokio::sync::Semaphore;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use super::SpireTiming;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum SVID subscriptions being opened at once. The agent attests the caller for each one, reading `/proc` and
/// querying its attestors, so thousands at once (as after an agent restart) would starve its other work.
const MAX_CONCURRENT_SUBSCRIBES: usize = 64;
/// Maximum message size in bytes. Each SVID and each trust domain's bundle takes a few kilobytes.
const MAX_MESSAGE_SIZE: usize = 16 * 1024 * 1024;

/// A client for the local SPIRE agent.
pub(super) struct AgentClient {
    client: DelegatedIdentityClient<Channel>,
    pub(super) timing: SpireTiming,
    subscribe_permits: Semaphore,
}

impl AgentClient {
    /// Creates a client that connects lazily and reconnects on the next call after a disconnect. Must be called within
    /// a Tokio runtime.
    pub(super) fn new(config: &SpireConfig, timing: SpireTiming) -> Self {
        let remedy = "set [identity] agent_uid to the user that the SPIRE agent runs as";
        let connector = UnixConnector::new(config.socket.clone(), config.agent_uid, remedy);

        // No keepalive: grpc-go servers close connections that ping more than once in five minutes. On a Unix socket,
        // the agent's exit is detected immediately anyway.
        let endpoint = Endpoint::from_static("http://spire-agent.invalid").connect_timeout(CONNECT_TIMEOUT);
        let channel = endpoint.connect_with_connector_lazy(connector);
        let client = DelegatedIdentityClient::new(channel).max_decoding_message_size(MAX_MESSAGE_SIZE);
        Self { client, timing, subscribe_permits: Semaphore::new(MAX_CONCURRENT_SUBSCRIBES) }
    }

    /// Returns a new backoff for retrying failed calls.
    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(self.timing.min_backoff, self.timing.max_backoff)
    }

    /// Subscribes to the SVIDs for `selectors` and waits for the first message, which the agent sends immediately
    /// unless it is signing an SVID.
    pub(super) async fn subscribe_svids(&self, selectors: &[Selector]) -> Result<SvidStream, Status> {
        let request = SubscribeToX509sviDsRequest { selectors: selectors.to_vec(), pid: 0 };
        let mut client = self.client.clone();
        let mut subscribing = Box::pin(async move {
            let mut messages = client.subscribe_to_x509svi_ds(request).await?.into_inner();
            let first = next_message(&mut messages).await?;
            Ok(SvidStream { first: Some(first), messages })
        });

        // The semaphore is never closed. A slow call is past attestation and waiting for a signature, so it gives up
        // its permit rather than block others.
        let permit = self.subscribe_permits.acquire().await;
        if let Ok(result) = tokio::time::timeout(self.timing.permit_hold, &mut subscribing).await {
            return result;
        }

        drop(permit);
        let timeout = self.timing.response_timeout;
        let timed_out =
            |_| Status::deadline_exceeded(format!("no SVIDs received within {}", humantime::format_duration(timeout)));
        tokio::time::timeout(timeout, subscribing).await.map_err(timed_out)?
    }

    pub(super) async fn subscribe_x509_bundles(&self) -> Result<Streaming<SubscribeToX509BundlesResponse>, Status> {
        Ok(self.client.clone().subscribe_to_x509_bundles(SubscribeToX509BundlesRequest {}).await?.into_inner())
    }

    pub(super) async fn subscribe_jwt_bundles(&self) -> Result<Streaming<SubscribeToJwtBundlesResponse>, Status> {
        Ok(self.client.clone().subscribe_to_jwt_bundles(SubscribeToJwtBundlesRequest {}).await?.into_inner())
    }

    pub(super) async fn fetch_tokens(&self, request: FetchJwtsviDsRequest) -> Result<Vec<Jwtsvid>, Status> {
        Ok(self.client.clone().fetch_jwtsvi_ds(request).await?.into_inner().svids)
    }
}

/// A stream of SVID updates for one set of selectors.
pub(super) struct SvidStream {
    first: Option<SubscribeToX509sviDsResponse>,
    messages: Streaming<SubscribeToX509sviDsResponse>,
}

impl SvidStream {
    /// Returns the next update, which always lists all SVIDs for the selectors. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<SubscribeToX509sviDsResponse, Status> {
        match self.first.take() {
            Some(first) => Ok(first),
            None => next_message(&mut self.messages).await,
        }
    }
}

/// Returns the next message. These streams should never end, so end of stream is an error.
pub(super) async fn next_message<T>(messages: &mut Streaming<T>) -> Result<T, Status> {
    messages.message().await?.ok_or_else(|| Status::unavailable("the agent closed the stream"))
}

/// Formats a failed call as a message with a remedy.
pub(super) fn describe_status(status: &Status, config: &SpireConfig) -> String {
    let remedy = match status.code() {
        Code::PermissionDenied => {
            "register the supervisor (with this node as parent and its unix:uid as selector) and list its \
             SPIFFE ID in the agent's authorized_delegates"
        }
        Code::Unavailable | Code::Unknown => {
            "start the SPIRE agent with admin_socket_path, or correct [identity] socket"
        }
        _ => "check the agent's log",
    };

    let socket = config.socket.display();

    // For connection failures, the status's source chain is more informative than the status itself.
    let cause = nova_daemon::error_chain::format_error_chain(status);
    format!("request to the SPIRE agent at {socket} failed: {cause}; {remedy}")
}
