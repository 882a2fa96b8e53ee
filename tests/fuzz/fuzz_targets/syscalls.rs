//! Any bytes as what guest and syscall supervisor say to each other: what parses encodes to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::syscalls::{Answer, HEAD_LEN, Question, parse_head};

fuzz_target!(|data: &[u8]| {
    let Some((head, rest)) = data.split_first_chunk::<HEAD_LEN>() else { return };
    let Some(message) = parse_head(*head).ok().and_then(|length| rest.get(..length)) else { return };
    let whole = &data[..HEAD_LEN + message.len()];
    if let Ok(question) = Question::decode(message) {
        assert_eq!(question.encode(), whole);
    }
    if let Ok(answer) = Answer::decode(message) {
        assert_eq!(answer.encode(), whole);
    }
});
