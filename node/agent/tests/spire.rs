//! A fake SPIRE agent that issues an SVID for any selectors and records each request.
#![allow(unreachable_pub, reason = "module of a test binary")]

use std::path::Path;
use std::sync::{Arc, Mutex};

use nova_proto::delegated_identity::delegated_identity_server::{DelegatedIdentity, DelegatedIdentityServer};
use nova_proto::delegated_identity::{
    FetchJwtsviDsRequest, FetchJwtsviDsResponse, JwtSvid, Selector, SubscribeToJwtBundlesRequest,
    SubscribeToJwtBundlesResponse, SubscribeToX509BundlesRequest, SubscribeToX509BundlesResponse,
    SubscribeToX509sviDsRequest, SubscribeToX509sviDsResponse, X509SvidWithKey,
};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Status};

type ResponseStream<T> = ReceiverStream<Result<T, Status>>;
type Sender<T> = mpsc::Sender<Result<T, Status>>;

#[derive(Clone, Default)]
pub struct FakeSpireAgent(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    requests: Vec<String>,
    /// Senders that keep the SVID streams open.
    svids: Vec<Sender<SubscribeToX509sviDsResponse>>,
    /// Senders that keep the bundle streams open.
    bundles: Vec<Box<dyn Send>>,
}

impl FakeSpireAgent {
    pub fn start(socket: &Path) -> Self {
        let spire = Self::default();
        let incoming = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
        let service = DelegatedIdentityServer::new(spire.clone());
        tokio::spawn(async move {
            let _result = tonic::transport::Server::builder().serve_with_incoming(service, incoming).await;
        });
        spire
    }

    /// Returns the selectors of each SVID request received so far.
    pub fn requests(&self) -> Vec<String> {
        self.0.lock().unwrap().requests.clone()
    }

    /// Ends all SVID streams with `status`.
    pub async fn fail(&self, status: Status) {
        let streams = std::mem::take(&mut self.0.lock().unwrap().svids);
        for stream in streams {
            stream.send(Err(status.clone())).await.unwrap();
        }
    }

    fn record_request(&self, selectors: &[Selector]) -> String {
        let texts: Vec<_> =
            selectors.iter().map(|selector| format!("{}:{}", selector.r#type, selector.value)).collect();
        let text = texts.join(" ");
        self.0.lock().unwrap().requests.push(text.clone());
        text
    }

    fn bundle_response<T: Send + 'static>(&self, first: T) -> Response<ResponseStream<T>> {
        let (sender, stream) = open_stream(first);
        self.0.lock().unwrap().bundles.push(Box::new(sender));
        Response::new(stream)
    }
}

/// Creates a stream that yields `first` and stays open until its sender is dropped.
fn open_stream<T>(first: T) -> (Sender<T>, ResponseStream<T>) {
    let (sender, receiver) = mpsc::channel(4);
    assert!(sender.try_send(Ok(first)).is_ok(), "channel is full");
    (sender, ReceiverStream::new(receiver))
}

#[tonic::async_trait]
impl DelegatedIdentity for FakeSpireAgent {
    type SubscribeToX509SVIDsStream = ResponseStream<SubscribeToX509sviDsResponse>;
    type SubscribeToX509BundlesStream = ResponseStream<SubscribeToX509BundlesResponse>;
    type SubscribeToJWTBundlesStream = ResponseStream<SubscribeToJwtBundlesResponse>;

    async fn subscribe_to_x509svi_ds(
        &self,
        request: Request<SubscribeToX509sviDsRequest>,
    ) -> Result<Response<Self::SubscribeToX509SVIDsStream>, Status> {
        let selectors = self.record_request(&request.into_inner().selectors);
        let svid = X509SvidWithKey { x509_svid: None, x509_svid_key: format!("key of {selectors}").into_bytes() };
        let (sender, stream) =
            open_stream(SubscribeToX509sviDsResponse { x509_svids: vec![svid], federates_with: Vec::new() });
        self.0.lock().unwrap().svids.push(sender);
        Ok(Response::new(stream))
    }

    async fn subscribe_to_x509_bundles(
        &self,
        _: Request<SubscribeToX509BundlesRequest>,
    ) -> Result<Response<Self::SubscribeToX509BundlesStream>, Status> {
        let ca_certificates = [("spiffe://nova.test".to_owned(), b"roots".to_vec())].into();
        Ok(self.bundle_response(SubscribeToX509BundlesResponse { ca_certificates }))
    }

    async fn fetch_jwtsvi_ds(
        &self,
        request: Request<FetchJwtsviDsRequest>,
    ) -> Result<Response<FetchJwtsviDsResponse>, Status> {
        let selectors = self.record_request(&request.into_inner().selectors);
        let svid = JwtSvid { token: format!("token of {selectors}"), ..JwtSvid::default() };
        Ok(Response::new(FetchJwtsviDsResponse { svids: vec![svid] }))
    }

    async fn subscribe_to_jwt_bundles(
        &self,
        _: Request<SubscribeToJwtBundlesRequest>,
    ) -> Result<Response<Self::SubscribeToJWTBundlesStream>, Status> {
        let bundles = [("spiffe://nova.test".to_owned(), b"keys".to_vec())].into();
        Ok(self.bundle_response(SubscribeToJwtBundlesResponse { bundles }))
    }
}
