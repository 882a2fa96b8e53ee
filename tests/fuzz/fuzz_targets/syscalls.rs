//! Fuzzes the messages between a guest and the syscall supervisor. A parsed message must encode to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::syscalls::{HEADER_LEN, SyscallRequest, SyscallResponse, parse_header};

fuzz_target!(|data: &[u8]| {
    let Some((header, rest)) = data.split_first_chunk::<HEADER_LEN>() else { return };
    let Some(message) = parse_header(*header).ok().and_then(|length| rest.get(..length)) else { return };
    let encoded = &data[..HEADER_LEN + message.len()];
    if let Ok((image, request)) = SyscallRequest::decode_with_image(message) {
        assert_eq!(request.encode_for(image.as_ref()), encoded);
    }
    if let Ok(response) = SyscallResponse::decode(message) {
        assert_eq!(response.encode(), encoded);
    }
});
