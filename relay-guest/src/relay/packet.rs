//! Parses, rewrites and builds the IPv4 packets of the TUN device. Sans-io.
//!
//! Checksums are not verified, because the device offloads them.

use std::net::{Ipv4Addr, SocketAddrV4};

use etherparse::checksum::Sum16BitWords;
use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{
    Icmpv4Slice, Icmpv4Type, IpHeaders, IpNumber, Ipv4Header, Ipv4Slice, PacketBuilder, PacketBuilderStep, TcpSlice,
    UdpSlice,
};
use nova_proto::icmp::Echo;

/// Maximum size of an IPv4 packet, in bytes.
pub const MAX_PACKET_LEN: usize = 65_535;
/// Maximum echo payload: a 1,500-byte MTU minus the IP and ICMP headers.
pub const MAX_ECHO_PAYLOAD_LEN: usize = 1_472;
const IP_HEADER_LEN: usize = Ipv4Header::MIN_LEN;
/// Bytes of the offending packet in an ICMP error (RFC 792).
const QUOTE_LEN: usize = IP_HEADER_LEN + 8;
/// The usual initial TTL.
const TIME_TO_LIVE: u8 = 64;

/// The reason a packet was dropped. Displayed as the label used in logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum DropReason {
    /// The packet is not IPv4, or is truncated.
    Malformed,
    /// The echo payload is too long.
    Length,
    /// The packet is an IP fragment.
    Fragment,
    /// The header has IP options, which could request source routing.
    Options,
    /// The source of an echo request is not the workload address.
    Source,
    /// The destination of a datagram is a multicast or broadcast address.
    Multicast,
    /// The protocol is not relayed.
    Protocol,
    /// The ICMP message is not an echo request.
    Type,
}

/// The two ends of a TCP segment or UDP datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AddressPair {
    pub source: SocketAddrV4,
    pub destination: SocketAddrV4,
}

impl AddressPair {
    /// Returns the addresses of a reply.
    pub fn reversed(self) -> Self {
        Self { source: self.destination, destination: self.source }
    }
}

/// The fields of a TCP header that address translation needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    pub addresses: AddressPair,
    pub sequence: u32,
    /// The acknowledgment number, if the ACK flag is set.
    pub ack: Option<u32>,
    pub syn: bool,
    pub fin: bool,
    pub rst: bool,
    pub payload_len: u32,
}

/// A packet from the guest kernel, with its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet<'a> {
    Echo(Echo, &'a [u8]),
    Tcp(Segment),
    Udp(AddressPair, &'a [u8]),
}

/// Parses an unfragmented IPv4 packet without options.
pub fn parse(packet: &[u8], workload_ip: Ipv4Addr) -> Result<Packet<'_>, DropReason> {
    let ip = Ipv4Slice::from_slice(packet).map_err(|_| DropReason::Malformed)?;
    let header = ip.header();
    let body = ip.payload().payload;

    if usize::from(header.total_len()) != packet.len() {
        return Err(DropReason::Malformed);
    }
    if !header.options().is_empty() {
        return Err(DropReason::Options);
    }
    if header.is_fragmenting_payload() {
        return Err(DropReason::Fragment);
    }

    let from = header.source_addr();
    let to = header.destination_addr();
    let addresses = |source_port, destination_port| AddressPair {
        source: SocketAddrV4::new(from, source_port),
        destination: SocketAddrV4::new(to, destination_port),
    };

    match header.protocol() {
        IpNumber::TCP => {
            let tcp = TcpSlice::from_slice(body).map_err(|_| DropReason::Malformed)?;
            Ok(Packet::Tcp(Segment {
                addresses: addresses(tcp.source_port(), tcp.destination_port()),
                sequence: tcp.sequence_number(),
                ack: tcp.ack().then(|| tcp.acknowledgment_number()),
                syn: tcp.syn(),
                fin: tcp.fin(),
                rst: tcp.rst(),
                payload_len: u32::try_from(tcp.payload().len()).map_err(|_| DropReason::Malformed)?,
            }))
        }
        IpNumber::UDP if to.is_multicast() || to.is_broadcast() => Err(DropReason::Multicast),
        IpNumber::UDP => {
            let udp = UdpSlice::from_slice(body).map_err(|_| DropReason::Malformed)?;
            Ok(Packet::Udp(addresses(udp.source_port(), udp.destination_port()), udp.payload()))
        }
        IpNumber::ICMP if from != workload_ip => Err(DropReason::Source),
        IpNumber::ICMP => parse_echo(body, to),
        _ => Err(DropReason::Protocol),
    }
}

