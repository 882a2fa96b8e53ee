//! A single stream type for all transports, so that the proxy code needs no type parameters.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use nova_daemon::guest::GuestStream;
use nova_daemon::sys;
use nova_framing::deadline::LazyTimer;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

use super::liveness::{PeerMonitor, SendBacklog};
use super::outbound::set_socket_options;
use super::tls_records::RecordReader;
use crate::limits::addresses::Address;
use crate::limits::circuit_breaker::{Destination, DestinationPermit};
use crate::limits::links::LinkPermit;
use crate::limits::memory;
use crate::tls::{Callee, mark_certificate_rejection};

/// A connection over any supported transport.
pub enum Stream {
    Tcp(TcpStream),
    /// TCP to an upstream, with its reservation against the endpoint's limit for that destination, and the address that
    /// audit records show.
    Dialled(TcpStream, Arc<DestinationPermit>, Arc<Address>),
    /// TLS terminated by the supervisor.
    TlsServer(Box<RecordReader<server::TlsStream<TcpStream>>>),
    /// An app's outbound TLS, terminated by the supervisor in place of the destination.
    Intercepted(Box<RecordReader<server::TlsStream<PrefixedStream>>>),
    /// TLS originated by the supervisor, over TCP or a parent proxy's tunnel. Includes the callee if it has an SVID.
    TlsClient(Box<RecordReader<client::TlsStream<Stream>>>, Option<Arc<Callee>>),
    /// A connection to a guest, with its reservation against the relay's connection limit.
    Guest(Box<GuestStream>, LinkPermit),
}

/// Proof that data was not decrypted from a TLS session terminated here.
///
/// Only a [`Stream`] can produce one. Without it, data must be treated as decrypted and may only be forwarded over TLS.
#[derive(Debug, Clone, Copy)]
pub struct PlaintextProof(());

impl Stream {
    /// Returns a [`PlaintextProof`], or `None` if this is a TLS stream.
    pub fn plaintext(&self) -> Option<PlaintextProof> {
        match self {
            Self::Tcp(_) | Self::Dialled(..) | Self::Guest(..) => Some(PlaintextProof(())),
            Self::TlsServer(_) | Self::Intercepted(_) | Self::TlsClient(..) => None,
        }
    }

    pub fn alpn(&self) -> Option<&[u8]> {
        match self {
            Self::TlsServer(tls) => tls.get_ref().1.alpn_protocol(),
            Self::Intercepted(tls) => tls.get_ref().1.alpn_protocol(),
            Self::TlsClient(tls, _) => tls.get_ref().1.alpn_protocol(),
            Self::Tcp(_) | Self::Dialled(..) | Self::Guest(..) => None,
        }
    }

    /// Returns the server's leaf certificate on a TLS client stream.
    pub fn server_certificate(&self) -> Option<&CertificateDer<'static>> {
        let Self::TlsClient(tls, _) = self else { return None };
        tls.get_ref().1.peer_certificates()?.first()
    }

    /// Returns the callee, if this is a TLS client stream to a server that was verified by its SPIFFE ID.
    pub fn callee(&self) -> Option<&Arc<Callee>> {
        let Self::TlsClient(_, callee) = self else { return None };
        callee.as_ref()
    }

    /// Returns the upstream address that was dialed, if this is an egress connection.
    pub(crate) fn address(&self) -> Option<&Arc<Address>> {
        match self {
            Self::Dialled(.., address) => Some(address),
            Self::TlsClient(tls, _) => tls.get_ref().0.address(),
            _ => None,
        }
    }

    /// Returns the destination against whose limit the connection counts, if this is an egress connection.
    pub(crate) fn destination(&self) -> Option<&Arc<Destination>> {
        match self {
            Self::Dialled(_, permit, _) => permit.destination(),
            Self::TlsClient(tls, _) => tls.get_ref().0.destination(),
            _ => None,
        }
    }

    fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Tcp(tcp) | Self::Dialled(tcp, ..) => Some(tcp),
            Self::TlsServer(tls) => Some(tls.get_ref().0),
            Self::TlsClient(tls, _) => tls.get_ref().0.tcp(),
            Self::Intercepted(tls) => tls.get_ref().0.inner.tcp(),
            Self::Guest(..) => None,
        }
    }

    /// Returns the number of bytes in the kernel's send queue, which a reset would discard. Returns 0 if the peer has
    /// disconnected.
    pub(crate) fn unsent_bytes(&self) -> u32 {
        let tcp = self.tcp().filter(|tcp| tcp.peer_addr().is_ok());
        tcp.map_or(0, |tcp| sys::unacked_bytes(tcp.as_fd()))
    }

    /// Returns the error that has ended a TCP connection, which reads and writes then no longer report.
    pub(crate) fn take_error(&self) -> Option<io::Error> {
        self.tcp()?.take_error().unwrap_or_else(Some)
    }

    fn guest_mut(&mut self) -> Option<&mut GuestStream> {
        match self {
            Self::Guest(guest, _) => Some(guest),
            Self::Intercepted(tls) => tls.get_mut().0.inner.guest_mut(),
            Self::Tcp(_) | Self::Dialled(..) | Self::TlsServer(_) | Self::TlsClient(..) => None,
        }
    }

    /// Closes the connection with a reset, if the transport supports one.
    pub async fn abort(mut self) {
        if let Some(tcp) = self.tcp() {
            set_reset_on_close(tcp, true);
        }
        if let Some(GuestStream::Framed(framed)) = self.guest_mut() {
            // Do not block on a guest that is not reading. It will see a truncated stream, which it also treats as a
            // reset.
            let _ = tokio::time::timeout(Duration::from_millis(100), framed.abort()).await;
        }
    }
}

