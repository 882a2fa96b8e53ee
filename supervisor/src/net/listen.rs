//! Listening sockets on workload addresses.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};

use socket2::{Domain, Protocol, Socket, Type};

/// Length of the accept queue: deep enough for a burst between two turns of a busy thread. The kernel drops connections
/// above it, which costs their callers a second or more.
pub const BACKLOG: i32 = 4096;

/// Whether the kernel hands connections that a closing listener has not accepted to the others on its address, or resets them.
pub const TCP_MIGRATE_REQ_PATH: &str = "/proc/sys/net/ipv4/tcp_migrate_req";

/// A socket that holds its port but accepts nothing yet.
///
/// `IP_FREEBIND` lets it exist before the address's route does; `SO_REUSEPORT` lets every thread of both instances have
/// one on the same address.
///
/// # Errors
/// When the port is taken by somebody who does not share it, or is not ours to bind.
pub fn bind(ip: IpAddr, port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(SocketAddr::new(ip, port)), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    match ip {
        IpAddr::V4(_) => socket.set_freebind_v4(true)?,
        IpAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    socket.bind(&SocketAddr::new(ip, port).into())?;
    Ok(socket)
}

/// From here on the kernel accepts connections for the socket.
///
/// # Errors
/// Those of `listen`.
pub fn listen(socket: Socket) -> io::Result<TcpListener> {
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