fn parse_echo(body: &[u8], destination: Ipv4Addr) -> Result<Packet<'_>, DropReason> {
    let icmp = Icmpv4Slice::from_slice(body).map_err(|_| DropReason::Malformed)?;
    let Icmpv4Type::EchoRequest(echo) = icmp.icmp_type() else { return Err(DropReason::Type) };
    if icmp.payload().len() > MAX_ECHO_PAYLOAD_LEN {
        return Err(DropReason::Length);
    }
    Ok(Packet::Echo(Echo { destination, id: echo.id, sequence: echo.seq }, icmp.payload()))
}

/// Replaces the addresses of a packet that parsed as [`Packet::Tcp`]. The TCP checksum is left for offload: it covers
/// only the pseudo-header.
pub(super) fn rewrite_tcp(packet: &mut [u8], AddressPair { source, destination }: AddressPair) {
    let (ip, tcp) = packet.split_at_mut(IP_HEADER_LEN);
    ip[10..12].fill(0);
    ip[12..16].copy_from_slice(&source.ip().octets());
    ip[16..20].copy_from_slice(&destination.ip().octets());
    let checksum = Sum16BitWords::new().add_slice(ip).ones_complement();
    ip[10..12].copy_from_slice(&checksum.to_ne_bytes());
    tcp[0..2].copy_from_slice(&source.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&destination.port().to_be_bytes());
    let length = u16::try_from(tcp.len()).unwrap_or(u16::MAX).to_be_bytes();
    let pseudo_header = Sum16BitWords::new().add_slice(&ip[12..20]).add_2bytes([0, IpNumber::TCP.0]).add_2bytes(length);
    tcp[16..18].copy_from_slice(&(!pseudo_header.ones_complement()).to_ne_bytes());
}

/// Builds the reset that answers `segment` (RFC 9293, section 3.10.7.1).
pub(super) fn reset(segment: &Segment) -> Vec<u8> {
    let AddressPair { source, destination } = segment.addresses.reversed();
    let tcp = ipv4(*source.ip(), *destination.ip());
    let mut tcp = tcp.tcp(source.port(), destination.port(), segment.ack.unwrap_or(0), 0).rst();
    if segment.ack.is_none() {
        let length = segment.payload_len + u32::from(segment.syn) + u32::from(segment.fin);
        tcp = tcp.ack(segment.sequence.wrapping_add(length));
    }

    build(|packet| tcp.write_to_vec(packet, &[]))
}

/// Builds a UDP datagram.
pub(super) fn datagram(AddressPair { source, destination }: AddressPair, payload: &[u8]) -> Vec<u8> {
    let udp = ipv4(*source.ip(), *destination.ip()).udp(source.port(), destination.port());
    build(|packet| udp.write_to_vec(packet, payload))
}

/// Builds the echo reply for `echo` with the app's original payload.
pub(super) fn echo_reply(echo: Echo, to: Ipv4Addr, payload: &[u8]) -> Vec<u8> {
    build(|packet| ipv4(echo.destination, to).icmpv4_echo_reply(echo.id, echo.sequence).write_to_vec(packet, payload))
}

/// Builds the ICMP error that the destination of `offending` would send.
pub(super) fn unreachable(offending: &[u8], code: DestUnreachableHeader) -> Vec<u8> {
    let Ok((header, _)) = Ipv4Header::from_slice(offending) else { return Vec::new() };
    let Some(quote) = offending.get(..QUOTE_LEN) else { return Vec::new() };
    let icmp = ipv4(header.destination.into(), header.source.into()).icmpv4(Icmpv4Type::DestinationUnreachable(code));
    build(|packet| icmp.write_to_vec(packet, quote))
}

fn ipv4(from: Ipv4Addr, to: Ipv4Addr) -> PacketBuilderStep<IpHeaders> {
    PacketBuilder::ipv4(from.octets(), to.octets(), TIME_TO_LIVE)
}

