//! One type for every kind of connection, so that code that carries bytes has no type parameters.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nova_daemon::guest::GuestStream;
use nova_daemon::sys;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

use crate::limits::circuit_breaker::DestinationPermit;
use crate::limits::links::LinkPermit;
use crate::limits::memory;
use crate::protocol::framing::deadline::LazyTimer;
use crate::tls::Callee;

/// A connection.
pub enum Stream {
    /// Plain TCP.
    Tcp(TcpStream),
    /// TCP to a destination outside, with its place among the endpoint's connections to it.
    Dialled(TcpStream, DestinationPermit),
    /// TLS that we terminate.
    TlsServer(Box<server::TlsStream<TcpStream>>),
    /// TLS of an app, which we answer in the place of its destination.
    Intercepted(Box<server::TlsStream<PrefixedStream>>),
    /// TLS that we originate, over TCP or over the tunnel of a parent proxy; with the workload at its end, if it leads to one.
    TlsClient(Box<client::TlsStream<Stream>>, Option<Arc<Callee>>),
    /// A guest, with the connection's place among those that its relay carries.
    Guest(Box<GuestStream>, LinkPermit),
}

/// Proof that bytes did not come out of TLS that was ended here. Only a connection gives one. Bytes without it came out
/// of TLS, and leave in TLS or not at all.
#[derive(Debug, Clone, Copy)]
pub struct PlaintextProof(());

impl Stream {
    /// The proof that bytes read from this connection came without TLS; `None` where TLS was answered.
    #[must_use]
    pub fn plaintext(&self) -> Option<PlaintextProof> {
        match self {
            Self::Tcp(_) | Self::Dialled(..) | Self::Guest(..) => Some(PlaintextProof(())),
            Self::TlsServer(_) | Self::Intercepted(_) | Self::TlsClient(..) => None,
        }
    }

    /// The protocol that the handshake agreed on.
    #[must_use]
    pub fn alpn(&self) -> Option<&[u8]> {
        match self {
            Self::TlsServer(tls) => tls.get_ref().1.alpn_protocol(),
            Self::Intercepted(tls) => tls.get_ref().1.alpn_protocol(),
            Self::TlsClient(tls, _) => tls.get_ref().1.alpn_protocol(),
            Self::Tcp(_) | Self::Dialled(..) | Self::Guest(..) => None,
        }
    }

    /// The certificate that the server presented, where we are the client of TLS.
    #[must_use]
    pub fn server_certificate(&self) -> Option<&CertificateDer<'static>> {
        let Self::TlsClient(tls, _) = self else { return None };
        tls.get_ref().1.peer_certificates()?.first()
    }

    /// The workload at the other end, where we have called one.
    #[must_use]
    pub fn callee(&self) -> Option<&Arc<Callee>> {
        let Self::TlsClient(_, callee) = self else { return None };
        callee.as_ref()
    }

    /// The other end's address, if the connection has one.
    #[must_use]
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        self.tcp()?.peer_addr().ok()
    }

    fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Tcp(tcp) | Self::Dialled(tcp, _) => Some(tcp),
            Self::TlsServer(tls) => Some(tls.get_ref().0),
            Self::TlsClient(tls, _) => tls.get_ref().0.tcp(),
            Self::Intercepted(tls) => tls.get_ref().0.inner.tcp(),
            Self::Guest(..) => None,
        }
    }

    /// How many bytes the kernel has still to deliver, which it forgets when the connection is reset. An end that is gone gets none.
    #[must_use]
    pub fn unsent_bytes(&self) -> u32 {
        let tcp = self.peer_addr().and_then(|_| self.tcp());
        tcp.map_or(0, |tcp| sys::unacked_bytes(tcp.as_fd()))
    }

    fn guest_mut(&mut self) -> Option<&mut GuestStream> {
        match self {
            Self::Guest(guest, _) => Some(guest),
            Self::Intercepted(tls) => tls.get_mut().0.inner.guest_mut(),
            Self::Tcp(_) | Self::Dialled(..) | Self::TlsServer(_) | Self::TlsClient(..) => None,
        }
    }

    /// Ends the connection so that the other side sees a reset, where its transport can say so.
    pub async fn abort(mut self) {
        if let Some(tcp) = self.tcp() {
            reset_on_close(tcp);
        }
        if let Some(GuestStream::Framed(framed)) = self.guest_mut() {
            // A guest that does not read must not hold us up: it then sees a cut, which it takes for a reset as well.
            let _ = tokio::time::timeout(Duration::from_millis(100), framed.abort()).await;
        }
    }
}

fn reset_on_close(tcp: &TcpStream) {
    // Fails only on a socket that is gone already.
    let _ = socket2::SockRef::from(tcp).set_linger(Some(Duration::ZERO));
}

