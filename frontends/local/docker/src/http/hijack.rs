//! Connections that carry a process's streams after the response's headers ("Hijacking" in Docker's API).

use std::io::{self, Cursor, ErrorKind};
use std::os::fd::AsFd;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use nova_daemon::net::unix::UnixStream;
use nova_daemon::sys::unacked_bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::frames::OutputFormat;
use super::request::Request;
use super::stream::{Chunk, QUEUE_LEN, respond};

/// Time allowed for a client to read the headers, and to close after the end of the output.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A stream that is available once its response has been sent.
pub(crate) enum PendingStream {
    Upgrade(OnUpgrade),
    /// The client has not asked for an upgrade, so it gets the output as a body and sends no input.
    Body(mpsc::Sender<Chunk>),
}

/// Both directions of a hijacked connection.
pub(crate) struct ClientStream {
    pub(crate) input: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) output: ClientOutput,
}

/// The direction to the client.
pub(crate) enum ClientOutput {
    Socket(WriteHalf<UnixStream>),
    Body(mpsc::Sender<Chunk>),
}

/// Returns the response to `request`, and the stream that follows it.
pub(crate) fn hijack(request: Request, format: OutputFormat) -> (Response, PendingStream) {
    let Some(upgrade) = request.upgrade else {
        let (sender, chunks) = mpsc::channel(QUEUE_LEN);
        return (respond(format.content_type(), None, chunks), PendingStream::Body(sender));
    };

    let headers = [(CONTENT_TYPE, format.content_type()), (CONNECTION, "Upgrade"), (UPGRADE, "tcp")];
    ((StatusCode::SWITCHING_PROTOCOLS, headers).into_response(), PendingStream::Upgrade(upgrade))
}

impl PendingStream {
    pub(crate) async fn open(self) -> io::Result<ClientStream> {
        let upgraded = match self {
            Self::Upgrade(upgrade) => upgrade.await.map_err(io::Error::other)?,
            Self::Body(body) => {
                return Ok(ClientStream { input: Box::new(tokio::io::empty()), output: ClientOutput::Body(body) });
            }
        };

        let parts = upgraded.downcast::<TokioIo<UnixStream>>().map_err(|_| io::Error::other("not a Unix socket"))?;
        let socket = parts.io.into_inner();

        // docker-py loses output that it reads together with the headers.
        let _ = timeout(CLIENT_TIMEOUT, wait_until_read(&socket)).await;

        let (reader, writer) = tokio::io::split(socket);
        let input = Box::new(Cursor::new(parts.read_buf).chain(reader));
        Ok(ClientStream { input, output: ClientOutput::Socket(writer) })
    }
}

async fn wait_until_read(socket: &UnixStream) {
    while unacked_bytes(socket.as_fd()) > 0 {
        sleep(POLL_INTERVAL).await;
    }
}

impl ClientStream {
    /// Ends the output. Closing a socket with unread input would make the client's last read fail instead.
    pub(crate) async fn finish(mut self) {
        if let ClientOutput::Socket(writer) = &mut self.output
            && writer.shutdown().await.is_ok()
        {
            let _ = timeout(CLIENT_TIMEOUT, tokio::io::copy(&mut self.input, &mut tokio::io::sink())).await;
        }
    }
}

impl ClientOutput {
    pub(crate) async fn send(&mut self, data: Vec<u8>) -> io::Result<()> {
        match self {
            Self::Socket(writer) => writer.write_all(&data).await,
            Self::Body(body) => body.send(Ok(data)).await.map_err(|_| ErrorKind::BrokenPipe.into()),
        }
    }
}
