//! Parses IPv4 echo requests and builds echo replies (RFC 792) for the TUN device.

use std::net::Ipv4Addr;

use nova_proto::icmp::Echo;

/// Maximum echo payload: a 1,500-byte MTU minus the IP and ICMP headers.
pub const MAX_PAYLOAD_LEN: usize = 1_472;
/// Maximum packet size, in bytes.
pub const MAX_PACKET_LEN: usize = IP_HEADER_LEN + ECHO_HEADER_LEN + MAX_PAYLOAD_LEN;
/// Length of an IPv4 header without options.
const IP_HEADER_LEN: usize = 20;
const ECHO_HEADER_LEN: usize = 8;
const ICMP: u8 = 1;
const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;
/// The usual initial TTL.
const TIME_TO_LIVE: u8 = 64;

/// The reason a packet was dropped. Displayed as the label used in logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum DropReason {
    NotIpv4,
    /// The packet is truncated, oversized or does not match its length field.
    Length,
    /// The IP or ICMP checksum is wrong.
    Malformed,
    /// The packet is an IP fragment.
    Fragment,
    /// The header has IP options, which could request source routing.
    Options,
    /// The source is not the workload address.
    Source,
    /// The protocol is not ICMP.
    Protocol,
    /// The ICMP message is not an echo request.
    Type,
}

/// Parses an echo request from `source_ip`, returning its identifying fields and its payload.
pub fn parse(packet: &[u8], source_ip: Ipv4Addr) -> Result<(Echo, &[u8]), DropReason> {
    let first = *packet.first().ok_or(DropReason::Length)?;
    if first >> 4 != 4 {
        return Err(DropReason::NotIpv4);
    }
    let header: &[u8; IP_HEADER_LEN] = packet.first_chunk().ok_or(DropReason::Length)?;
    if first & 0x0f != 5 {
        return Err(DropReason::Options);
    }
    let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
    if length != packet.len() || length > MAX_PACKET_LEN {
        return Err(DropReason::Length);
    }
    if checksum(header) != 0 {
        return Err(DropReason::Malformed);
    }
    // Reject everything but DF: the MF flag, a fragment offset or the reserved bit.
    if header[6] & 0b1011_1111 != 0 || header[7] != 0 {
        return Err(DropReason::Fragment);
    }
    if header[12..16] != source_ip.octets() {
        return Err(DropReason::Source);
    }
    if header[9] != ICMP {
        return Err(DropReason::Protocol);
    }
    let destination = Ipv4Addr::new(header[16], header[17], header[18], header[19]);
    parse_echo(&packet[IP_HEADER_LEN..], destination)
}

fn parse_echo(message: &[u8], destination: Ipv4Addr) -> Result<(Echo, &[u8]), DropReason> {
    let (header, payload) = message.split_first_chunk::<ECHO_HEADER_LEN>().ok_or(DropReason::Length)?;
    let [kind, code, _, _, id_high, id_low, seq_high, seq_low] = *header;
    if (kind, code) != (ECHO_REQUEST, 0) {
        return Err(DropReason::Type);
    }
    if checksum(message) != 0 {
        return Err(DropReason::Malformed);
    }
    let id = u16::from_be_bytes([id_high, id_low]);
    Ok((Echo { destination, id, sequence: u16::from_be_bytes([seq_high, seq_low]) }, payload))
}

