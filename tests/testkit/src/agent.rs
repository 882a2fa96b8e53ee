//! SPIRE's agent as a test wants it: it speaks the Delegated Identity API and says whatever it is told to, at once.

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
use nova_proto::delegated_identity::delegated_identity_server::{DelegatedIdentity, DelegatedIdentityServer};
use nova_proto::delegated_identity::{
    FetchJwtsviDsRequest, FetchJwtsviDsResponse, JwtSvid, Selector, SpiffeId, SubscribeToJwtBundlesRequest,
    SubscribeToJwtBundlesResponse, SubscribeToX509BundlesRequest, SubscribeToX509BundlesResponse,
    SubscribeToX509sviDsRequest, SubscribeToX509sviDsResponse, X509Svid, X509SvidWithKey,
};
use nova_supervisor::identity::{DevCa, IssuedCertificate};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Service;
use tonic::{Code, Request, Response, Status};

/// What the agent says about a set of selectors.
#[derive(Clone)]
pub enum SvidResponse {
    /// All SVIDs, and the other trust domains that they are federated with.
    Svids(Vec<X509SvidWithKey>, Vec<String>),
    /// Nothing, as long as nothing else is said.
    Silent,
    /// The next SVID is being signed: whoever was told of one gets a message without any, and a new call gets nothing.
    Signing,
    /// The begin of a message, and the end of the stream. As long as this is said of anybody, all calls for SVIDs get it.
    Truncated,
    /// This status.
    Error(Code),
}

/// The agent. It stops with its value.
pub struct FakeSpireAgent {
    pub socket: PathBuf,
    /// Who signs the SVIDs.
    pub ca: DevCa,
    state: Arc<AgentState>,
    running: Mutex<Option<(oneshot::Sender<()>, JoinHandle<()>)>>,
}

struct AgentState {
    svids: Mutex<BTreeMap<String, watch::Sender<SvidResponse>>>,
    cas: watch::Sender<BTreeMap<String, Vec<u8>>>,
    keys: watch::Sender<BTreeMap<String, Vec<u8>>>,
    token: Mutex<Option<JwtSvid>>,
    /// The selectors of each call for SVIDs.
    requests: Mutex<Vec<String>>,
    connections: AtomicUsize,
}

impl FakeSpireAgent {
    /// Listens on `socket`, and trusts its own CA for `domain`.
    pub fn start(socket: &Path, domain: &str) -> Self {
        let ca = DevCa::generate().expect("a CA");
        let state = Arc::new(AgentState {
            svids: Mutex::default(),
            cas: watch::Sender::new(BTreeMap::from([(format!("spiffe://{domain}"), ca_der(&ca))])),
            keys: watch::Sender::default(),
            token: Mutex::default(),
            requests: Mutex::default(),
            connections: AtomicUsize::new(0),
        });
        let agent = Self { socket: socket.to_owned(), ca, state, running: Mutex::new(None) };
        agent.resume();
        agent
    }

    /// Ends every connection and closes the socket, as when the agent is killed.
    pub fn stop(&self) {
        if let Some((stop, thread)) = self.running.lock().expect("no panic").take() {
            drop(stop);
            thread.join().expect("no panic");
        }
        let _ = std::fs::remove_file(&self.socket);
    }

    /// Listens again; what was said is still said.
    pub fn resume(&self) {
        let (stop, stopped) = oneshot::channel();
        let (state, socket) = (Arc::clone(&self.state), self.socket.clone());
        let (ready_tx, ready_rx) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let listener = UnixListener::bind(socket).expect("a free path");
                ready_tx.send(()).expect("somebody waits");
                tokio::select! {
                    _ = stopped => {}
                    () = serve(listener, state) => {}
                }
            });
        });
        ready_rx.recv().expect("it listens");
        *self.running.lock().expect("no panic") = Some((stop, thread));
    }

    /// Says this about `selector`, such as `nova:pod_uid:pod-a`, now and to whoever asks later.
    pub fn set_response(&self, selector: &str, response: SvidResponse) {
        self.state.channel_for(selector).send_replace(response);
    }

    /// Gives these SVIDs to `selector`.
    pub fn set_svids(&self, selector: &str, svids: &[(&str, &IssuedCertificate)]) {
        let svids = svids.iter().map(|(id, issued)| svid_message(id, issued)).collect();
        self.set_response(selector, SvidResponse::Svids(svids, Vec::new()));
    }

    /// A fresh SVID of the agent's CA.
    pub fn issue(&self, id: &str) -> IssuedCertificate {
        crate::issue_cert(&self.ca, id, "workload.nova")
    }

    /// Says that these are all trust domains, each with its roots.
    pub fn set_bundles(&self, domains: &[(&str, Vec<u8>)]) {
        let domains = domains.iter().map(|(domain, roots)| (format!("spiffe://{domain}"), roots.clone()));
        self.state.cas.send_replace(domains.collect());
    }

    /// Says that tokens of `domain` are signed with these keys, a set of JWKs.
    pub fn set_jwt_bundle(&self, domain: &str, keys: &[u8]) {
        self.state.keys.send_replace(BTreeMap::from([(format!("spiffe://{domain}"), keys.to_vec())]));
    }

    /// Gives this token to the caller itself, as that of `id`.
    pub fn set_jwt_svid(&self, id: &str, token: &str) {
        let svid = JwtSvid { token: token.to_owned(), id: Some(spiffe_id_message(id)), ..JwtSvid::default() };
        *self.state.token.lock().expect("no panic") = Some(svid);
    }

    /// How often SVIDs were asked for.
    pub fn request_count(&self) -> usize {
        self.requests().len()
    }

    /// For which selectors, in that order.
    pub fn requests(&self) -> Vec<String> {
        self.state.requests.lock().expect("no panic").clone()
    }

    /// How many connections came.
    pub fn connection_count(&self) -> usize {
        self.state.connections.load(Ordering::Relaxed)
    }
}

