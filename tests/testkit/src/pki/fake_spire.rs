//! A scriptable SPIRE agent that serves the Delegated Identity API and applies changes immediately.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::SystemTime;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nova_identity::{DevCa, IssuedCertificate};
use nova_proto::delegated_identity::delegated_identity_server::{DelegatedIdentity, DelegatedIdentityServer};
use nova_proto::delegated_identity::{
    FetchJwtsviDsRequest, FetchJwtsviDsResponse, JwtSvid, Selector, SpiffeId, SubscribeToJwtBundlesRequest,
    SubscribeToJwtBundlesResponse, SubscribeToX509BundlesRequest, SubscribeToX509BundlesResponse,
    SubscribeToX509sviDsRequest, SubscribeToX509sviDsResponse, X509Svid, X509SvidWithKey,
};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Service;
use tonic::{Code, Request, Response, Status};

/// The fake agent's response to SVID subscriptions for one set of selectors.
#[derive(Clone)]
pub enum SvidResponse {
    /// All SVIDs, and the trust domains that they federate with.
    Svids(Vec<X509SvidWithKey>, Vec<String>),
    /// No message until another response is set.
    Silent,
    /// The next SVID is being signed. Subscribers that already received an SVID get an empty message, and new ones get
    /// nothing.
    Signing,
    /// A truncated message followed by end of stream. While set for any selector, it applies to all new SVID
    /// subscriptions.
    Truncated,
    /// A gRPC error with this status code.
    Error(Code),
}

/// A fake SPIRE agent. Stopped on drop.
pub struct FakeSpireAgent {
    pub socket: PathBuf,
    /// The CA that signs the SVIDs.
    pub ca: DevCa,
    state: Arc<AgentState>,
    running: Mutex<Option<(oneshot::Sender<()>, JoinHandle<()>)>>,
}

struct AgentState {
    svids: Mutex<BTreeMap<String, watch::Sender<SvidResponse>>>,
    cas: watch::Sender<BTreeMap<String, Vec<u8>>>,
    keys: watch::Sender<BTreeMap<String, Vec<u8>>>,
    /// JWT-SVIDs by SPIFFE ID.
    tokens: Mutex<BTreeMap<String, JwtSvid>>,
    /// Selectors of each X.509 subscription and JWT-SVID request.
    requests: Mutex<Vec<String>>,
    connections: AtomicUsize,
}

impl FakeSpireAgent {
    /// Listens on `socket`, with its own CA as the trust bundle for `domain`.
    pub fn start(socket: &Path, domain: &str) -> Self {
        let ca = DevCa::generate().unwrap();
        let state = Arc::new(AgentState {
            svids: Mutex::default(),
            cas: watch::Sender::new(BTreeMap::from([(format!("spiffe://{domain}"), ca_der(&ca))])),
            keys: watch::Sender::default(),
            tokens: Mutex::default(),
            requests: Mutex::default(),
            connections: AtomicUsize::new(0),
        });

        let agent = Self { socket: socket.to_owned(), ca, state, running: Mutex::new(None) };
        agent.resume();
        agent
    }

    /// Closes the socket and all connections, as if the agent had been killed.
    pub fn stop(&self) {
        if let Some((stop, thread)) = self.running.lock().unwrap().take() {
            drop(stop);
            thread.join().unwrap();
        }
        let _ = std::fs::remove_file(&self.socket);
    }