/// Reads, and sends what TLS has to say by itself. That would otherwise wait for our next write, while a caller that
/// asks to negotiate again writes nothing until it is told no.
fn poll_read_tls<S: AsyncRead + AsyncWrite + Unpin>(
    tls: &mut server::TlsStream<S>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let read = Pin::new(&mut *tls).poll_read(cx, buf);
    if read.is_pending()
        && tls.get_ref().1.wants_write()
        && let Poll::Ready(Err(error)) = Pin::new(tls).poll_flush(cx)
    {
        return Poll::Ready(Err(error));
    }
    read
}

macro_rules! each {
    ($self:ident, $inner:ident => $call:expr) => {
        match $self.get_mut() {
            Stream::Tcp($inner) | Stream::Dialled($inner, _) => $call,
            Stream::TlsServer($inner) => $call,
            Stream::Intercepted($inner) => $call,
            Stream::TlsClient($inner, _) => $call,
            Stream::Guest($inner, _) => $call,
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(memory::poll_budget(cx))?;
        match self.get_mut() {
            Self::Tcp(tcp) | Self::Dialled(tcp, _) => Pin::new(tcp).poll_read(cx, buf),
            Self::TlsServer(tls) => poll_read_tls(tls, cx, buf),
            Self::Intercepted(tls) => poll_read_tls(tls, cx, buf),
            Self::TlsClient(tls, _) => Pin::new(tls).poll_read(cx, buf),
            Self::Guest(guest, _) => Pin::new(guest).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        each!(self, inner => Pin::new(inner).poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        each!(self, inner => Pin::new(inner).poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(inner) | Self::Dialled(inner, _) => inner.is_write_vectored(),
            Self::TlsServer(inner) => inner.is_write_vectored(),
            Self::Intercepted(inner) => inner.is_write_vectored(),
            Self::TlsClient(inner, _) => inner.is_write_vectored(),
            Self::Guest(inner, _) => inner.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, inner => Pin::new(inner).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, inner => Pin::new(inner).poll_shutdown(cx))
    }
}

/// A connection from which some bytes were read already. Reads give them again, first.
pub struct PrefixedStream {
    prefix: bytes::Bytes,
    inner: Stream,
    stall_timer: LazyTimer,
}

/// A peer that takes none of its waiting bytes for this long is gone. For TCP the kernel keeps that time as well.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(300);

impl PrefixedStream {
    /// Reads give `first`, then what comes from `inner`.
    #[must_use]
    pub fn new(prefix: bytes::Bytes, inner: Stream) -> Self {
        Self { prefix, inner, stall_timer: LazyTimer::default() }
    }

    /// The result of a write, or an error when the peer has taken nothing for too long.
    fn check_stall<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stall_timer.stop();
            return written;
        }
        self.stall_timer.start(WRITE_STALL_TIMEOUT);
        self.stall_timer.poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    /// What was read already and not consumed yet.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// As [`Stream::callee`].
    #[must_use]
    pub fn callee(&self) -> Option<&Arc<Callee>> {
        self.inner.callee()
    }

    /// As [`Stream::alpn`].
    #[must_use]
    pub fn alpn(&self) -> Option<&[u8]> {
        self.inner.alpn()
    }

    /// As [`Stream::plaintext`].
    #[must_use]
    pub fn plaintext(&self) -> Option<PlaintextProof> {
        self.inner.plaintext()
    }

    /// The bytes not consumed yet, and the connection.
    #[must_use]
    pub fn into_parts(self) -> (bytes::Bytes, Stream) {
        (self.prefix, self.inner)
    }

    /// Whether dropping the connection sends a reset. For plain TCP only: over TLS, a good end is said in TLS.
    pub fn set_reset_on_drop(&self, reset: bool) {
        if let Stream::Tcp(tcp) = &self.inner {
            // Fails only on a socket that is gone already.
            let _ = socket2::SockRef::from(tcp).set_linger(reset.then_some(Duration::ZERO));
        }
    }

    /// As [`Stream::abort`].
    pub async fn abort(self) {
        self.inner.abort().await;
    }
}

impl From<Stream> for PrefixedStream {
    /// Nothing was read yet.
    fn from(inner: Stream) -> Self {
        Self::new(bytes::Bytes::new(), inner)
    }
}

impl AsyncRead for PrefixedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.prefix.is_empty() {
            return Pin::new(&mut this.inner).poll_read(cx, buf);
        }
        let chunk = this.prefix.split_to(this.prefix.len().min(buf.remaining()));
        buf.put_slice(&chunk);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PrefixedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.inner).poll_write(cx, buf);
        this.check_stall(cx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.inner).poll_write_vectored(cx, bufs);
        this.check_stall(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.inner).poll_flush(cx);
        this.check_stall(cx, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.inner).poll_shutdown(cx);
        this.check_stall(cx, result)
    }
}
