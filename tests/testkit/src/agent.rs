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
use nova_supervisor::identity::{DevCa, Issued};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Service;
use tonic::{Code, Request, Response, Status};

/// What the agent says about a set of selectors.
#[derive(Clone)]
pub enum Said {
    /// All SVIDs, and the other trust domains that they are federated with.
    Svids(Vec<X509SvidWithKey>, Vec<String>),
    /// Nothing, as long as nothing else is said.
    Silence,
    /// The next SVID is being signed: whoever was told of one gets a message without any, and a new call gets nothing.
    Signing,
    /// The begin of a message, and the end of the stream. As long as this is said of anybody, all calls for SVIDs get it.
    Half,
    /// This status.
    Refusal(Code),
}

/// The agent. It stops with its value.
pub struct Agent {
    pub socket: PathBuf,
    /// Who signs the SVIDs.
    pub ca: DevCa,
    said: Arc<Sayings>,
    running: Mutex<Option<(oneshot::Sender<()>, JoinHandle<()>)>>,
}

struct Sayings {
    svids: Mutex<BTreeMap<String, watch::Sender<Said>>>,
    cas: watch::Sender<BTreeMap<String, Vec<u8>>>,
    keys: watch::Sender<BTreeMap<String, Vec<u8>>>,
    token: Mutex<Option<JwtSvid>>,
    /// The selectors of each call for SVIDs.
    asked: Mutex<Vec<String>>,
    connections: AtomicUsize,
}

impl Agent {
    /// Listens on `socket`, and trusts its own CA for `domain`.
    pub fn start(socket: &Path, domain: &str) -> Self {
        let ca = DevCa::generate().expect("a CA");
        let said = Arc::new(Sayings {
            svids: Mutex::default(),
            cas: watch::Sender::new(BTreeMap::from([(format!("spiffe://{domain}"), der(&ca))])),
            keys: watch::Sender::default(),
            token: Mutex::default(),
            asked: Mutex::default(),
            connections: AtomicUsize::new(0),
        });
        let agent = Self { socket: socket.to_owned(), ca, said, running: Mutex::new(None) };
        agent.start_again();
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
    pub fn start_again(&self) {
        let (stop, stopped) = oneshot::channel();
        let (said, socket) = (Arc::clone(&self.said), self.socket.clone());
        let (ready, is_ready) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let listener = UnixListener::bind(socket).expect("a free path");
                ready.send(()).expect("somebody waits");
                tokio::select! {
                    _ = stopped => {}
                    () = serve(listener, said) => {}
                }
            });
        });
        is_ready.recv().expect("it listens");
        *self.running.lock().expect("no panic") = Some((stop, thread));
    }

    /// Says this about `selector`, such as `nova:pod_uid:pod-a`, now and to whoever asks later.
    pub fn say(&self, selector: &str, said: Said) {
        self.said.about(selector).send_replace(said);
    }

    /// Gives these SVIDs to `selector`.
    pub fn give(&self, selector: &str, svids: &[(&str, &Issued)]) {
        let svids = svids.iter().map(|(id, issued)| message(id, issued)).collect();
        self.say(selector, Said::Svids(svids, Vec::new()));
    }

    /// A fresh SVID of the agent's CA.
    pub fn issue(&self, id: &str) -> Issued {
        crate::issue(&self.ca, id, "workload.nova")
    }

    /// Says that these are all trust domains, each with its roots.
    pub fn trust(&self, domains: &[(&str, Vec<u8>)]) {
        let domains = domains.iter().map(|(domain, roots)| (format!("spiffe://{domain}"), roots.clone()));
        self.said.cas.send_replace(domains.collect());
    }

    /// Says that tokens of `domain` are signed with these keys, a set of JWKs.
    pub fn trust_keys(&self, domain: &str, keys: &[u8]) {
        self.said.keys.send_replace(BTreeMap::from([(format!("spiffe://{domain}"), keys.to_vec())]));
    }

    /// Gives this token to the caller itself, as that of `id`.
    pub fn give_token(&self, id: &str, token: &str) {
        let svid = JwtSvid { token: token.to_owned(), id: Some(named(id)), ..JwtSvid::default() };
        *self.said.token.lock().expect("no panic") = Some(svid);
    }

    /// How often SVIDs were asked for.
    pub fn calls(&self) -> usize {
        self.asked().len()
    }

    /// For which selectors, in that order.
    pub fn asked(&self) -> Vec<String> {
        self.said.asked.lock().expect("no panic").clone()
    }

    /// How many connections came.
    pub fn connections(&self) -> usize {
        self.said.connections.load(Ordering::Relaxed)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The certificate of a CA, as bundles have it.
pub fn der(ca: &DevCa) -> Vec<u8> {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).expect("its own PEM").to_vec()
}

/// An SVID as the agent sends it.
pub fn message(id: &str, issued: &Issued) -> X509SvidWithKey {
    let leaf = issued.chain.first().expect("a leaf");
    let ends = nova_supervisor::identity::not_after(leaf).expect("a certificate");
    let expires_at = ends.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
    X509SvidWithKey {
        x509_svid: Some(X509Svid {
            cert_chain: issued.chain.iter().map(|der| der.to_vec()).collect(),
            id: Some(named(id)),
            expires_at: i64::try_from(expires_at).expect("small"),
            hint: String::new(),
        }),
        x509_svid_key: issued.key_der().to_vec(),
    }
}

/// An ID as messages have it.
fn named(id: &str) -> SpiffeId {
    let (trust_domain, path) = id.strip_prefix("spiffe://").and_then(|id| id.split_once('/')).expect("a SPIFFE ID");
    SpiffeId { trust_domain: trust_domain.to_owned(), path: format!("/{path}") }
}

