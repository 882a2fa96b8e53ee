//! Recognises other protocols by first bytes that no request of HTTP/1 has. So they are told from broken clients, and
//! at once: most of them wait for an answer before they send more, and what they send may hold a line end by accident.

use super::Refusal;
use super::head::METHOD_MAX;

/// The first byte of a TLS handshake.
const TLS: u8 = 0x16;
/// First bytes of other protocols that could also be those of a method: SSH, and Redis with an array.
const OTHERS: [&[u8]; 10] = [b"SSH-", b"*1", b"*2", b"*3", b"*4", b"*5", b"*6", b"*7", b"*8", b"*9"];
/// Headers of the PROXY protocol, versions 1 and 2.
const PROXY: [&[u8]; 3] = [b"PROXY TCP", b"PROXY UNKNOWN", b"\r\n\r\n\0\r\nQUIT\n"];

/// Looks at the begin of a request line as far as it has come; more bytes do not change what is found.
pub(super) fn check_begin(bytes: &[u8]) -> Result<(), Refusal> {
    if bytes.first() == Some(&TLS) {
        return Err(Refusal::Tls);
    }
    if PROXY.iter().any(|begin| bytes.starts_with(begin)) {
        return Err(Refusal::ProxyHeader);
    }
    let ends = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
    let first = &bytes[..bytes.len().min(METHOD_MAX + 1)];
    let method = &first[..first.iter().position(ends).unwrap_or(first.len())];
    if method.iter().any(|byte| byte.is_ascii_control() || !byte.is_ascii())
        || OTHERS.iter().any(|begin| method.starts_with(begin))
    {
        return Err(Refusal::NotHttp);
    }
    if method.len() > METHOD_MAX { Err(Refusal::BadRequestLine) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_protocol_is_known_by_its_first_bytes() {
        let cases: [(&[u8], Refusal); 14] = [
            (&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3, 10], Refusal::Tls),
            // PostgreSQL: a question for TLS, and a startup message.
            (&[0, 0, 0, 8, 4, 0xd2, 0x16, 0x2f], Refusal::NotHttp),
            (b"\0\0\0\x0a\0\x03\0\0user\0", Refusal::NotHttp),
            (b"AMQP\0\0\x09\x01", Refusal::NotHttp),
            // MQTT, MongoDB, Kafka, Cassandra, LDAP, DNS, SOCKS.
            (b"\x10\x0c\0\x04MQTT", Refusal::NotHttp),
            (b":\0\0\0\x01\0\0\0", Refusal::NotHttp),
            (b"\0\0\0\x1a\0\x12", Refusal::NotHttp),
            (b"\x04\0\0\0\x05", Refusal::NotHttp),
            (b"0\x0c\x02\x01\x01", Refusal::NotHttp),
            (b"\x05\x01\0", Refusal::NotHttp),
            (b"SSH-2.0-OpenSSH_9.6\r\n", Refusal::NotHttp),
            (b"*1\r\n$4\r\nPING\r\n", Refusal::NotHttp),
            (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", Refusal::ProxyHeader),
            (b"\r\n\r\n\0\r\nQUIT\n\x21\x11", Refusal::ProxyHeader),
        ];
        for (bytes, refusal) in cases {
            assert_eq!(check_begin(bytes), Err(refusal), "{bytes:?}");
        }
        assert_eq!(check_begin(&[b'A'; 40]), Err(Refusal::BadRequestLine), "longer than any method");
        for bytes in
            [&b""[..], b"G", b"GET /\0", b"PROXY / HTTP/1.1", b"* / HTTP/1.1", b"\r\nGET", b"M-SEARCH * HTTP/1.1"]
        {
            assert_eq!(check_begin(bytes), Ok(()), "{bytes:?}");
        }
    }
}
