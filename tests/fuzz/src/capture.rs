//! Packets from the guest kernel, each prefixed with its length as one byte.
//!
//! Only the segments of an admitted flow are forwarded, and only their addresses and checksums change. Every reply is a
//! well-formed packet, and a DNS response has the ID of its query.

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use nova_proto::guest::SyntheticRange;
use nova_relay::relay::capture::dns::{NameServer, Resolution, Transport};
use nova_relay::relay::capture::nat::{Action, NatTable, Rejection};
use nova_relay::relay::packet::{self, DropReason, MAX_ECHO_PAYLOAD_LEN, Packet, Segment};

const WORKLOAD: Ipv4Addr = Ipv4Addr::new(10, 64, 3, 11);
const LISTENER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 0, 8), 15_006);

pub fn check(mut data: &[u8]) {
    let mut table = NatTable::new(LISTENER);
    let mut admitted = HashSet::new();

    let mut server = NameServer::new(true, SyntheticRange::default());
    let mut now = Instant::now();
    while let Some((bytes, rest)) = data.split_first().and_then(|(len, rest)| rest.split_at_checked((*len).into())) {
        data = rest;
        now += Duration::from_secs(3);
        table.expire(now);

        match packet::parse(bytes, WORKLOAD) {
            Ok(Packet::Tcp(segment)) => check_tcp(&mut table, &mut admitted, bytes, &segment, now),
            Ok(Packet::Udp(_, payload)) => check_dns(&mut server, payload, now),
            Ok(Packet::Echo(_, payload)) => {
                assert!(payload.len() <= MAX_ECHO_PAYLOAD_LEN && bytes[12..16] == WORKLOAD.octets());
            }
            Err(_) => {}
        }
    }
}

fn check_tcp(
    table: &mut NatTable<()>,
    admitted: &mut HashSet<SocketAddrV4>,
    original: &[u8],
    segment: &Segment,
    now: Instant,
) {
    let mut bytes = original.to_vec();
    match table.translate(&mut bytes, segment, now) {
        Action::Forward => {
            let Ok(Packet::Tcp(rewritten)) = packet::parse(&bytes, WORKLOAD) else { unreachable!("{bytes:?}") };
            assert_eq!(Segment { addresses: segment.addresses, ..rewritten }, *segment);
            assert_eq!(bytes[38..], original[38..]);
            let before = segment.addresses;
            let after = rewritten.addresses;
            assert!(admitted.contains(&if before.source == LISTENER { before.destination } else { after.source }));
        }
        // The sequence number selects the decision.
        Action::Decide(alias) => match segment.sequence % 4 {
            0 => assert!(table.admit(alias, ()).is_some() && admitted.insert(alias)),
            1 => assert_eq!(table.accept(alias), None),
            choice => {
                let rejection = if choice == 2 { Rejection::Refused } else { Rejection::HostUnreachable };
                check_reply(&table.reject(alias, rejection).unwrap_or_default());
                table.release(alias, now);
            }
        },
        Action::Reply(reply) => check_reply(&reply),
        Action::Drop => {}
    }
}

/// Checks that `reply` is a TCP reset or an ICMP error.
fn check_reply(reply: &[u8]) {
    let parsed = packet::parse(reply, WORKLOAD);
    assert!(matches!(parsed, Ok(Packet::Tcp(Segment { rst: true, .. })) | Err(DropReason::Source | DropReason::Type)));
}

fn check_dns(server: &mut NameServer, query: &[u8], now: Instant) {
    let response = match server.resolve(query, Transport::Udp, now) {
        None => return,
        Some(Resolution::Respond(response)) => response,
        // The query doubles as the supervisor's response.
        Some(Resolution::Forward(_, response)) => server.complete(*response, Some(query), now),
    };
    assert_eq!(response[..2], query[..2]);
}
