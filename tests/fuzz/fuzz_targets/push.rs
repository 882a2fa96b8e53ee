//! Any bytes as a guest's answer to its configuration: what parses encodes to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::push::{ANSWER_HEAD_LEN, Answer};

fuzz_target!(|data: &[u8]| {
    let Some((head, text)) = data.split_first_chunk::<ANSWER_HEAD_LEN>() else { return };
    let Ok(head) = Answer::parse_head(*head) else { return };
    let Some(text) = text.get(..head.text_len) else { return };
    let answer = head.with_text(text);
    // What is no UTF-8 is replaced.
    if std::str::from_utf8(text).is_ok() {
        assert_eq!(answer.encode(), &data[..ANSWER_HEAD_LEN + text.len()]);
    }
});
