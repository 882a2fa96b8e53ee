//! Fuzzes a guest's response to a configuration push. A parsed response must encode to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::push::{PushResponse, RESPONSE_HEADER_LEN};

fuzz_target!(|data: &[u8]| {
    let Some((header, text)) = data.split_first_chunk::<RESPONSE_HEADER_LEN>() else { return };
    let Ok(header) = PushResponse::parse_header(*header) else { return };
    let Some(text) = text.get(..header.text_len) else { return };
    let response = header.with_text(text);
    // Invalid UTF-8 is replaced, so it does not round-trip.
    if std::str::from_utf8(text).is_ok() {
        assert_eq!(response.encode(), &data[..RESPONSE_HEADER_LEN + text.len()]);
    }
});
