//! The calls to SPIRE's agent: one connection for all of them.

use std::time::Duration;

use nova_daemon::backoff::Backoff;
use nova_daemon::grpc::UnixConnector;
use nova_proto::delegated_identity::delegated_identity_client::DelegatedIdentityClient;
use nova_proto::delegated_identity::{
    FetchJwtsviDsRequest, JwtSvid, Selector, SubscribeToJwtBundlesRequest, SubscribeToX509BundlesRequest,
    SubscribeToX509sviDsRequest, SubscribeToX509sviDsResponse,
};
use tokio::sync::Semaphore;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use super::{SpireConfig, SpireTiming};

/// Longest time to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Calls for SVIDs that begin at a time. The agent looks up for each of them who calls, which costs it some reads below `/proc` and
/// questions to its attestors: thousands at once, as after its restart, would keep it from everything else.
const MAX_CONCURRENT_SUBSCRIBES: usize = 64;
/// Largest message in bytes. An SVID has some kilobytes, and so has each trust domain of a bundle.
const MAX_MESSAGE_SIZE: usize = 16 * 1024 * 1024;

/// SPIRE's agent on this node.
pub(super) struct AgentClient {
    client: DelegatedIdentityClient<Channel>,
    pub(super) timing: SpireTiming,
    subscribe_permits: Semaphore,
}

impl AgentClient {
    /// Connects with the first call, and again with the next one after each loss. To be called within a runtime.
    pub(super) fn new(config: &SpireConfig, timing: SpireTiming) -> Self {
        let remedy = "set [identity] agent_uid to the user that SPIRE's agent runs as";
        let connector = UnixConnector::new(config.socket.clone(), config.agent_uid, remedy);
        // No pings: servers in Go end a connection that is pinged more than once in five minutes. Over a Unix socket the end of
        // the agent is seen at once.
        let endpoint = Endpoint::from_static("http://spire-agent.invalid").connect_timeout(CONNECT_TIMEOUT);
        let channel = endpoint.connect_with_connector_lazy(connector);
        let client = DelegatedIdentityClient::new(channel).max_decoding_message_size(MAX_MESSAGE_SIZE);
        Self { client, timing, subscribe_permits: Semaphore::new(MAX_CONCURRENT_SUBSCRIBES) }
    }

    /// Pauses between calls that fail.
    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(self.timing.min_backoff, self.timing.max_backoff)
    }

    /// Begins to follow the SVIDs of `selectors`. Returns with the agent's first message, which it sends at once unless an SVID is
    /// being signed.
    pub(super) async fn subscribe_svids(&self, selectors: &[Selector]) -> Result<SvidStream, Status> {
        let request = SubscribeToX509sviDsRequest { selectors: selectors.to_vec(), pid: 0 };
        let mut client = self.client.clone();
        let mut subscribing = Box::pin(async move {
            let mut messages = client.subscribe_to_x509svi_ds(request).await?.into_inner();
            let first = next_message(&mut messages).await?;
            Ok(SvidStream { first: Some(first), messages })
        });
        // Never closed. An agent that takes its time has looked up its caller and signs the SVID: others must not wait for that.
        let permit = self.subscribe_permits.acquire().await;
        if let Ok(result) = tokio::time::timeout(self.timing.permit_hold, &mut subscribing).await {
            return result;
        }
        drop(permit);
        let timeout = self.timing.response_timeout;
        let timed_out = |_| Status::deadline_exceeded(format!("no SVIDs within {}", humantime::format_duration(timeout)));
        tokio::time::timeout(timeout, subscribing).await.map_err(timed_out)?
    }

    pub(super) async fn subscribe_x509_bundles(&self) -> Result<Streaming<BundlesOfCas>, Status> {
        Ok(self.client.clone().subscribe_to_x509_bundles(SubscribeToX509BundlesRequest {}).await?.into_inner())
    }

    pub(super) async fn subscribe_jwt_bundles(&self) -> Result<Streaming<BundlesOfKeys>, Status> {
        Ok(self.client.clone().subscribe_to_jwt_bundles(SubscribeToJwtBundlesRequest {}).await?.into_inner())
    }

    /// The JWT-SVIDs of this process itself.
    pub(super) async fn fetch_own_tokens(&self, audience: &str) -> Result<Vec<JwtSvid>, Status> {
        let pid = i32::try_from(std::process::id()).unwrap_or_default();
        let request = FetchJwtsviDsRequest { audience: vec![audience.to_owned()], selectors: Vec::new(), pid };
        Ok(self.client.clone().fetch_jwtsvi_ds(request).await?.into_inner().svids)
    }
}

pub(super) use nova_proto::delegated_identity::{
    SubscribeToJwtBundlesResponse as BundlesOfKeys, SubscribeToX509BundlesResponse as BundlesOfCas,
};

/// The messages about one set of selectors.
pub(super) struct SvidStream {
    first: Option<SubscribeToX509sviDsResponse>,
    messages: Streaming<SubscribeToX509sviDsResponse>,
}

impl SvidStream {
    /// The next message: always everything that the selectors give. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<SubscribeToX509sviDsResponse, Status> {
        match self.first.take() {
            Some(first) => Ok(first),
            None => next_message(&mut self.messages).await,
        }
    }
}

/// The next message of a stream; its end is an error, since these streams have none.
pub(super) async fn next_message<T>(messages: &mut Streaming<T>) -> Result<T, Status> {
    messages.message().await?.ok_or_else(|| Status::unavailable("the agent ended the stream"))
}

/// What went wrong with a call, and what to do.
pub(super) fn describe_status(status: &Status, config: &SpireConfig) -> String {
    let remedy = match status.code() {
        Code::PermissionDenied => {
            "register the supervisor (a parent of this node, its unix:uid) and list its SPIFFE ID in the agent's authorized_delegates"
        }
        Code::Unavailable | Code::Unknown => "start SPIRE's agent with admin_socket_path, or correct [identity] socket",
        _ => "look at the agent's log",
    };
    let socket = config.socket.display();
    // The causes of a failed connection are below the status, and say more than it does.
    let cause = nova_daemon::causes::format_error_chain(status);
    format!("SPIRE's agent at {socket} gives nothing: {cause}; {remedy}")
}