    /// Starts listening again, keeping the configured responses.
    pub fn resume(&self) {
        let (stop, stopped) = oneshot::channel();
        let state = Arc::clone(&self.state);

        let socket = self.socket.clone();
        let (ready_tx, ready_rx) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let listener = UnixListener::bind(socket).unwrap();
                ready_tx.send(()).unwrap();
                tokio::select! {
                    _ = stopped => {}
                    () = serve(listener, state) => {}
                }
            });
        });

        ready_rx.recv().unwrap();
        *self.running.lock().unwrap() = Some((stop, thread));
    }

    /// Sets the response for `selector`, such as `nova:pod_uid:pod-a`, for current and future subscribers.
    pub fn set_response(&self, selector: &str, response: SvidResponse) {
        self.state.channel_for(selector).send_replace(response);
    }

    /// Serves these SVIDs for `selector`.
    pub fn set_svids(&self, selector: &str, svids: &[(&str, &IssuedCertificate)]) {
        let svids = svids.iter().map(|(id, issued)| svid_message(id, issued)).collect();
        self.set_response(selector, SvidResponse::Svids(svids, Vec::new()));
    }

    /// Issues a new SVID from the agent's CA.
    pub fn issue(&self, id: &str) -> IssuedCertificate {
        crate::issue_cert(&self.ca, id, "workload.nova")
    }

    /// Replaces all X.509 bundles with these trust domains and their DER roots.
    pub fn set_bundles(&self, domains: &[(&str, Vec<u8>)]) {
        let domains = domains.iter().map(|(domain, roots)| (format!("spiffe://{domain}"), roots.clone()));
        self.state.cas.send_replace(domains.collect());
    }

    /// Replaces all JWT bundles with the JWKS `keys` for `domain`.
    pub fn set_jwt_bundle(&self, domain: &str, keys: &[u8]) {
        self.state.keys.send_replace(BTreeMap::from([(format!("spiffe://{domain}"), keys.to_vec())]));
    }

    /// Sets the JWT-SVID of `id`, which is valid for an hour. A client receives all of them, whatever it asks for.
    pub fn set_jwt_svid(&self, id: &str, token: &str) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let expires_at = i64::try_from(now + 3600).unwrap();

        let svid =
            JwtSvid { token: token.to_owned(), id: Some(spiffe_id_message(id)), expires_at, ..JwtSvid::default() };
        self.state.tokens.lock().unwrap().insert(id.to_owned(), svid);
    }

    /// Returns the number of SVID subscriptions so far.
    pub fn request_count(&self) -> usize {
        self.requests().len()
    }

    /// Returns the selectors, or `pid:<PID>`, of each X.509 subscription and JWT-SVID request, in order.
    pub fn requests(&self) -> Vec<String> {
        self.state.requests.lock().unwrap().clone()
    }

    /// Returns the number of connections accepted so far.
    pub fn connection_count(&self) -> usize {
        self.state.connections.load(Ordering::Relaxed)
    }
}

impl Drop for FakeSpireAgent {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the CA certificate in DER, the encoding used in bundles.
pub fn ca_der(ca: &DevCa) -> Vec<u8> {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).unwrap().to_vec()
}

/// Converts an issued certificate to its protobuf form.
pub fn svid_message(id: &str, issued: &IssuedCertificate) -> X509SvidWithKey {
    let leaf = issued.chain.first().unwrap();
    let not_after = nova_identity::not_after(leaf).unwrap();
    let expires_at = not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    X509SvidWithKey {
        x509_svid: Some(X509Svid {
            cert_chain: issued.chain.iter().map(|der| der.to_vec()).collect(),
            id: Some(spiffe_id_message(id)),
            expires_at: i64::try_from(expires_at).unwrap(),
            hint: String::new(),
        }),
        x509_svid_key: issued.key_der().to_vec(),
    }
}

/// Converts a SPIFFE ID to its protobuf form.
fn spiffe_id_message(id: &str) -> SpiffeId {
    let (trust_domain, path) = id.strip_prefix("spiffe://").and_then(|id| id.split_once('/')).unwrap();
    SpiffeId { trust_domain: trust_domain.to_owned(), path: format!("/{path}") }
}

impl AgentState {
    fn channel_for(&self, selector: &str) -> watch::Sender<SvidResponse> {
        let empty = || watch::Sender::new(SvidResponse::Svids(Vec::new(), Vec::new()));
        self.svids.lock().unwrap().entry(selector.to_owned()).or_insert_with(empty).clone()
    }
}

async fn serve(listener: UnixListener, state: Arc<AgentState>) {
    // Dropping this future aborts all connections.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        state.connections.fetch_add(1, Ordering::Relaxed);

        let state = Arc::clone(&state);
        let handler = hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let state = Arc::clone(&state);
            async move {
                let mut service = DelegatedIdentityServer::new(IdentityService(Arc::clone(&state)));
                let truncate = request.uri().path().ends_with("SubscribeToX509SVIDs")
                    && state
                        .svids
                        .lock()
                        .unwrap()
                        .values()
                        .any(|response| matches!(*response.borrow(), SvidResponse::Truncated));

                if !truncate {
                    return Ok::<_, Infallible>(service.call(request).await?.map(|body| body.boxed_unsync()));
                }

                // The gRPC length prefix announces 1000 bytes, but only two follow.
                let truncated = Full::new(Bytes::from_static(&[0, 0, 0, 3, 232, 10, 7]));
                let body = truncated.map_err(|never| match never {}).boxed_unsync();
                let response = hyper::Response::builder().header("content-type", "application/grpc").body(body);
                Ok(response.unwrap())
            }
        });

        connections.spawn(async move {
            // No stream limit, as in grpc-go.
            let mut server = http2::Builder::new(TokioExecutor::new());
            let _ = server.max_concurrent_streams(None).serve_connection(TokioIo::new(stream), handler).await;
        });
    }
}

