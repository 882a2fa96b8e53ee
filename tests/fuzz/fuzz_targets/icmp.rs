//! Fuzzes ICMP link messages, which must round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::icmp::{MESSAGE_LEN, Message};

fuzz_target!(|data: &[u8]| {
    if let Some(bytes) = data.first_chunk::<MESSAGE_LEN>()
        && let Ok(message) = Message::parse(*bytes)
    {
        assert_eq!(message.encode(), *bytes);
    }
});
