//! Fuzzes record headers. A parsed header must encode to the same bytes, and its payload length must be within the
//! limit.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_proto::frame::{HEADER_LEN, MAX_PAYLOAD, Record};

fuzz_target!(|data: &[u8]| {
    let mut rest = data;
    while let Some((header, after)) = rest.split_first_chunk::<HEADER_LEN>() {
        let Ok(record) = Record::parse(*header) else { return };
        assert_eq!(record.encode(), *header);
        let payload = if let Record::Data(length) | Record::Padded(length) = record { length } else { 0 };
        assert!(payload <= MAX_PAYLOAD);
        rest = after.get(record.padding_len() + payload..).unwrap_or(&[]);
    }
});
