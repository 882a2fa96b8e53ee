//! Fuzzes the console protocol. A parsed message must encode to the same bytes, and no prefix of it may parse.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::container::Message;

fuzz_target!(|data: &[u8]| {
    let mut rest = data;
    while let Ok(Some((message, length))) = Message::parse(rest) {
        assert_eq!(message.encode().as_deref(), Ok(&rest[..length]));
        assert_eq!(Message::parse(&rest[..length - 1]), Ok(None));
        rest = &rest[length..];
    }
});
