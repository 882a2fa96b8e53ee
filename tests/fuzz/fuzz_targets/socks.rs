//! Fuzzes the SOCKS5 parsers. An incomplete parse must request more bytes than it was given, and trailing bytes must
//! not change a final result.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_supervisor::protocol::socks5::{ParseStatus, parse_greeting, parse_request};

fuzz_target!(|data: &[u8]| {
    check_incremental(parse_greeting, data);
    check_incremental(parse_request, data);
});

fn check_incremental<T: PartialEq + std::fmt::Debug>(parse: impl Fn(&[u8]) -> ParseStatus<T>, data: &[u8]) {
    let mut len = 0;
    while let Some(bytes) = data.get(..len) {
        match parse(bytes) {
            ParseStatus::Incomplete(needed) => {
                assert!(needed > len);
                len = needed;
            }
            status => return assert_eq!(parse(data), status),
        }
    }
}
