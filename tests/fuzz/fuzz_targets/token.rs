//! Fuzzes unverified JWT parsing and key set parsing. Neither may panic, and an accepted token must be within the size
//! limit.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_supervisor::jwt::{KeySet, MAX_TOKEN_LEN, UnverifiedToken};

fuzz_target!(|bytes: &[u8]| {
    if let Ok(token) = UnverifiedToken::parse(bytes) {
        assert!(bytes.len() <= MAX_TOKEN_LEN && token.algorithm.len() <= bytes.len());
    }
    let _ = KeySet::parse("fuzz", bytes);
});
