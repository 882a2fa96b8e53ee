//! See [`nova_fuzz::h2_frames`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nova_fuzz::h2_frames::check(data));
