//! Detects non-HTTP protocols by leading bytes that cannot start an HTTP/1 request.
//!
//! This distinguishes them from malformed HTTP. Detection cannot wait for a full line, because most such clients wait
//! for a reply before sending more, and their data may contain a line ending by chance.

use crate::RejectReason;
use crate::head::MAX_METHOD_LEN;

/// Content type of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 0x16;
/// Prefixes that would also be valid in a method: SSH, and Redis (RESP) arrays.
const NON_HTTP_PREFIXES: [&[u8]; 10] = [b"SSH-", b"*1", b"*2", b"*3", b"*4", b"*5", b"*6", b"*7", b"*8", b"*9"];
/// PROXY protocol v1 and v2 signatures.
const PROXY_SIGNATURES: [&[u8]; 3] = [b"PROXY TCP", b"PROXY UNKNOWN", b"\r\n\r\n\0\r\nQUIT\n"];

/// Checks a possibly partial request line. Once it fails, further bytes do not change the error.
pub(crate) fn check_prefix(bytes: &[u8]) -> Result<(), RejectReason> {
    if bytes.first() == Some(&TLS_HANDSHAKE) {
        return Err(RejectReason::Tls);
    }
    if PROXY_SIGNATURES.iter().any(|prefix| bytes.starts_with(prefix)) {
        return Err(RejectReason::ProxyHeader);
    }

    let is_delimiter = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
    let first = &bytes[..bytes.len().min(MAX_METHOD_LEN + 1)];
    let method = &first[..first.iter().position(is_delimiter).unwrap_or(first.len())];
    if method.iter().any(|byte| byte.is_ascii_control() || !byte.is_ascii())
        || NON_HTTP_PREFIXES.iter().any(|prefix| method.starts_with(prefix))
    {
        return Err(RejectReason::NotHttp);
    }

    if method.len() > MAX_METHOD_LEN { Err(RejectReason::BadRequestLine) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_non_http_protocols() {
        let cases: [(&[u8], RejectReason); 14] = [
            (&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3, 10], RejectReason::Tls),
            // PostgreSQL SSLRequest and StartupMessage.
            (&[0, 0, 0, 8, 4, 0xd2, 0x16, 0x2f], RejectReason::NotHttp),
            (b"\0\0\0\x0a\0\x03\0\0user\0", RejectReason::NotHttp),
            (b"AMQP\0\0\x09\x01", RejectReason::NotHttp),
            // MQTT, MongoDB, Kafka, Cassandra, LDAP, DNS, SOCKS.
            (b"\x10\x0c\0\x04MQTT", RejectReason::NotHttp),
            (b":\0\0\0\x01\0\0\0", RejectReason::NotHttp),
            (b"\0\0\0\x1a\0\x12", RejectReason::NotHttp),
            (b"\x04\0\0\0\x05", RejectReason::NotHttp),
            (b"0\x0c\x02\x01\x01", RejectReason::NotHttp),
            (b"\x05\x01\0", RejectReason::NotHttp),
            (b"SSH-2.0-OpenSSH_9.6\r\n", RejectReason::NotHttp),
            (b"*1\r\n$4\r\nPING\r\n", RejectReason::NotHttp),
            (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", RejectReason::ProxyHeader),
            (b"\r\n\r\n\0\r\nQUIT\n\x21\x11", RejectReason::ProxyHeader),
        ];

        for (bytes, reason) in cases {
            assert_eq!(check_prefix(bytes), Err(reason), "{bytes:?}");
        }

        assert_eq!(check_prefix(&[b'A'; 40]), Err(RejectReason::BadRequestLine), "longer than any method");
        for bytes in
            [&b""[..], b"G", b"GET /\0", b"PROXY / HTTP/1.1", b"* / HTTP/1.1", b"\r\nGET", b"M-SEARCH * HTTP/1.1"]
        {
            assert_eq!(check_prefix(bytes), Ok(()), "{bytes:?}");
        }
    }
}
