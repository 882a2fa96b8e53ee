//! Fuzzes the relay hello. A parsed hello must encode to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::hello::{HEADER_LEN, parse_header};

fuzz_target!(|data: &[u8]| {
    let Some((header, target)) = data.split_first_chunk::<HEADER_LEN>() else { return };
    let Ok(header) = parse_header(header) else { return };
    let Some(target) = target.get(..header.target_len) else { return };
    if let Ok(hello) = header.with_target(target) {
        assert_eq!(hello.encode().as_deref(), Ok(&data[..HEADER_LEN + target.len()]));
    }
});
