//! Fuzzes canonical JSON. The canonical form must round-trip, and canonicalization must be
//! idempotent.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_bundle::canonical::Json;

fuzz_target!(|data: &[u8]| {
    let Ok(document) = Json::parse(data) else { return };
    let text = document.to_canonical();
    let again = Json::parse(text.as_bytes());
    assert_eq!(again.as_ref(), Ok(&document));
    assert_eq!(again.map(|again| again.to_canonical()), Ok(text.clone()));
    // serde_json must accept the output too, unless a number is out of range for `f64`.
    let elsewhere = serde_json::from_str::<serde_json::Value>(&text).map_err(|error| error.to_string());
    assert!(elsewhere.is_ok() || elsewhere.is_err_and(|error| error.starts_with("number out of range")));
});
