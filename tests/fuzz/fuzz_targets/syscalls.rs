//! Fuzzes the messages between a guest and the syscall supervisor. A parsed message must encode to
//! the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::syscalls::{HEADER_LEN, SyscallRequest, SyscallResponse, parse_header};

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
