//! Any bytes as a guest's answer to its configuration: what parses encodes to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::push::{RESPONSE_HEADER_LEN, PushResponse};

fuzz_target!(|data: &[u8]| {
    let Some((head, text)) = data.split_first_chunk::<RESPONSE_HEADER_LEN>() else { return };
    let Ok(head) = PushResponse::parse_header(*head) else { return };
    let Some(text) = text.get(..head.text_len) else { return };
    let answer = head.with_text(text);
    // What is no UTF-8 is replaced.
    if std::str::from_utf8(text).is_ok() {
        assert_eq!(answer.encode(), &data[..RESPONSE_HEADER_LEN + text.len()]);
    }
});
