//! PROXY protocol v2 encoder. On a TCP port, the header precedes the payload and describes the caller to the app.
//!
//! ```text
//! signature (12) | 0x21 | family | length u16 | source, destination: addresses, then ports | TLVs
//! TLV: type u8 | length u16 | value
//!   0x01 ALPN, 0x02 SNI                    if present
//!   0x20 SSL: flags u8 | verify u32 = 0    0x01 TLS, 0x06 verified client certificate
//!        0x21 version | 0x22 CN | 0x28 client certificate, DER
//!   0xE7 the caller's SPIFFE ID
//! ```
//! Order and content match Ghostunnel's `tls-full` mode, so apps written for it work unchanged. 0xE7 is our own
//! extension and comes last. Ports without TLS send only the addresses.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, command PROXY.
const PROXY: u8 = 0x21;
const TCP4: u8 = 0x11;
const TCP6: u8 = 0x21;

/// The complete header for connections that the proxy originates, such as health checks: command LOCAL, no addresses.
pub(crate) const LOCAL: [u8; 16] = *b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

const ALPN: u8 = 0x01;
const AUTHORITY: u8 = 0x02;
const SSL: u8 = 0x20;
const SSL_VERSION: u8 = 0x21;
const SSL_CN: u8 = 0x22;
const SSL_CLIENT_CERT: u8 = 0x28;
/// From the range reserved for custom use (0xE0 to 0xEF). No other use of this type is known.
const SPIFFE_ID: u8 = 0xE7;

const CLIENT_SSL: u8 = 0x01;
/// `PP2_CLIENT_CERT_CONN | PP2_CLIENT_CERT_SESS`. Both apply because sessions are never resumed.
const CLIENT_CERT: u8 = 0x02 | 0x04;

/// Details of the caller's TLS session.
#[derive(Debug, Clone, Copy)]
pub struct TlsInfo<'a> {
    /// The protocol version as text, such as `TLS 1.3`.
    pub version: &'a str,
    /// The negotiated ALPN protocol, or empty.
    pub alpn: &'a [u8],
    /// The SNI host name, or empty.
    pub server_name: &'a str,
    /// The verified client certificate, in DER.
    pub certificate: Option<&'a [u8]>,
    /// The certificate's common name, or empty.
    pub common_name: &'a str,
    /// The certificate's SPIFFE ID.
    pub spiffe_id: Option<&'a str>,
}

/// The header would exceed the format's limit of 65,535 bytes after the length field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the client's certificate is too long for a PROXY header")]
pub struct HeaderTooLongError;

/// Encodes the header for a connection from `source` to `destination`. Fails if the client certificate does not fit.
pub fn encode_header(
    source: SocketAddr,
    destination: SocketAddr,
    tls: Option<&TlsInfo<'_>>,
) -> Result<Vec<u8>, HeaderTooLongError> {
    let (family, mut body) = encode_addresses(source, destination);
    if let Some(tls) = tls {
        if !tls.alpn.is_empty() {
            push_tlv(&mut body, ALPN, tls.alpn)?;
        }
        if !tls.server_name.is_empty() {
            push_tlv(&mut body, AUTHORITY, tls.server_name.as_bytes())?;
        }

        push_tlv(&mut body, SSL, &encode_ssl_tlv(tls)?)?;
        if let Some(id) = tls.spiffe_id {
            push_tlv(&mut body, SPIFFE_ID, id.as_bytes())?;
        }
    }

    let length = u16::try_from(body.len()).map_err(|_| HeaderTooLongError)?;
    Ok([&SIGNATURE[..], &[PROXY, family], &length.to_be_bytes(), &body].concat())
}

fn encode_addresses(source: SocketAddr, destination: SocketAddr) -> (u8, Vec<u8>) {
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();
    match (source.ip().to_canonical(), destination.ip().to_canonical()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (TCP4, [&from.octets()[..], &to.octets(), &ports].concat()),
        (from, to) => (TCP6, [&to_ipv6(from).octets()[..], &to_ipv6(to).octets(), &ports].concat()),
    }
}

fn to_ipv6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    }
}

fn encode_ssl_tlv(tls: &TlsInfo<'_>) -> Result<Vec<u8>, HeaderTooLongError> {
    let certificate = if tls.certificate.is_some() { CLIENT_CERT } else { 0 };
    let mut value = vec![CLIENT_SSL | certificate, 0, 0, 0, 0];
    push_tlv(&mut value, SSL_VERSION, tls.version.as_bytes())?;

    if let Some(der) = tls.certificate {
        if !tls.common_name.is_empty() {
            push_tlv(&mut value, SSL_CN, tls.common_name.as_bytes())?;
        }
        push_tlv(&mut value, SSL_CLIENT_CERT, der)?;
    }

    Ok(value)
}

