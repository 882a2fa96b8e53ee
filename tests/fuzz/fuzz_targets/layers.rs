//! See [`nova_fuzz::layers`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nova_fuzz::layers::check(data));