/// Returns the packet that `write` produces. If the payload is too long, returns an empty packet.
fn build<E>(write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> Vec<u8> {
    let mut packet = Vec::new();
    write(&mut packet).map(|()| packet).unwrap_or_default()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::relay) const WORKLOAD: Ipv4Addr = Ipv4Addr::new(10, 64, 3, 11);
    pub(in crate::relay) const ECHO: Echo = Echo { destination: Ipv4Addr::new(10, 64, 3, 1), id: 0x1234, sequence: 7 };
    pub(in crate::relay) const OUTBOUND: AddressPair = AddressPair {
        source: SocketAddrV4::new(WORKLOAD, 40_000),
        destination: SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 9), 443),
    };

    /// Builds a TCP segment with the flags S, A, F and R that occur in `flags`.
    pub(in crate::relay) fn segment(addresses: AddressPair, flags: &str, sequence: u32, payload: &[u8]) -> Vec<u8> {
        let AddressPair { source, destination } = addresses;
        let mut header = etherparse::TcpHeader::new(source.port(), destination.port(), sequence, 1000);
        [header.syn, header.ack, header.fin, header.rst] = ['S', 'A', 'F', 'R'].map(|flag| flags.contains(flag));
        build(|packet| ipv4(*source.ip(), *destination.ip()).tcp_header(header).write_to_vec(packet, payload))
    }

    fn request(payload: &[u8]) -> Vec<u8> {
        let icmp = ipv4(WORKLOAD, ECHO.destination).icmpv4_echo_request(ECHO.id, ECHO.sequence);
        build(|packet| icmp.write_to_vec(packet, payload))
    }

    #[test]
    fn parses_largest_payloads() {
        let payload = vec![7; MAX_ECHO_PAYLOAD_LEN];
        assert_eq!(parse(&request(&payload), WORKLOAD), Ok(Packet::Echo(ECHO, &payload)));
        assert_eq!(parse(&request(&[0; MAX_ECHO_PAYLOAD_LEN + 1]), WORKLOAD), Err(DropReason::Length));
        let payload = vec![7; 65_507];
        assert_eq!(parse(&datagram(OUTBOUND, &payload), WORKLOAD), Ok(Packet::Udp(OUTBOUND, &payload)));
        assert!(datagram(OUTBOUND, &vec![7; 65_508]).is_empty());
    }

    #[test]
    fn drops_unsupported_packets() {
        type Change = fn(&mut Vec<u8>);
        let rows: [(&str, Change, DropReason); 11] = [
            ("IPv6", |packet| packet[0] = 0x65, DropReason::Malformed),
            ("shorter than the length field", |packet| packet.truncate(29), DropReason::Malformed),
            ("longer than the length field", |packet| packet.push(0), DropReason::Malformed),
            ("a truncated TCP header", |packet| packet[9] = 6, DropReason::Malformed),
            ("IP options", |packet| packet[0] = 0x46, DropReason::Options),
            ("a first fragment", |packet| packet[6] = 0x20, DropReason::Fragment),
            ("a last fragment", |packet| packet[7] = 1, DropReason::Fragment),
            ("wrong source address", |packet| packet[15] = 12, DropReason::Source),
            ("multicast UDP", |packet| (packet[9], packet[16]) = (17, 224), DropReason::Multicast),
            ("SCTP", |packet| packet[9] = 132, DropReason::Protocol),
            ("an echo reply", |packet| packet[20] = 0, DropReason::Type),
        ];

        for (case, change, reason) in rows {
            let mut packet = request(b"payload");
            change(&mut packet);
            assert_eq!(parse(&packet, WORKLOAD), Err(reason), "{case}");
        }
    }

    #[test]
    fn rewritten_checksum_can_be_completed() {
        let to = AddressPair { source: "198.19.255.1:9".parse().unwrap(), ..OUTBOUND.reversed() };
        let mut packet = segment(OUTBOUND, "A", 1, b"odd");
        rewrite_tcp(&mut packet, to);
        let checksum = Sum16BitWords::new().add_slice(&packet[IP_HEADER_LEN..]).ones_complement();
        packet[36..38].copy_from_slice(&checksum.to_ne_bytes());
        assert_eq!(packet, segment(to, "A", 1, b"odd"));
    }
}
