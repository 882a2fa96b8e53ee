//! Fuzzes the hello of a caller's supervisor, which must round-trip and yield a call ID that is safe to log, and
//! the detection of such a caller, which must decide once its buffer is full.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_supervisor::protocol::opening::{MAX_OPENING_LEN, Opening};
use nova_supervisor::protocol::preamble::Hello;

fuzz_target!(|data: &[u8]| {
    assert!(Opening::classify(data).is_some() || data.len() < MAX_OPENING_LEN);

    if let Some(hello) = data.first_chunk().map(Hello::decode) {
        assert!(hello.call_id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'));
        assert_eq!(Hello::decode(&hello.encode()), hello);
    }
});