impl Drop for FakeSpireAgent {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The certificate of a CA, as bundles have it.
pub fn ca_der(ca: &DevCa) -> Vec<u8> {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).expect("its own PEM").to_vec()
}

/// An SVID as the agent sends it.
pub fn svid_message(id: &str, issued: &IssuedCertificate) -> X509SvidWithKey {
    let leaf = issued.chain.first().expect("a leaf");
    let not_after = nova_supervisor::identity::not_after(leaf).expect("a certificate");
    let expires_at = not_after.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
    X509SvidWithKey {
        x509_svid: Some(X509Svid {
            cert_chain: issued.chain.iter().map(|der| der.to_vec()).collect(),
            id: Some(spiffe_id_message(id)),
            expires_at: i64::try_from(expires_at).expect("small"),
            hint: String::new(),
        }),
        x509_svid_key: issued.key_der().to_vec(),
    }
}

/// An ID as messages have it.
fn spiffe_id_message(id: &str) -> SpiffeId {
    let (trust_domain, path) = id.strip_prefix("spiffe://").and_then(|id| id.split_once('/')).expect("a SPIFFE ID");
    SpiffeId { trust_domain: trust_domain.to_owned(), path: format!("/{path}") }
}

impl AgentState {
    fn channel_for(&self, selector: &str) -> watch::Sender<SvidResponse> {
        let empty = || watch::Sender::new(SvidResponse::Svids(Vec::new(), Vec::new()));
        self.svids.lock().expect("no panic").entry(selector.to_owned()).or_insert_with(empty).clone()
    }
}

async fn serve(listener: UnixListener, state: Arc<AgentState>) {
    // Ended with this future.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.expect("accepted");
        state.connections.fetch_add(1, Ordering::Relaxed);
        let state = Arc::clone(&state);
        let handler = hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let state = Arc::clone(&state);
            async move {
                let mut service = DelegatedIdentityServer::new(IdentityService(Arc::clone(&state)));
                let truncate = request.uri().path().ends_with("SubscribeToX509SVIDs")
                    && state.svids.lock().expect("no panic").values().any(|response| matches!(*response.borrow(), SvidResponse::Truncated));
                if !truncate {
                    return Ok::<_, Infallible>(service.call(request).await?.map(|body| body.boxed_unsync()));
                }
                // A message of a thousand bytes, of which two come.
                let truncated = Full::new(Bytes::from_static(&[0, 0, 0, 3, 232, 10, 7]));
                let body = truncated.map_err(|never| match never {}).boxed_unsync();
                let response = hyper::Response::builder().header("content-type", "application/grpc").body(body);
                Ok(response.expect("a response"))
            }
        });
        connections.spawn(async move {
            // As servers in Go have it.
            let mut server = http2::Builder::new(TokioExecutor::new());
            let _ = server.max_concurrent_streams(None).serve_connection(TokioIo::new(stream), handler).await;
        });
    }
}

struct IdentityService(Arc<AgentState>);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Sends what `next` makes of each value, as long as somebody reads.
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
        let format_selector = |Selector { r#type, value }: &Selector| format!("{type}:{value}");
        let selectors: Vec<String> = request.into_inner().selectors.iter().map(format_selector).collect();
        let selectors = selectors.join(" ");
        let responses = self.0.channel_for(&selectors).subscribe();
        self.0.requests.lock().expect("no panic").push(selectors);
        let mut is_new = true;
        Ok(Response::new(watch_stream(responses, move |response| match response.clone() {
            SvidResponse::Svids(x509_svids, domains) => {
                is_new = false;
                let federates_with = domains.iter().map(|domain| format!("spiffe://{domain}")).collect();
                Some(Ok(SubscribeToX509sviDsResponse { x509_svids, federates_with }))
            }
            SvidResponse::Signing if !is_new => Some(Ok(SubscribeToX509sviDsResponse::default())),
            SvidResponse::Signing | SvidResponse::Silent | SvidResponse::Truncated => None,
            SvidResponse::Error(code) => Some(Err(Status::new(code, "as the test says"))),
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
        let by_pid = request.into_inner().pid > 0;
        let svid = self.0.token.lock().expect("no panic").clone().filter(|_| by_pid);
        let svid = svid.ok_or_else(|| Status::permission_denied("no identity issued"))?;
        Ok(Response::new(FetchJwtsviDsResponse { svids: vec![svid] }))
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
