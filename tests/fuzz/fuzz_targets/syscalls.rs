//! Any bytes as what guest and syscall supervisor say to each other: what parses encodes to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::syscalls::{SyscallResponse, HEADER_LEN, SyscallRequest, parse_header};

fuzz_target!(|data: &[u8]| {
    let Some((head, rest)) = data.split_first_chunk::<HEADER_LEN>() else { return };
    let Some(message) = parse_header(*head).ok().and_then(|length| rest.get(..length)) else { return };
    let whole = &data[..HEADER_LEN + message.len()];
    if let Ok(question) = SyscallRequest::decode(message) {
        assert_eq!(question.encode(), whole);
    }
    if let Ok(answer) = SyscallResponse::decode(message) {
        assert_eq!(answer.encode(), whole);
    }
});
