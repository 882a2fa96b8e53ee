//! See [`nova_fuzz::hello_tracker`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nova_fuzz::hello_tracker::check(data));
