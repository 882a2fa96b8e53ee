//! Outgoing TCP, from the address of the workload it is for.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use rtnetlink::packet_core::{ErrorBuffer, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use thiserror::Error;
use tokio::net::{TcpSocket, TcpStream};

/// A destination that has not accepted by then counts as not answering.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before probes. A dead peer is found after [`STALL`]: with a user time-out, their number does not count.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Pause between two tries while the process has no descriptor or memory for a connection.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A peer that takes none of the bytes that wait for it for this long is gone.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(300);

/// Bytes in which the kernel describes one route: a hundred, and more for one through a tunnel.
const MAX_ROUTE_MESSAGE_LEN: usize = 4096;

/// Why there is no connection.
#[derive(Debug, Error)]
pub enum ConnectError {
    /// The workload's address cannot be used here.
    #[error("the workload's address is not usable on this node: {0}")]
    Source(#[source] io::Error),
    /// All ports between the workload's address and this destination are in use.
    #[error("no local port is left for this destination")]
    PortsExhausted,
    /// The destination did not answer.
    #[error("no answer in time")]
    TimedOut,
    /// The destination refused, or there is no way to it.
    #[error("{0}")]
    Failed(#[source] io::Error),
}

/// Connects to `to` from `from`.
///
/// `IP_BIND_ADDRESS_NO_PORT` leaves the choice of the port to `connect`: without it ports run out per source address
/// instead of per destination. The socket option is one of IPv4 and works for IPv6 as well.
///
/// # Errors
/// [`ConnectError`]; time is up after [`CONNECT_DEADLINE`]. A lack of descriptors or memory is waited out: the caller sets a
/// deadline for that.
pub async fn connect(from: IpAddr, to: SocketAddr) -> Result<TcpStream, ConnectError> {
    let socket = loop {
        match bind_source(from, to) {
            Err(error) if nova_daemon::sys::is_resource_exhausted(&error) => tokio::time::sleep(RETRY_DELAY).await,
            result => break result.map_err(ConnectError::Source)?,
        }
    };
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(to)).await;
    match connected {
        Err(_) => Err(ConnectError::TimedOut),
        Ok(Err(error)) if error.kind() == io::ErrorKind::AddrNotAvailable => Err(ConnectError::PortsExhausted),
        Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => Err(ConnectError::TimedOut),
        Ok(Err(error)) => Err(ConnectError::Failed(error)),
        Ok(Ok(stream)) => set_socket_options(&stream).map(|()| stream).map_err(ConnectError::Failed),
    }
}

fn bind_source(from: IpAddr, to: SocketAddr) -> io::Result<TcpSocket> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    setsockopt(&socket, IpBindAddressNoPort, &true)?;
    if from.is_ipv6() {
        socket.set_freebind_v6(true)?;
    }
    socket.bind(&SocketAddr::new(from, 0).into())?;
    Ok(TcpSocket::from_std_stream(std::net::TcpStream::from(socket)))
}

/// Whether `address` is one of this machine's own: what is sent to it would stay here. The type of its route says so; the address that the
/// kernel would send from does not, which can be another one of this machine. The kernel tells every user, and has answered when `send`
/// returns, so this never waits.
///
/// # Errors
/// When the kernel does not say.
pub fn is_local(address: IpAddr) -> io::Result<bool> {
    let netlink = rtnetlink::sys::Socket::new(NETLINK_ROUTE)?;
    netlink.send(&encode_route_request(address), 0)?;
    let mut response = Vec::<u8>::with_capacity(MAX_ROUTE_MESSAGE_LEN);
    netlink.recv(&mut response, libc::MSG_DONTWAIT)?;
    let response = NetlinkBuffer::new_checked(response.as_slice()).map_err(io::Error::other)?;
    if response.message_type() == libc::RTM_NEWROUTE {
        // The attributes are left alone: a kernel may have some that nobody here knows.
        let route = RouteHeader::parse(response.payload()).map_err(io::Error::other)?;
        return Ok(route.kind == RouteType::Local);
    }
    let error = ErrorBuffer::new_checked(response.payload()).map_err(io::Error::other)?;
    match error.code().map_or(0, |code| code.get().saturating_abs()) {
        // No route, or one of the types `unreachable`, `prohibit` and `blackhole`: nothing gets there, nor here.
        libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL => Ok(false),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

/// The question of `ip route get`.
fn encode_route_request(to: IpAddr) -> Vec<u8> {
    let mut route = RouteMessage::default();
    let (family, prefix_len) = if to.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };
    route.header.address_family = family;
    route.header.destination_prefix_length = prefix_len;
    route.attributes.push(RouteAttribute::Destination(to.into()));
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetRoute(route));
    request.header.flags = NLM_F_REQUEST;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    bytes
}

/// Options that every TCP connection of the data plane has.
///
/// # Errors
/// Those of the socket calls.
pub fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_IDLE / 4).with_retries(4);
    socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive)
}
