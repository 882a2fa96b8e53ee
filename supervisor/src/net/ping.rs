//! ICMP echo on behalf of a workload, with the workload's IP as the source address.
//!
//! Linux ping sockets need no privileges and can only send echo requests. The kernel fills in the checksum and the
//! identifier.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Fixed payload, the same size as that of ping(8), so that no app data can leave in a ping.
const PAYLOAD: &[u8; 56] = b"nova-runtime pings for a workload; its data stays inside";
const HEADER_LEN: usize = 8;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;

/// An error sending an echo request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PingError {
    #[error(
        "ping is not permitted: add this process's group to net.ipv4.ping_group_range in its network namespace ({0})"
    )]
    NotAllowed(#[source] io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An echo request that is awaiting its reply.
pub(crate) struct Ping {
    socket: UdpSocket,
    to: Ipv4Addr,
    sequence: u16,
}

/// Sends one echo request to `to` with `from` as the source address.
pub(crate) async fn send(from: Ipv4Addr, to: Ipv4Addr, sequence: u16) -> Result<Ping, PingError> {
    let socket = open(from, to)?;
    socket.send(&encode_request(sequence)).await?;
    Ok(Ping { socket, to, sequence })
}

impl Ping {
    /// Waits up to 5 seconds for the echo reply, ignoring messages whose source, sequence number or payload does not
    /// match.
    pub(crate) async fn wait_for_reply(self) -> io::Result<()> {
        let reply = recv_reply(&self.socket, self.to, self.sequence);
        tokio::time::timeout(REPLY_TIMEOUT, reply).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Opens a ping socket. It is connected so that the kernel reports host and network unreachable errors.
fn open(from: Ipv4Addr, to: Ipv4Addr) -> Result<UdpSocket, PingError> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::ICMPV4)).map_err(|error| {
        let not_allowed = error.kind() == io::ErrorKind::PermissionDenied;
        if not_allowed { PingError::NotAllowed(error) } else { error.into() }
    })?;

    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::from((from, 0)).into())?;
    socket.connect(&SocketAddr::from((to, 0)).into())?;
    Ok(UdpSocket::from_std(socket.into())?)
}

fn encode_request(sequence: u16) -> Vec<u8> {
    let [high, low] = sequence.to_be_bytes();
    [&[ECHO_REQUEST, 0, 0, 0, 0, 0, high, low], &PAYLOAD[..]].concat()
}

async fn recv_reply(socket: &UdpSocket, to: Ipv4Addr, sequence: u16) -> io::Result<()> {
    let mut buffer = [0; HEADER_LEN + PAYLOAD.len() + 1];
    loop {
        // The kernel matches replies by identifier only, even on a connected socket, so check the source.
        let (length, from) = socket.recv_from(&mut buffer).await?;
        if from.ip() == IpAddr::V4(to) && is_matching_reply(&buffer[..length], sequence) {
            return Ok(());
        }
    }
}

fn is_matching_reply(message: &[u8], sequence: u16) -> bool {
    let Some((header, payload)) = message.split_first_chunk::<HEADER_LEN>() else { return false };
    header[..2] == [ECHO_REPLY, 0] && header[6..] == sequence.to_be_bytes() && payload == PAYLOAD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_own_reply() {
        let mut reply = encode_request(7);
        assert!(!is_matching_reply(&reply, 7), "an echo request is not a reply");

        reply[0] = ECHO_REPLY;
        assert!(is_matching_reply(&reply, 7) && !is_matching_reply(&reply, 8));
        assert!(!is_matching_reply(&reply[..reply.len() - 1], 7));
        assert!(!is_matching_reply(&[&reply[..], b"x"].concat(), 7));

        let last = reply.len() - 1;
        reply[last] ^= 1;
        assert!(!is_matching_reply(&reply, 7), "different payload");
        assert!(!is_matching_reply(&[0; 7], 0) && !is_matching_reply(&[], 0));
    }
}