/// Builds the echo reply for `echo` with the app's original payload.
pub fn reply(echo: Echo, to: Ipv4Addr, payload: &[u8]) -> Vec<u8> {
    let payload = &payload[..payload.len().min(MAX_PAYLOAD_LEN)];
    let length = IP_HEADER_LEN + ECHO_HEADER_LEN + payload.len();
    let mut packet = vec![0; length];
    packet[0] = 0x45;
    packet[2..4].copy_from_slice(&u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes());
    packet[8] = TIME_TO_LIVE;
    packet[9] = ICMP;
    packet[12..16].copy_from_slice(&echo.destination.octets());
    packet[16..20].copy_from_slice(&to.octets());
    let sum = checksum(&packet[..IP_HEADER_LEN]);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
    let message = &mut packet[IP_HEADER_LEN..];
    message[0] = ECHO_REPLY;
    message[4..6].copy_from_slice(&echo.id.to_be_bytes());
    message[6..8].copy_from_slice(&echo.sequence.to_be_bytes());
    message[ECHO_HEADER_LEN..].copy_from_slice(payload);
    let sum = checksum(message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Computes the Internet checksum (RFC 1071). The result is zero for data that includes a valid checksum.
fn checksum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
    let mut sum: u32 = bytes.chunks(2).map(word).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap_or(u16::MAX)
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    const WORKLOAD: Ipv4Addr = Ipv4Addr::new(10, 64, 3, 11);
    pub(in crate::relay::ping) const ECHO: Echo =
        Echo { destination: Ipv4Addr::new(10, 64, 3, 1), id: 0x1234, sequence: 7 };

    /// Builds an echo request as the guest kernel would send it.
    fn request(echo: Echo, payload: &[u8]) -> Vec<u8> {
        let mut packet = reply(Echo { destination: WORKLOAD, ..echo }, echo.destination, payload);
        packet[6] = 0x40;
        packet[20] = ECHO_REQUEST;
        fix_checksums(&mut packet);
        packet
    }

    /// Recomputes both checksums.
    fn fix_checksums(packet: &mut [u8]) {
        packet[10..12].fill(0);
        let sum = checksum(&packet[..IP_HEADER_LEN]);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
        packet[22..24].fill(0);
        let sum = checksum(&packet[IP_HEADER_LEN..]);
        packet[22..24].copy_from_slice(&sum.to_be_bytes());
    }

    #[test]
    fn parses_echo_requests() {
        for payload in [&b""[..], b"x", &[7; 56], &[9; MAX_PAYLOAD_LEN]] {
            assert_eq!(parse(&request(ECHO, payload), WORKLOAD), Ok((ECHO, payload)), "{} bytes", payload.len());
        }
        // Sent by Linux for `ping -c 1 10.64.3.1` with a 2-byte payload.
        let recorded = [
            0x45, 0, 0, 30, 0x12, 0x34, 0x40, 0, 64, 1, 0x0d, 0xf9, 10, 64, 3, 11, 10, 64, 3, 1, 8, 0, 0xe3, 0x5e,
            0x12, 0x34, 0, 7, 0x02, 0x66,
        ];
        let mut fixed = recorded;
        fix_checksums(&mut fixed);
        assert_eq!(parse(&fixed, WORKLOAD), Ok((ECHO, &[0x02, 0x66][..])));
    }

    #[test]
    fn drops_invalid_packets_with_reason() {
        fn set_byte(packet: &mut [u8], offset: usize, value: u8) {
            packet[offset] = value;
            fix_checksums(packet);
        }
        fn truncate(packet: &mut Vec<u8>, length: u8) {
            packet.truncate(length.into());
            set_byte(packet, 3, length);
        }
        type Change = fn(&mut Vec<u8>);
        let rows: [(&str, Change, DropReason); 17] = [
            ("empty packet", Vec::clear, DropReason::Length),
            ("IPv6", |packet| packet[0] = 0x60, DropReason::NotIpv4),
            ("a truncated IP header", |packet| packet.truncate(19), DropReason::Length),
            ("a truncated echo header", |packet| truncate(packet, 27), DropReason::Length),
            ("shorter than the length field", |packet| packet.truncate(29), DropReason::Length),
            ("longer than the length field", |packet| packet.push(0), DropReason::Length),
            ("IP options", |packet| packet[0] = 0x46, DropReason::Options),
            ("bad IP checksum", |packet| packet[10] ^= 1, DropReason::Malformed),
            ("bad ICMP checksum", |packet| packet[22] ^= 1, DropReason::Malformed),
            ("a first fragment", |packet| set_byte(packet, 6, 0x20), DropReason::Fragment),
            ("a last fragment", |packet| set_byte(packet, 7, 1), DropReason::Fragment),
            ("the reserved bit", |packet| set_byte(packet, 6, 0x80), DropReason::Fragment),
            ("wrong source address", |packet| set_byte(packet, 15, 12), DropReason::Source),
            ("TCP", |packet| set_byte(packet, 9, 6), DropReason::Protocol),
            ("a timestamp request", |packet| set_byte(packet, 20, 13), DropReason::Type),
            ("an echo reply", |packet| set_byte(packet, 20, 0), DropReason::Type),
            ("non-zero code", |packet| set_byte(packet, 21, 1), DropReason::Type),
        ];
        for (case, change, reason) in rows {
            let mut packet = request(ECHO, b"payload");
            change(&mut packet);
            assert_eq!(parse(&packet, WORKLOAD), Err(reason), "{case}");
        }
        let mut jumbo = request(ECHO, &[0; MAX_PAYLOAD_LEN]);
        jumbo.push(0);
        let length = u16::try_from(jumbo.len()).unwrap().to_be_bytes();
        jumbo[2..4].copy_from_slice(&length);
        fix_checksums(&mut jumbo);
        assert_eq!(parse(&jumbo, WORKLOAD), Err(DropReason::Length), "one byte too many");
    }

    proptest! {
        #[test]
        fn fuzz_smoke_mutated_packets(
            payload in proptest::collection::vec(any::<u8>(), 0..80),
            edits in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
            fixed: bool,
        ) {
            let mut packet = request(ECHO, &payload);
            for (offset, byte) in edits {
                let offset = offset.index(packet.len());
                packet[offset] = byte;
            }
            if fixed {
                fix_checksums(&mut packet);
            }
            if let Ok((echo, payload)) = parse(&packet, WORKLOAD) {
                prop_assert_eq!(&packet[12..16], &WORKLOAD.octets());
                let echo_reply = reply(echo, WORKLOAD, payload);
                prop_assert_eq!(checksum(&echo_reply[..IP_HEADER_LEN]), 0);
                prop_assert_eq!(checksum(&echo_reply[IP_HEADER_LEN..]), 0);
                prop_assert_eq!(&echo_reply[24..], &packet[24..], "id, sequence and payload must be echoed");
            }
        }
    }
}
