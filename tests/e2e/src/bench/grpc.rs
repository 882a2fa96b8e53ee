//! A client and a server for one unary gRPC method. Proxies do not parse messages, so both sides send constant bytes.

use std::convert::Infallible;

use anyhow::ensure;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, TE};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nova_programs::link::Duplex;

use super::client::with_timeout;
use super::target::Target;

/// A length-prefixed protobuf message with one string field.
const MESSAGE: &[u8] = b"\0\0\0\0\x19\x0a\x17order 42, paid, 3 items";

/// An HTTP/2 connection, shared by its clones.
#[derive(Clone)]
pub(super) struct GrpcClient {
    sender: SendRequest<Full<Bytes>>,
    uri: Uri,
}

impl GrpcClient {
    pub(super) async fn connect(target: &Target) -> anyhow::Result<Self> {
        let stream = TokioIo::new(with_timeout(target.connect()).await?);
        let (sender, connection) = handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        Ok(Self { sender, uri: target.request.parse()? })
    }

    /// Makes one call, which must return the message and the status `OK`.
    pub(super) async fn call(&mut self) -> anyhow::Result<()> {
        let request = Request::post(&self.uri).header(CONTENT_TYPE, "application/grpc").header(TE, "trailers");
        with_timeout(async {
            let (head, body) = self.sender.send_request(request.body(MESSAGE.into())?).await?.into_parts();
            let body = body.collect().await?;
            let is_ok =
                body.trailers().and_then(|trailers| trailers.get("grpc-status")).is_some_and(|code| code == "0");
            ensure!(is_ok && body.to_bytes() == MESSAGE, "gRPC call failed: {head:?}");
            Ok(())
        })
        .await
    }
}

/// Echoes the message of every call on an HTTP/2 connection.
pub(super) async fn serve(stream: impl Duplex + 'static) -> anyhow::Result<()> {
    let echo = service_fn(|request: Request<Incoming>| async {
        let message = request.into_body().collect().await?.to_bytes();
        let trailers = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]);
        let body = Full::new(message).with_trailers(std::future::ready(Some(Ok::<_, Infallible>(trailers))));
        // `map_frame` hides the length, because gRPC servers send no `content-length`.
        anyhow::Ok(Response::builder().header(CONTENT_TYPE, "application/grpc").body(body.map_frame(|frame| frame))?)
    });
    Ok(Builder::new(TokioExecutor::new()).auto_date_header(false).serve_connection(TokioIo::new(stream), echo).await?)
}
