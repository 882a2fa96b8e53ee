//! Adapts kubelet connections for tonic.
//!
//! The kubelet sends the socket path as `:authority`, which h2 rejects. Each socket has a single server, so the value
//! can be rewritten to any valid name.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use nova_daemon::net::authority_rewrite::AuthorityRewriter;
use nova_daemon::net::unix::{UnixListener, UnixStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_stream::Stream;
use tonic::transport::server::Connected;

/// A kubelet connection whose requests are rewritten to have a valid `:authority`.
pub(crate) struct KubeletStream {
    stream: UnixStream,
    names: AuthorityRewriter,
}

/// The stream of connections accepted on a listener.
pub(crate) struct KubeletListener(pub(crate) UnixListener);

impl Stream for KubeletListener {
    type Item = io::Result<KubeletStream>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let accepted = ready!(self.0.poll_accept(cx)).and_then(UnixStream::new);
        Poll::Ready(Some(accepted.map(|stream| KubeletStream { stream, names: AuthorityRewriter::rewrite_all() })))
    }
}

impl Connected for KubeletStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for KubeletStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        this.names.rewrite(&mut buf.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for KubeletStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
