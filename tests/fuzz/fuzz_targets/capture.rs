//! Fuzzes the relay's packet parser, TCP translation and DNS server. See [`nova_fuzz::capture`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nova_fuzz::capture::check(data));
