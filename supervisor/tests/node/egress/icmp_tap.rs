//! Captures and injects ICMP echo packets on the loopback interface of a test network namespace.

use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use nova_testkit::TIMEOUT;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;

/// An ICMP echo request or reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EchoPacket {
    pub(crate) from: Ipv4Addr,
    pub(crate) to: Ipv4Addr,
    pub(crate) id: u16,
    pub(crate) sequence: u16,
    pub(crate) payload: Vec<u8>,
}

impl EchoPacket {
    /// Returns the matching reply, with source and destination swapped.
    pub(crate) fn to_reply(&self) -> Self {
        Self { from: self.to, to: self.from, ..self.clone() }
    }
}

/// Writes a sysctl of the current network namespace.
pub(crate) fn set_sysctl(path: &str, value: &str) {
    std::fs::write(path, value).unwrap_or_else(|error| panic!("{path}: {error}"));
}

/// A raw socket that receives every ICMP packet in the namespace and can spoof any source address.
pub(crate) struct IcmpTap {
    socket: Socket,
}

impl IcmpTap {
    pub(crate) fn open() -> Self {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4)).expect("root of the namespace");
        socket.set_nonblocking(true).unwrap();
        socket.set_header_included_v4(true).unwrap();
        Self { socket }
    }

    /// Returns all echo requests received since the last read.
    pub(crate) fn requests(&self) -> Vec<EchoPacket> {
        let mut requests = Vec::new();
        while let Some(packet) = self.try_recv() {
            if packet[20] == ECHO_REQUEST {
                requests.push(parse(&packet));
            }
        }
        requests
    }

    /// Waits for exactly `count` echo requests, leaving later ones unread.
    pub(crate) fn wait_for_requests(&self, count: usize) -> Vec<EchoPacket> {
        let mut requests = Vec::new();
        let deadline = Instant::now() + TIMEOUT;
        while requests.len() < count {
            assert!(Instant::now() < deadline, "only {} of {count} requests: {requests:?}", requests.len());
            match self.try_recv() {
                Some(packet) if packet[20] == ECHO_REQUEST => requests.push(parse(&packet)),
                Some(_) => {}
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        }

        requests
    }

    /// Returns whether no request arrived since the last read. Loopback delivers synchronously, so there is no need to
    /// wait.
    pub(crate) fn is_quiet(&self) -> bool {
        self.requests().is_empty()
    }

    pub(crate) fn send_reply(&self, reply: &EchoPacket) {
        let length = u16::try_from(28 + reply.payload.len()).unwrap();
        let mut packet = vec![0x45, 0];
        packet.extend(length.to_be_bytes());
        packet.extend([0, 0, 0, 0, 64, 1, 0, 0]);
        packet.extend(reply.from.octets());
        packet.extend(reply.to.octets());
        let mut message = vec![ECHO_REPLY, 0, 0, 0];
        message.extend(reply.id.to_be_bytes());
        message.extend(reply.sequence.to_be_bytes());
        message.extend(&reply.payload);
        let sum = checksum(&message).to_be_bytes();
        message[2..4].copy_from_slice(&sum);
        packet.extend(message);
        self.socket.send_to(&packet, &SockAddr::from(SocketAddr::from((reply.to, 0)))).unwrap();
    }

    fn try_recv(&self) -> Option<Vec<u8>> {
        let mut buffer = vec![0; 4096];
        match (&self.socket).read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => panic!("failed to read from the raw socket: {error}"),
            // Packets start with a 20-byte IPv4 header without options, followed by the 8-byte echo header.
            Ok(length) => {
                buffer.truncate(length);
                assert!(length >= 28 && buffer[0] == 0x45, "{buffer:?}");
                Some(buffer)
            }
        }
    }
}

fn parse(packet: &[u8]) -> EchoPacket {
    let address =
        |offset: usize| Ipv4Addr::new(packet[offset], packet[offset + 1], packet[offset + 2], packet[offset + 3]);
    let read_u16 = |offset: usize| u16::from_be_bytes([packet[offset], packet[offset + 1]]);
    EchoPacket {
        from: address(12),
        to: address(16),
        id: read_u16(24),
        sequence: read_u16(26),
        payload: packet[28..].to_vec(),
    }
}

/// Computes the Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
    let mut sum: u32 = bytes.chunks(2).map(word).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap()
}
