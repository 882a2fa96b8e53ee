//! Fuzzes ICMP link messages and packets from the guest kernel. Messages must round-trip. An accepted packet must be a
//! complete echo request from the workload, and the reply must echo its contents.
#![no_main]

use std::net::Ipv4Addr;

use libfuzzer_sys::fuzz_target;
use nova_proto::icmp::{MESSAGE_LEN, Message};
use nova_relay::relay::ping::packet;

const WORKLOAD: Ipv4Addr = Ipv4Addr::new(10, 64, 3, 11);

fuzz_target!(|data: &[u8]| {
    if let Some(bytes) = data.first_chunk::<MESSAGE_LEN>()
        && let Ok(message) = Message::parse(*bytes)
    {
        assert_eq!(message.encode(), *bytes);
    }
    if let Ok((echo, payload)) = packet::parse(data, WORKLOAD) {
        assert!(data.len() <= packet::MAX_PACKET_LEN && data[12..16] == WORKLOAD.octets());
        let reply = packet::reply(echo, WORKLOAD, payload);
        assert_eq!(reply[24..], data[24..], "reply should echo the id, sequence and payload");
    }
});
