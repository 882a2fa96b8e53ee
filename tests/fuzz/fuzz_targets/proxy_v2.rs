//! Fuzzes the PROXY v2 encoder. An independent TLV parser must recover the client's TLS details from the header.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_supervisor::protocol::proxy_v2::{TlsInfo, encode_header};

type Input<'a> = (u16, u16, &'a [u8], &'a str, Option<&'a [u8]>, &'a str, Option<&'a str>);

fuzz_target!(|input: Input<'_>| {
    let (src_port, dst_port, alpn, server_name, certificate, common_name, spiffe_id) = input;
    let tls = TlsInfo { version: "TLS 1.3", alpn, server_name, certificate, common_name, spiffe_id };
    let Ok(bytes) = encode_header(([10, 0, 0, 1], src_port).into(), ([10, 0, 0, 2], dst_port).into(), Some(&tls))
    else {
        return;
    };
    assert_eq!(usize::from(u16::from_be_bytes([bytes[14], bytes[15]])), bytes.len() - 16);
    let tlvs = parse_tlvs(&bytes[28..]);
    let find = |tlvs: &[(u8, Vec<u8>)], kind| {
        tlvs.iter().find(|(tlv_kind, _)| *tlv_kind == kind).map(|(_, value)| value.clone())
    };
    assert_eq!(find(&tlvs, 0x01).unwrap_or_default(), alpn);
    assert_eq!(find(&tlvs, 0x02).unwrap_or_default(), server_name.as_bytes());
    assert_eq!(find(&tlvs, 0xE7), spiffe_id.map(|id| id.as_bytes().to_vec()));
    let inner = parse_tlvs(&find(&tlvs, 0x20).unwrap()[5..]);
    assert_eq!(find(&inner, 0x28), certificate.map(<[u8]>::to_vec));
});

fn parse_tlvs(mut bytes: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let mut tlvs = Vec::new();
    while let [kind, high, low, rest @ ..] = bytes {
        let (value, rest) = rest.split_at(usize::from(u16::from_be_bytes([*high, *low])));
        tlvs.push((*kind, value.to_vec()));
        bytes = rest;
    }

    assert!(bytes.is_empty());
    tlvs
}
