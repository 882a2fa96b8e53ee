//! Response bodies that a thread produces piece by piece.

use std::io::{self, ErrorKind, Write};
use std::task::Poll;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream::poll_fn;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::error::Result;

pub(crate) const JSON: &str = "application/json";
/// The chunks by which a producer can be ahead of its client.
pub(super) const QUEUE_LEN: usize = 4;

/// A piece of a body. An error aborts the response, so that the client does not take it for complete.
pub(super) type Chunk = Result<Vec<u8>>;

/// The producer's end of a body. Its methods block, and fail once the client has gone.
pub(crate) struct BodySender(mpsc::Sender<Chunk>);

/// Responds at once, with a body that `produce` writes on another thread.
pub(crate) fn stream(
    content_type: &'static str,
    produce: impl FnOnce(&BodySender) -> Result<()> + Send + 'static,
) -> Response {
    respond(content_type, None, spawn_producer(produce))
}

/// Like [`stream`], but waits for the first chunk, so that an earlier failure has an HTTP status.
pub(crate) fn try_stream(
    content_type: &'static str,
    produce: impl FnOnce(&BodySender) -> Result<()> + Send + 'static,
) -> Result<Response> {
    let mut chunks = spawn_producer(produce);
    let first = chunks.blocking_recv().transpose()?;
    Ok(respond(content_type, first, chunks))
}

fn spawn_producer(produce: impl FnOnce(&BodySender) -> Result<()> + Send + 'static) -> mpsc::Receiver<Chunk> {
    let (sender, chunks) = mpsc::channel(QUEUE_LEN);
    spawn_blocking(move || {
        let body = BodySender(sender);
        if let Err(error) = produce(&body) {
            let _is_gone = body.0.blocking_send(Err(error));
        }
    });

    chunks
}

pub(super) fn respond(
    content_type: &'static str,
    mut first: Option<Vec<u8>>,
    mut rest: mpsc::Receiver<Chunk>,
) -> Response {
    let chunks = poll_fn(move |cx| match first.take() {
        Some(chunk) => Poll::Ready(Some(Ok(chunk))),
        None => rest.poll_recv(cx),
    });
    ([(CONTENT_TYPE, content_type)], Body::from_stream(chunks)).into_response()
}

impl BodySender {
    pub(crate) fn send(&self, chunk: Vec<u8>) -> io::Result<()> {
        self.0.blocking_send(Ok(chunk)).map_err(|_| ErrorKind::BrokenPipe.into())
    }

    /// Sends one line of JSON as one chunk, which some clients rely on.
    pub(crate) fn send_json(&self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.send(line)
    }

    /// Fails if the client has gone.
    pub(crate) fn check_open(&self) -> io::Result<()> {
        if self.0.is_closed() { Err(ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}

impl Write for &BodySender {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.send(data.to_vec())?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.check_open()
    }
}
