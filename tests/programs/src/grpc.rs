//! Both ends of a bidirectional gRPC stream that echoes its messages. Proxies do not parse messages, so they are not
//! protobuf.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::sync::mpsc;

use crate::link::Duplex;
use crate::records::Records;
use crate::response::ResponseError;

/// The content type of a call.
pub(crate) const MEDIA_TYPE: &str = "application/grpc";
const STATUS: &str = "grpc-status";

/// The client's end of the messages of one call.
pub(crate) struct MessageSender(mpsc::UnboundedSender<Bytes>);

/// A request body that ends when its [`MessageSender`] is dropped.
pub(crate) struct MessageBody(mpsc::UnboundedReceiver<Bytes>);

/// Echoes the messages of every call on an HTTP/2 connection, and records each call.
pub(crate) async fn serve(stream: impl Duplex + 'static, records: Records) -> anyhow::Result<()> {
    let service = service_fn(move |request| std::future::ready(echo(request, &records)));
    Ok(Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await?)
}

fn echo(
    request: Request<Incoming>,
    records: &Records,
) -> hyper::http::Result<Response<impl Body<Data = Bytes, Error = hyper::Error> + use<>>> {
    let method = request.method().as_str();
    let target = request.uri().path();
    records.push(json!({"line": format!("{method} {target} HTTP/2"), "method": method, "target": target}));

    let mut trailers = HeaderMap::new();
    trailers.insert(STATUS, HeaderValue::from_static("0"));

    let body = request.into_body().with_trailers(std::future::ready(Some(Ok(trailers))));
    Response::builder().header(CONTENT_TYPE, MEDIA_TYPE).body(body)
}

/// Creates the body of a call.
pub(crate) fn channel() -> (MessageSender, MessageBody) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (MessageSender(sender), MessageBody(receiver))
}

impl MessageSender {
    /// Sends `count` messages, each `pause` after the echo of the previous one, and reads the status of the call.
    pub(crate) async fn exchange(
        self,
        response: Response<Incoming>,
        count: usize,
        pause: Duration,
    ) -> anyhow::Result<()> {
        let (head, mut body) = response.into_parts();
        check_status(&head.headers)?;

        for index in 0..count {
            if index > 0 && !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }

            let message = encode(format!("message {index}").as_bytes());
            // If the call has ended, the response says why.
            let _ = self.0.send(message.clone());

            let echoed = read_exactly(&mut body, message.len()).await?;
            ensure!(echoed == message, ResponseError::Corrupt);
        }

        drop(self);
        let rest = body.collect().await.context("failed to read the trailers")?;
        let trailers = rest.trailers().filter(|trailers| trailers.contains_key(STATUS));
        check_status(trailers.context(ResponseError::Corrupt)?)?;

        ensure!(rest.to_bytes().is_empty(), ResponseError::Corrupt);
        Ok(())
    }
}

/// Adds the prefix of an uncompressed message.
fn encode(payload: &[u8]) -> Bytes {
    let mut message = BytesMut::new();
    message.put_u8(0);
    message.put_u32(payload.len() as u32);
    message.put_slice(payload);
    message.freeze()
}

async fn read_exactly(body: &mut Incoming, len: usize) -> anyhow::Result<BytesMut> {
    let mut received = BytesMut::new();

    while received.len() < len {
        let frame = body.frame().await.context("the stream ended without a status")?;
        let frame = frame.context("failed to read a message")?;

        if let Some(trailers) = frame.trailers_ref() {
            check_status(trailers)?;
        }
        received.put_slice(frame.data_ref().context(ResponseError::Corrupt)?);
    }

    Ok(received)
}

/// Fails if `headers` have a status other than `OK`.
fn check_status(headers: &HeaderMap) -> anyhow::Result<()> {
    let Some(status) = headers.get(STATUS) else { return Ok(()) };
    let code = status.to_str()?.parse()?;

    ensure!(code == 0, ResponseError::Grpc(code));
    Ok(())
}

impl Body for MessageBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let message = std::task::ready!(self.0.poll_recv(cx));
        Poll::Ready(message.map(Frame::data).map(Ok))
    }
}
