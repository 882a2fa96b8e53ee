//! Fuzzes a guest's response to a configuration push. A parsed response must encode to the same
//! bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::push::{PushResponse, RESPONSE_HEADER_LEN};

fuzz_target!(|data: &[u8]| {
    let Some((head, text)) = data.split_first_chunk::<RESPONSE_HEADER_LEN>() else { return };
    let Ok(head) = PushResponse::parse_header(*head) else { return };
    let Some(text) = text.get(..head.text_len) else { return };
    let answer = head.with_text(text);
    // Invalid UTF-8 is replaced, so it does not round-trip.
    if std::str::from_utf8(text).is_ok() {
        assert_eq!(answer.encode(), &data[..RESPONSE_HEADER_LEN + text.len()]);
    }
});