impl Sayings {
    fn about(&self, selector: &str) -> watch::Sender<Said> {
        let nothing = || watch::Sender::new(Said::Svids(Vec::new(), Vec::new()));
        self.svids.lock().expect("no panic").entry(selector.to_owned()).or_insert_with(nothing).clone()
    }
}

async fn serve(listener: UnixListener, said: Arc<Sayings>) {
    // Ended with this future.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.expect("accepted");
        said.connections.fetch_add(1, Ordering::Relaxed);
        let said = Arc::clone(&said);
        let answer = hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let said = Arc::clone(&said);
            async move {
                let mut service = DelegatedIdentityServer::new(Answers(Arc::clone(&said)));
                let is_half = request.uri().path().ends_with("SubscribeToX509SVIDs")
                    && said.svids.lock().expect("no panic").values().any(|said| matches!(*said.borrow(), Said::Half));
                if !is_half {
                    return Ok::<_, Infallible>(service.call(request).await?.map(|body| body.boxed_unsync()));
                }
                // A message of a thousand bytes, of which two come.
                let half = Full::new(Bytes::from_static(&[0, 0, 0, 3, 232, 10, 7]));
                let body = half.map_err(|never| match never {}).boxed_unsync();
                let response = hyper::Response::builder().header("content-type", "application/grpc").body(body);
                Ok(response.expect("a response"))
            }
        });
        connections.spawn(async move {
            // As servers in Go have it.
            let mut server = http2::Builder::new(TokioExecutor::new());
            let _ = server.max_concurrent_streams(None).serve_connection(TokioIo::new(stream), answer).await;
        });
    }
}

struct Answers(Arc<Sayings>);

type Messages<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Sends what `next` makes of each value, as long as somebody reads.
fn follow<V, T>(
    mut values: watch::Receiver<V>,
    mut next: impl FnMut(&V) -> Option<Result<T, Status>> + Send + 'static,
) -> Messages<T>
where
    V: Send + Sync + 'static,
    T: Send + 'static,
{
    let (messages, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let message = next(&values.borrow_and_update());
            if let Some(message) = message {
                let is_last = message.is_err();
                if messages.send(message).await.is_err() || is_last {
                    return;
                }
            }
            tokio::select! {
                changed = values.changed() => if changed.is_err() { return },
                () = messages.closed() => return,
            }
        }
    });
    Box::pin(ReceiverStream::new(stream))
}

#[tonic::async_trait]
impl DelegatedIdentity for Answers {
    type SubscribeToX509SVIDsStream = Messages<SubscribeToX509sviDsResponse>;
    type SubscribeToX509BundlesStream = Messages<SubscribeToX509BundlesResponse>;
    type SubscribeToJWTBundlesStream = Messages<SubscribeToJwtBundlesResponse>;

    async fn subscribe_to_x509svi_ds(
        &self,
        request: Request<SubscribeToX509sviDsRequest>,
    ) -> Result<Response<Self::SubscribeToX509SVIDsStream>, Status> {
        let shown = |Selector { r#type, value }: &Selector| format!("{type}:{value}");
        let selectors: Vec<String> = request.into_inner().selectors.iter().map(shown).collect();
        let selectors = selectors.join(" ");
        let said = self.0.about(&selectors).subscribe();
        self.0.asked.lock().expect("no panic").push(selectors);
        let mut is_new = true;
        Ok(Response::new(follow(said, move |said| match said.clone() {
            Said::Svids(x509_svids, domains) => {
                is_new = false;
                let federates_with = domains.iter().map(|domain| format!("spiffe://{domain}")).collect();
                Some(Ok(SubscribeToX509sviDsResponse { x509_svids, federates_with }))
            }
            Said::Signing if !is_new => Some(Ok(SubscribeToX509sviDsResponse::default())),
            Said::Signing | Said::Silence | Said::Half => None,
            Said::Refusal(code) => Some(Err(Status::new(code, "as the test says"))),
        })))
    }

    async fn subscribe_to_x509_bundles(
        &self,
        _: Request<SubscribeToX509BundlesRequest>,
    ) -> Result<Response<Self::SubscribeToX509BundlesStream>, Status> {
        let answer = |cas: &BTreeMap<String, Vec<u8>>| {
            Some(Ok(SubscribeToX509BundlesResponse { ca_certificates: cas.clone().into_iter().collect() }))
        };
        Ok(Response::new(follow(self.0.cas.subscribe(), answer)))
    }

    async fn fetch_jwtsvi_ds(
        &self,
        request: Request<FetchJwtsviDsRequest>,
    ) -> Result<Response<FetchJwtsviDsResponse>, Status> {
        let is_own = request.into_inner().pid > 0;
        let svid = self.0.token.lock().expect("no panic").clone().filter(|_| is_own);
        let svid = svid.ok_or_else(|| Status::permission_denied("no identity issued"))?;
        Ok(Response::new(FetchJwtsviDsResponse { svids: vec![svid] }))
    }

    async fn subscribe_to_jwt_bundles(
        &self,
        _: Request<SubscribeToJwtBundlesRequest>,
    ) -> Result<Response<Self::SubscribeToJWTBundlesStream>, Status> {
        let answer = |keys: &BTreeMap<String, Vec<u8>>| {
            Some(Ok(SubscribeToJwtBundlesResponse { bundles: keys.clone().into_iter().collect() }))
        };
        Ok(Response::new(follow(self.0.keys.subscribe(), answer)))
    }
}
