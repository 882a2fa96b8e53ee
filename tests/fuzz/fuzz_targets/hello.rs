//! Fuzzes the relay hello. A parsed hello must encode to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::hello::{HEADER_LEN, parse_header};

fuzz_target!(|data: &[u8]| {
    let Some((head, target)) = data.split_first_chunk::<HEADER_LEN>() else { return };
    let Ok(head) = parse_header(head) else { return };
    let Some(target) = target.get(..head.target_len) else { return };
    if let Ok(hello) = head.with_target(target) {
        assert_eq!(hello.encode().as_deref(), Ok(&data[..HEADER_LEN + target.len()]));
    }
});
