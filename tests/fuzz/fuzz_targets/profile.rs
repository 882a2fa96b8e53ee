//! Fuzzes syscall profiles in native, signed and imported formats. Verification must fail without keys, parsed profiles
//! must round-trip, and no filter may exceed the kernel's size limit.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_bundle::VerifyKeys;
use nova_profile::{Arch, Profile, import, verify};
use nova_proto::syscalls::MAX_FILTER_INSTRUCTIONS;

fuzz_target!(|text: &str| {
    assert!(verify(text.as_bytes(), &VerifyKeys::default()).is_err());
    let _ = import("foreign", text, None);
    if let Ok(profile) = Profile::parse(text.as_bytes()) {
        let reparsed = Profile::parse(profile.to_json().as_bytes()).unwrap();
        assert_eq!((&reparsed, reparsed.sha256()), (&profile, profile.sha256()));
        for arch in Arch::ALL {
            assert!(profile.plan(arch).filters.iter().all(|filter| filter.len() <= MAX_FILTER_INSTRUCTIONS * 8));
        }
    }
});
