//! Fuzzes canonical JSON. The canonical form must round-trip, and canonicalization must be idempotent.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_bundle::canonical::Json;

fuzz_target!(|data: &[u8]| {
    let Ok(document) = Json::parse(data) else { return };
    let text = document.to_canonical();
    let reparsed = Json::parse(text.as_bytes());
    assert_eq!(reparsed.as_ref(), Ok(&document));
    assert_eq!(reparsed.map(|reparsed| reparsed.to_canonical()), Ok(text.clone()));
    // serde_json must accept the output too, unless a number is out of range for `f64`.
    let serde_result = serde_json::from_str::<serde_json::Value>(&text).map_err(|error| error.to_string());
    assert!(serde_result.is_ok() || serde_result.is_err_and(|error| error.starts_with("number out of range")));
});