fn format_selectors(selectors: &[Selector]) -> String {
    selectors.iter().map(|Selector { r#type, value }| format!("{type}:{value}")).collect::<Vec<_>>().join(" ")
}

struct IdentityService(Arc<AgentState>);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Streams the result of `next` for each watched value, until an error is sent or the client disconnects.
fn watch_stream<V, T>(
    mut values: watch::Receiver<V>,
    mut next: impl FnMut(&V) -> Option<Result<T, Status>> + Send + 'static,
) -> ResponseStream<T>
where
    V: Send + Sync + 'static,
    T: Send + 'static,
{
    let (sender, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let message = next(&values.borrow_and_update());
            if let Some(message) = message {
                let is_last = message.is_err();
                if sender.send(message).await.is_err() || is_last {
                    return;
                }
            }

            tokio::select! {
                changed = values.changed() => if changed.is_err() { return },
                () = sender.closed() => return,
            }
        }
    });

    Box::pin(ReceiverStream::new(stream))
}

#[tonic::async_trait]
impl DelegatedIdentity for IdentityService {
    type SubscribeToX509SVIDsStream = ResponseStream<SubscribeToX509sviDsResponse>;
    type SubscribeToX509BundlesStream = ResponseStream<SubscribeToX509BundlesResponse>;
    type SubscribeToJWTBundlesStream = ResponseStream<SubscribeToJwtBundlesResponse>;

    async fn subscribe_to_x509svi_ds(
        &self,
        request: Request<SubscribeToX509sviDsRequest>,
    ) -> Result<Response<Self::SubscribeToX509SVIDsStream>, Status> {
        let selectors = format_selectors(&request.into_inner().selectors);
        let responses = self.0.channel_for(&selectors).subscribe();
        self.0.requests.lock().unwrap().push(selectors);

        let mut is_new = true;
        Ok(Response::new(watch_stream(responses, move |response| match response.clone() {
            SvidResponse::Svids(x509_svids, domains) => {
                is_new = false;
                let federates_with = domains.iter().map(|domain| format!("spiffe://{domain}")).collect();
                Some(Ok(SubscribeToX509sviDsResponse { x509_svids, federates_with }))
            }
            SvidResponse::Signing if !is_new => Some(Ok(SubscribeToX509sviDsResponse::default())),
            SvidResponse::Signing | SvidResponse::Silent | SvidResponse::Truncated => None,
            SvidResponse::Error(code) => Some(Err(Status::new(code, "injected error"))),
        })))
    }

    async fn subscribe_to_x509_bundles(
        &self,
        _: Request<SubscribeToX509BundlesRequest>,
    ) -> Result<Response<Self::SubscribeToX509BundlesStream>, Status> {
        let to_response = |cas: &BTreeMap<String, Vec<u8>>| {
            Some(Ok(SubscribeToX509BundlesResponse { ca_certificates: cas.clone().into_iter().collect() }))
        };
        Ok(Response::new(watch_stream(self.0.cas.subscribe(), to_response)))
    }

    async fn fetch_jwtsvi_ds(
        &self,
        request: Request<FetchJwtsviDsRequest>,
    ) -> Result<Response<FetchJwtsviDsResponse>, Status> {
        let FetchJwtsviDsRequest { selectors, pid, .. } = request.into_inner();
        let subject = if pid > 0 { format!("pid:{pid}") } else { format_selectors(&selectors) };
        self.0.requests.lock().unwrap().push(subject);

        let svids: Vec<_> = self.0.tokens.lock().unwrap().values().cloned().collect();
        if svids.is_empty() {
            return Err(Status::permission_denied("no identity issued"));
        }
        Ok(Response::new(FetchJwtsviDsResponse { svids }))
    }

    async fn subscribe_to_jwt_bundles(
        &self,
        _: Request<SubscribeToJwtBundlesRequest>,
    ) -> Result<Response<Self::SubscribeToJWTBundlesStream>, Status> {
        let to_response = |keys: &BTreeMap<String, Vec<u8>>| {
            Some(Ok(SubscribeToJwtBundlesResponse { bundles: keys.clone().into_iter().collect() }))
        };
        Ok(Response::new(watch_stream(self.0.keys.subscribe(), to_response)))
    }
}
