//! See [`nova_fuzz::http1_response`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nova_fuzz::http1_response::check(data));
