//! Outbound UDP sockets, each connected to one peer.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::outbound::ConnectError;
use crate::limits::memory::uncharged;

thread_local! {
    /// Shared by the thread's sockets, so that an idle flow holds no buffer.
    static RECEIVE_BUFFER: RefCell<Vec<u8>> = RefCell::new(uncharged(|| vec![0; usize::from(u16::MAX)]));
}

/// A socket that exchanges datagrams with one peer only.
pub(crate) struct PeerSocket {
    socket: UdpSocket,
    peer: SocketAddr,
}

impl PeerSocket {
    /// Connects to `peer` with `from` as the source address. Nothing is sent.
    pub(crate) fn connect(from: IpAddr, peer: SocketAddr) -> Result<Self, ConnectError> {
        let socket = bind_source(from).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => ConnectError::PortsExhausted,
            _ => ConnectError::Source(error),
        })?;
        let socket = socket.connect(&peer.into()).and_then(|()| UdpSocket::from_std(socket.into()));
        Ok(Self { socket: socket.map_err(ConnectError::Failed)?, peer })
    }

    pub(crate) async fn send(&self, datagram: &[u8]) -> io::Result<()> {
        self.socket.send(datagram).await.map(drop)
    }

    /// Waits for a datagram from the peer and passes it to `read`. Cancel safe.
    ///
    /// # Errors
    /// Reports an ICMP error for an earlier datagram. The socket remains usable.
    pub(crate) async fn receive<T>(&self, read: impl Fn(&[u8]) -> T) -> io::Result<T> {
        loop {
            // Waiting for readiness never yields while datagrams or errors keep arriving.
            tokio::task::coop::consume_budget().await;
            self.socket.readable().await?;

            let received = RECEIVE_BUFFER.with_borrow_mut(|buffer| {
                let (len, sender) = self.socket.try_recv_from(buffer)?;
                // The kernel queues datagrams from any sender between `bind` and `connect`.
                if sender != self.peer {
                    return Ok(None);
                }
                io::Result::Ok(Some(read(&buffer[..len])))
            });

            match received {
                Ok(Some(output)) => return Ok(output),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
    }
}

fn bind_source(from: IpAddr) -> io::Result<Socket> {
    let from = SocketAddr::new(from, 0);
    let socket = Socket::new(Domain::for_address(from), Type::DGRAM.nonblocking(), Some(Protocol::UDP))?;
    if from.is_ipv6() {
        socket.set_freebind_v6(true)?;
    }
    socket.bind(&from.into())?;
    Ok(socket)
}
