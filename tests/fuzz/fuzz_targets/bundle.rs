//! Fuzzes bundle loading. Verification must fail without keys, and unverified parsing must not panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_bundle::{VerifyKeys, VerifyOptions, inspect};
use nova_engine::{dangerous_unverified, verify};

fuzz_target!(|data: &[u8]| {
    let keys = VerifyKeys::default();
    let options =
        VerifyOptions { keys: &keys, key_id: None, scope: "node-1", now: 0, stale_grace: 0, newer_than: None };
    assert!(verify(data, &options).is_err());
    let _ = inspect(data);
    if let Ok(bundle) = dangerous_unverified(data) {
        let _ = nova_engine::engine::Policy::load(bundle);
    }
});
