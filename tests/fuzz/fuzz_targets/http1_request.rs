//! See [`nova_fuzz::http1_request`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nova_fuzz::http1_request::check(data));
