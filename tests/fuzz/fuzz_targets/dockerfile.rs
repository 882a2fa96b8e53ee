//! See [`nova_fuzz::dockerfile`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nova_fuzz::dockerfile::check(data));
