//! Outbound TCP connections that use the workload's IP as their source address.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::libc;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use rtnetlink::packet_core::{ErrorBuffer, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage, NlasIterator};
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use thiserror::Error;
use tokio::net::{TcpSocket, TcpStream};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Finds the dead peer of an idle connection in five minutes, so tunnels survive a short partition. Pooled HTTP
/// connections give up sooner; see [`super::liveness`].
///
/// Unacknowledged data is left to the kernel's `tcp_retries2`. `TCP_USER_TIMEOUT` would also reset a live peer that has
/// stopped reading.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(15)).with_retries(16);

/// Delay between attempts while the process is out of file descriptors or memory.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Buffer size for one netlink route message, which is about 100 bytes, or more for a tunnel route.
const MAX_ROUTE_MESSAGE_LEN: usize = 4096;
/// Size of `struct rtmsg`, which precedes a route's attributes.
const ROUTE_HEADER_LEN: usize = 12;
/// The prefix length of an IPv6 site. A shorter route without a gateway leads into a VPN or a point-to-point uplink.
const MIN_LAN_PREFIX_LEN: u8 = 48;

/// The kernel's route to an address.
struct KernelRoute {
    header: RouteHeader,
    has_gateway: bool,
}

/// An error from [`connect`].
#[derive(Debug, Error)]
pub(crate) enum ConnectError {
    /// The socket could not be bound to the workload's address.
    #[error("the workload's address is not usable on this node: {0}")]
    Source(#[source] io::Error),
    #[error("no ephemeral port available for this destination")]
    PortsExhausted,
    #[error("connection timed out")]
    TimedOut,
    /// The destination refused the connection or is unreachable.
    #[error("{0}")]
    Failed(#[source] io::Error),
}

/// Connects to `to` with `from` as the source address.
///
/// `IP_BIND_ADDRESS_NO_PORT` defers port selection to `connect(2)`, so that ephemeral ports are limited per destination
/// rather than per source address. It is an IPv4-level option but also applies to IPv6.
///
/// The connection attempt is limited by [`CONNECT_TIMEOUT`]. File descriptor or memory exhaustion is retried
/// indefinitely, so the caller must apply its own timeout.
pub(crate) async fn connect(from: IpAddr, to: SocketAddr) -> Result<TcpStream, ConnectError> {
    let socket = loop {
        match bind_source(from, to) {
            Err(error) if nova_daemon::sys::is_resource_exhausted(&error) => tokio::time::sleep(RETRY_DELAY).await,
            result => break result.map_err(ConnectError::Source)?,
        }
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(to)).await {
        Err(_) => Err(ConnectError::TimedOut),
        Ok(Err(error)) if error.kind() == io::ErrorKind::AddrNotAvailable => Err(ConnectError::PortsExhausted),
        Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => Err(ConnectError::TimedOut),
        Ok(Err(error)) => Err(ConnectError::Failed(error)),
        Ok(Ok(stream)) => set_socket_options(&stream).map(|()| stream).map_err(ConnectError::Failed),
    }
}

fn bind_source(from: IpAddr, to: SocketAddr) -> io::Result<TcpSocket> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    setsockopt(&socket, IpBindAddressNoPort, &true)?;
    if from.is_ipv6() {
        socket.set_freebind_v6(true)?;
    }
    socket.bind(&SocketAddr::new(from, 0).into())?;
    Ok(TcpSocket::from_std_stream(std::net::TcpStream::from(socket)))
}

/// Returns whether `address` belongs to this host.
///
/// This checks the route type. The route's source address would be unreliable, because it can be a different local
/// address.
pub(crate) fn is_local(address: IpAddr) -> io::Result<bool> {
    let route = query_route(host_route(address))?;
    Ok(route.is_some_and(|route| route.header.kind == RouteType::Local))
}

/// Returns whether the IPv6 `address` is on a network to which this host is directly attached.
pub(crate) fn is_on_link(address: IpAddr) -> io::Result<bool> {
    // Without this flag, the kernel reports every route as a /128.
    let mut request = host_route(address);
    request.header.flags = RouteFlags::FibMatch;

    let route = query_route(request)?;
    Ok(route.is_some_and(|route| !route.has_gateway && route.header.destination_prefix_length >= MIN_LAN_PREFIX_LEN))
}

/// Looks up a route. This needs no privileges and never blocks: the kernel queues the response before `send` returns.
fn query_route(request: RouteMessage) -> io::Result<Option<KernelRoute>> {
    let netlink = rtnetlink::sys::Socket::new(NETLINK_ROUTE)?;
    netlink.send(&encode_route_request(request), 0)?;
    let mut response = Vec::<u8>::with_capacity(MAX_ROUTE_MESSAGE_LEN);
    netlink.recv(&mut response, libc::MSG_DONTWAIT)?;

    let response = NetlinkBuffer::new_checked(response.as_slice()).map_err(io::Error::other)?;
    if response.message_type() == libc::RTM_NEWROUTE {
        // Parse only the header, since newer kernels may add unknown attributes.
        let header = RouteHeader::parse(response.payload()).map_err(io::Error::other)?;
        let attributes = NlasIterator::new(response.payload().get(ROUTE_HEADER_LEN..).unwrap_or_default());
        let mut kinds = attributes.map_while(Result::ok).map(|attribute| attribute.kind());
        let has_gateway = kinds.any(|kind| matches!(kind, libc::RTA_GATEWAY | libc::RTA_MULTIPATH));
        return Ok(Some(KernelRoute { header, has_gateway }));
    }

    let error = ErrorBuffer::new_checked(response.payload()).map_err(io::Error::other)?;
    match error.code().map_or(0, |code| code.get().saturating_abs()) {
        // No route, or an `unreachable`, `prohibit` or `blackhole` route.
        libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL => Ok(None),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

/// Returns a route message whose destination is exactly `to`.
pub(super) fn host_route(to: IpAddr) -> RouteMessage {
    let mut route = RouteMessage::default();
    let (family, prefix_len) = if to.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };
    route.header.address_family = family;
    route.header.destination_prefix_length = prefix_len;
    route.attributes.push(RouteAttribute::Destination(to.into()));
    route
}

/// Encodes an `RTM_GETROUTE` request, equivalent to `ip route get`.
fn encode_route_request(route: RouteMessage) -> Vec<u8> {
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetRoute(route));
    request.header.flags = NLM_F_REQUEST;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    bytes
}

/// Sets `TCP_NODELAY` and keepalive on a data-plane connection, or on a listener, whose connections inherit them.
pub(crate) fn set_socket_options(socket: &impl AsFd) -> io::Result<()> {
    let socket = socket2::SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)
}
