//! Sockets for one DNS server. hickory's configuration has no place for the zone of a link-local address.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_resolver::net::runtime::{RuntimeProvider, TokioRuntimeProvider};
use tokio::net::UdpSocket;

/// hickory's Tokio runtime, with the complete address of the only server.
#[derive(Clone)]
pub(super) struct ServerSockets {
    server: SocketAddr,
    runtime: TokioRuntimeProvider,
}

impl ServerSockets {
    pub(super) fn new(server: SocketAddr) -> Self {
        Self { server, runtime: TokioRuntimeProvider::default() }
    }
}

impl RuntimeProvider for ServerSockets {
    type Handle = <TokioRuntimeProvider as RuntimeProvider>::Handle;
    type Timer = <TokioRuntimeProvider as RuntimeProvider>::Timer;
    type Udp = UdpSocket;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> Self::Handle {
        self.runtime.create_handle()
    }

    fn connect_tcp(
        &self,
        _server: SocketAddr,
        bind: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, io::Result<Self::Tcp>> {
        self.runtime.connect_tcp(self.server, bind, timeout)
    }

    fn bind_udp(&self, local: SocketAddr, _server: SocketAddr) -> BoxFuture<'static, io::Result<UdpSocket>> {
        let server = self.server;
        Box::pin(async move {
            let socket = UdpSocket::bind(local).await?;
            if matches!(server, SocketAddr::V6(server) if server.scope_id() != 0) {
                // This binds the socket to the interface, which then applies to destinations without a zone.
                socket.connect(server).await?;
            }
            Ok(socket)
        })
    }
}