fn push_tlv(buf: &mut Vec<u8>, kind: u8, value: &[u8]) -> Result<(), HeaderTooLongError> {
    let length = u16::try_from(value.len()).map_err(|_| HeaderTooLongError)?;
    buf.push(kind);
    buf.extend(length.to_be_bytes());
    buf.extend(value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GHOSTUNNEL: &str = include_str!("ghostunnel.txt");

    fn ghostunnel_vector(name: &str) -> Vec<u8> {
        let line = GHOSTUNNEL.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        hex::decode(line.unwrap()).unwrap()
    }

    fn encode(v6: bool, tls: Option<&TlsInfo<'_>>) -> Vec<u8> {
        let (from, to) =
            if v6 { ("[fd00::21]:40000", "[fd00::70]:443") } else { ("10.64.3.21:40000", "10.64.3.70:443") };
        encode_header(from.parse().unwrap(), to.parse().unwrap(), tls).unwrap()
    }

    fn plain() -> TlsInfo<'static> {
        TlsInfo { version: "TLS 1.3", alpn: b"", server_name: "", certificate: None, common_name: "", spiffe_id: None }
    }

    #[test]
    fn matches_ghostunnel_output() {
        let with_cn = ghostunnel_vector("cert_cn");
        let without_cn = ghostunnel_vector("cert_no_cn");
        let with_sni = TlsInfo { server_name: "service-a.t.nova", ..plain() };
        let mtls = TlsInfo { certificate: Some(&with_cn), common_name: "x", ..with_sni };
        assert_eq!(encode(false, None), ghostunnel_vector("conn_v4"));
        assert_eq!(encode(true, None), ghostunnel_vector("conn_v6"));
        assert_eq!(encode(false, Some(&mtls)), ghostunnel_vector("mtls_cn_v4"));

        let unnamed = TlsInfo { certificate: Some(&without_cn), ..plain() };
        assert_eq!(encode(true, Some(&unnamed)), ghostunnel_vector("mtls_v6"));
        assert_eq!(encode(false, Some(&TlsInfo { alpn: b"h2", ..mtls })), ghostunnel_vector("mtls_alpn_v4"));
        assert_eq!(encode(false, Some(&TlsInfo { version: "TLS 1.2", ..with_sni })), ghostunnel_vector("tls12_v4"));
    }

    #[test]
    fn appends_spiffe_id_last() {
        let certificate = ghostunnel_vector("cert_cn");
        let mtls = TlsInfo { certificate: Some(&certificate), common_name: "x", ..plain() };
        let without_id = encode(false, Some(&mtls));
        let with_id = encode(false, Some(&TlsInfo { spiffe_id: Some("spiffe://nova.test/t/t/w/x"), ..mtls }));
        let tail = [&[0xE7, 0, 26][..], b"spiffe://nova.test/t/t/w/x"].concat();
        assert_eq!(with_id[16..], [&without_id[16..], &tail].concat());
        assert_eq!(with_id[14..16], u16::try_from(with_id.len() - 16).unwrap().to_be_bytes());
    }

    #[test]
    fn handles_mapped_and_mixed_families() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        let mapped = encode_header(addr("[::ffff:10.64.3.21]:40000"), addr("10.64.3.70:443"), None);
        assert_eq!(mapped.unwrap(), ghostunnel_vector("conn_v4"));
        let mixed = encode_header(addr("10.64.3.21:1"), addr("[fd00::70]:2"), None).unwrap();
        assert_eq!((mixed[13], mixed.len()), (TCP6, 52));
    }

    #[test]
    fn rejects_oversized_certificate() {
        let with_cert_len = |length: usize| {
            let certificate = vec![0; length];
            let tls = TlsInfo { certificate: Some(&certificate), ..plain() };
            encode_header(([10, 0, 0, 1], 1).into(), ([10, 0, 0, 2], 2).into(), Some(&tls))
        };
        // Overhead: addresses (12), SSL TLV header (3) and fixed fields (5), version TLV (10), certificate TLV header
        // (3).
        assert_eq!(with_cert_len(65_502).map(|header| header.len()), Ok(16 + 65_535));

        for length in [65_503, 65_536, 70_000] {
            assert_eq!(with_cert_len(length), Err(HeaderTooLongError), "{length}");
        }
    }

    /// Parses `bytes` into (type, value) pairs. Panics on trailing bytes.
    fn read_tlvs(mut bytes: &[u8]) -> Vec<(u8, Vec<u8>)> {
        let mut tlvs = Vec::new();
        while let [kind, high, low, rest @ ..] = bytes {
            let (value, rest) = rest.split_at(usize::from(u16::from_be_bytes([*high, *low])));
            tlvs.push((*kind, value.to_vec()));
            bytes = rest;
        }

        assert!(bytes.is_empty(), "{bytes:?}");
        tlvs
    }

    proptest! {
        #[test]
        fn fuzz_smoke_header_round_trips(
            ports in any::<(u16, u16)>(),
            alpn in prop::collection::vec(any::<u8>(), 0..40),
            server_name in ".{0,40}",
            certificate in prop::option::of(prop::collection::vec(any::<u8>(), 0..2000)),
            common_name in ".{0,40}",
            spiffe_id in prop::option::of(".{0,60}"),
        ) {
            let tls = TlsInfo {
                version: "TLS 1.3", alpn: &alpn, server_name: &server_name, certificate: certificate.as_deref(),
                common_name: &common_name, spiffe_id: spiffe_id.as_deref(),
            };
            let bytes = encode_header(([10, 0, 0, 1], ports.0).into(), ([10, 0, 0, 2], ports.1).into(), Some(&tls))
                .unwrap();
            prop_assert_eq!(usize::from(u16::from_be_bytes([bytes[14], bytes[15]])), bytes.len() - 16);
            let tlvs = read_tlvs(&bytes[28..]);
            let value = |kind: u8| tlvs.iter().find(|(tlv_type, _)| *tlv_type == kind).map(|(_, value)| value.clone());
            prop_assert_eq!(value(0x01).unwrap_or_default(), alpn.clone());
            prop_assert_eq!(value(0x02).unwrap_or_default(), server_name.as_bytes());
            prop_assert_eq!(value(0xE7), spiffe_id.as_ref().map(|id| id.as_bytes().to_vec()));
            let ssl = value(0x20).unwrap();
            prop_assert_eq!(ssl[0], if certificate.is_some() { 7 } else { 1 });
            let inner = read_tlvs(&ssl[5..]);
            let sub_tlv = |kind: u8| inner.iter().find(|(tlv_type, _)| *tlv_type == kind).map(|(_, value)| value.clone());
            prop_assert_eq!(sub_tlv(0x28), certificate.clone());
        }
    }
}
