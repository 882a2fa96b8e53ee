//! Listening sockets on workload and host addresses.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};

use socket2::{Domain, Protocol, Socket, Type};

/// Listen backlog, sized to absorb a burst between two polls of a busy thread. On overflow the kernel drops
/// connections, which delays those clients by a second or more.
pub const BACKLOG: i32 = 4096;

/// The sysctl that makes the kernel migrate a closing listener's pending connections to other listeners on the same
/// address instead of resetting them.
pub(crate) const TCP_MIGRATE_REQ_PATH: &str = "/proc/sys/net/ipv4/tcp_migrate_req";

/// Binds a socket without listening on it.
///
/// `IP_FREEBIND` allows binding before the address's route exists. `SO_REUSEPORT` lets every thread of both instances
/// bind the same address.
///
/// # Errors
/// Fails if the port is held by a socket that does not share it, or if binding it is not permitted.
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

/// Binds a socket that no other socket can share, without listening on it.
///
/// Of two such sockets that are bound to one address, only the first can start listening.
///
/// # Errors
/// Fails if the address is in use or is not local, or if binding it is not permitted.
pub fn bind_exclusive(addr: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;

    if addr.is_ipv6() {
        // Otherwise `[::]` would also take the port on `0.0.0.0`, and report those clients as IPv4-mapped.
        socket.set_only_v6(true)?;
    }

    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Starts listening on a socket from [`bind`] or [`bind_exclusive`].
pub fn listen(socket: Socket) -> io::Result<TcpListener> {
    super::outbound::set_socket_options(&socket)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_inherit_socket_options() {
        let listener = listen(bind_exclusive(([127, 0, 0, 1], 0).into()).unwrap()).unwrap();
        let _client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        listener.set_nonblocking(false).unwrap();
        let accepted = Socket::from(listener.accept().unwrap().0);
        assert!(accepted.tcp_nodelay().unwrap() && accepted.keepalive().unwrap());
        assert_eq!(accepted.tcp_keepalive_time().unwrap().as_secs(), 60);
        assert_eq!(accepted.tcp_keepalive_retries().unwrap(), 16);
        assert_eq!(accepted.tcp_user_timeout().unwrap(), None);
    }
}