/// Writes all of `bytes` and flushes them.
pub(crate) async fn write_and_flush(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

fn set_reset_on_close(tcp: &TcpStream, reset: bool) {
    // Fails only if the socket is already dead.
    let _ = socket2::SockRef::from(tcp).set_linger(reset.then_some(Duration::ZERO));
}

/// Reads from a TLS stream and flushes any records that rustls has queued on its own.
///
/// These would otherwise wait for the next write, but a client that requests renegotiation sends nothing until it
/// receives the alert.
fn poll_read_tls<S: AsyncRead + AsyncWrite + Unpin>(
    tls: &mut RecordReader<server::TlsStream<S>>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let read = tls.poll_read_records(cx, buf);
    if read.is_pending()
        && tls.get_ref().1.wants_write()
        && let Poll::Ready(Err(error)) = Pin::new(&mut **tls).poll_flush(cx)
    {
        return Poll::Ready(Err(error));
    }

    read
}

macro_rules! delegate {
    ($self:ident, $inner:ident => $call:expr) => {
        match $self.get_mut() {
            Stream::Tcp($inner) | Stream::Dialled($inner, ..) => $call,
            Stream::TlsServer(tls) => {
                let $inner = &mut ***tls;
                $call
            }
            Stream::Intercepted(tls) => {
                let $inner = &mut ***tls;
                $call
            }
            Stream::TlsClient(tls, _) => {
                let $inner = &mut ***tls;
                $call
            }
            Stream::Guest($inner, _) => $call,
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(memory::poll_budget(cx))?;
        match self.get_mut() {
            Self::Tcp(tcp) | Self::Dialled(tcp, ..) => Pin::new(tcp).poll_read(cx, buf),
            Self::TlsServer(tls) => poll_read_tls(tls, cx, buf),
            Self::Intercepted(tls) => poll_read_tls(tls, cx, buf),
            Self::TlsClient(tls, _) => tls.poll_read_records(cx, buf).map_err(mark_certificate_rejection),
            Self::Guest(guest, _) => Pin::new(guest).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        delegate!(self, inner => Pin::new(inner).poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match bufs {
            // send(2) is cheaper than writev(2), which goes through the file layer.
            [buf] => self.poll_write(cx, buf),
            _ => delegate!(self, inner => Pin::new(inner).poll_write_vectored(cx, bufs)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(inner) | Self::Dialled(inner, ..) => inner.is_write_vectored(),
            Self::TlsServer(inner) => inner.is_write_vectored(),
            Self::Intercepted(inner) => inner.is_write_vectored(),
            Self::TlsClient(inner, _) => inner.is_write_vectored(),
            Self::Guest(inner, _) => inner.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, inner => Pin::new(inner).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, inner => Pin::new(inner).poll_shutdown(cx))
    }
}

/// A [`Stream`] that replays bytes already read from it, and can time out stalled writes.
pub struct PrefixedStream {
    prefix: Bytes,
    inner: Stream,
    write_timeout: Option<Duration>,
    stall_timer: LazyTimer,
    monitor: Option<Box<PeerMonitor>>,
}

impl PrefixedStream {
    /// Creates a stream that yields `prefix` before reading from `inner`.
    pub fn new(prefix: Bytes, inner: Stream) -> Self {
        Self { prefix, inner, write_timeout: None, stall_timer: LazyTimer::default(), monitor: None }
    }

    /// Makes a write fail once the peer has accepted nothing for `timeout`.
    #[must_use]
    pub(crate) fn with_write_timeout(self, timeout: Duration) -> Self {
        Self { write_timeout: Some(timeout), ..self }
    }

    /// Creates a stream that fails within seconds if its TCP peer vanishes, and keeps `backlog` up to date.
    pub(crate) fn monitored(inner: Stream, backlog: SendBacklog, write_timeout: Duration) -> Self {
        let monitor = inner.tcp().map(|tcp| Box::new(PeerMonitor::start(tcp, backlog)));
        Self { monitor, ..Self::from(inner) }.with_write_timeout(write_timeout)
    }

    /// Resolves to an error if the stream is monitored and its peer has vanished.
    fn poll_vanished<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let Some(monitor) = &mut self.monitor else { return Poll::Pending };
        let Some(tcp) = self.inner.tcp() else { return Poll::Pending };
        ready!(monitor.poll_vanished(tcp, cx));

        if let Some(address) = self.inner.address() {
            address.report_dead();
        }

        // Discard the send queue, or a request that has already failed would arrive when the partition heals.
        set_reset_on_close(tcp, true);
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer has stopped acknowledging")))
    }

    /// Passes a write result through, or fails it if writes have been pending for the write timeout.
    fn check_stall<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stall_timer.stop();
            return written;
        }

        if let Some(timeout) = self.write_timeout {
            self.stall_timer.start(timeout);
            if self.stall_timer.poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }

        self.poll_vanished(cx)
    }

    /// Returns the unconsumed part of the prefix.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// See [`Stream::callee`].
    pub fn callee(&self) -> Option<&Arc<Callee>> {
        self.inner.callee()
    }

    /// See [`Stream::destination`].
    pub(crate) fn destination(&self) -> Option<&Arc<Destination>> {
        self.inner.destination()
    }

    /// See [`Stream::alpn`].
    pub fn alpn(&self) -> Option<&[u8]> {
        self.inner.alpn()
    }

    /// See [`Stream::plaintext`].
    pub fn plaintext(&self) -> Option<PlaintextProof> {
        self.inner.plaintext()
    }

    /// Returns the unconsumed prefix and the underlying stream, which is no longer monitored.
    pub fn into_parts(self) -> (Bytes, Stream) {
        if let Some(tcp) = self.monitor.and(self.inner.tcp()) {
            // Restores the slow keepalive. Fails only if the socket is already dead.
            let _ = set_socket_options(tcp);
        }
        (self.prefix, self.inner)
    }

    /// Sets whether dropping the stream sends a reset.
    ///
    /// Applies only to plain TCP, since TLS signals a clean close with `close_notify`.
    pub(crate) fn set_reset_on_drop(&self, reset: bool) {
        if let Stream::Tcp(tcp) = &self.inner {
            set_reset_on_close(tcp, reset);
        }
    }

    /// Ends the stream gracefully if that is possible without waiting, as it is when nothing is queued.
    pub(crate) fn try_shutdown(&mut self) {
        // Otherwise the peer sees a truncated stream, which is all that an error could say.
        let _ = tokio::task::unconstrained(self.inner.shutdown()).now_or_never();
    }

    /// See [`Stream::abort`].
    pub async fn abort(self) {
        self.inner.abort().await;
    }
}

impl From<Stream> for PrefixedStream {
    fn from(inner: Stream) -> Self {
        Self::new(Bytes::new(), inner)
    }
}

impl AsyncRead for PrefixedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.prefix.is_empty() {
            let read = Pin::new(&mut this.inner).poll_read(cx, buf);
            return if read.is_pending() { this.poll_vanished(cx) } else { read };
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
