//! Connections from the app to the host, through the proxy port, dependency listeners and egress sockets. The relay
//! forwards bytes and leaves all parsing to the supervisor.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;
use std::time::Duration;

use nova_proto::hello::HelloKind;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::task::JoinSet;

use super::budget::{ConnectionBudget, ConnectionPermit, FlushGuard};
use super::copy::copy;
use super::link::BACKLOG;
use super::slots::SupervisorSlots;
use super::stream::Stream;
use crate::sys::disable_fd_passing;

/// Delay after a failed `accept` (such as `EMFILE`), so that the loop does not spin.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The kind and target sent in the hello of each connection from a listener.
pub(crate) struct Purpose {
    pub kind: HelloKind,
    pub target: String,
}

/// A listener that the app connects to.
#[derive(Debug)]
pub(crate) enum Listener {
    /// The proxy port or a dependency address.
    Tcp(TcpListener),
    /// An egress socket.
    Unix(UnixListener),
}

/// Listens on `address` with a large backlog. The default of 128 overflows in a burst, and each overflow delays the app
/// by a second.
pub(super) fn listen_tcp(address: SocketAddrV4) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address.into())?;
    socket.listen(BACKLOG.unsigned_abs())
}

impl Listener {
    /// Adopts a socket bound by `nova-init`.
    pub(crate) fn unix(socket: StdUnixListener) -> io::Result<Self> {
        disable_fd_passing(socket.as_fd());
        socket.set_nonblocking(true)?;
        UnixListener::from_std(socket).map(Self::Unix)
    }

    async fn accept(&self) -> io::Result<Stream> {
        match self {
            Self::Tcp(listener) => Ok(Stream::Tcp(listener.accept().await?.0)),
            Self::Unix(listener) => Ok(Stream::Unix(listener.accept().await?.0)),
        }
    }
}

/// Accepts connections forever, serving each in its own task. While the budget is exhausted, new connections wait in
/// the listen backlog.
pub(crate) async fn serve(listener: Listener, purpose: Purpose, slots: Arc<SupervisorSlots>, budget: ConnectionBudget) {
    let purpose = Arc::new(purpose);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(app) => {
                    let permit = budget.outbound().await;
                    let purpose = Arc::clone(&purpose);
                    let slots = Arc::clone(&slots);
                    connections.spawn(serve_connection(app, purpose, slots, permit, budget.flush_guard()));
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot accept from the app");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(
    app: Stream,
    purpose: Arc<Purpose>,
    slots: Arc<SupervisorSlots>,
    _permit: ConnectionPermit,
    unflushed: FlushGuard,
) {
    match slots.open(purpose.kind, &purpose.target).await {
        Ok((link, _guard)) => {
            if let Stream::Tcp(tcp) = &app {
                // Both ends forward data as they read it, so Nagle's algorithm would only add latency.
                let _ = tcp.set_nodelay(true);
            }
            copy(app, link, unflushed).await;
        }
        Err(error) => {
            tracing::debug!(%error, "closed app connection: supervisor is unreachable");
            app.reset_on_drop();
        }
    }
}
