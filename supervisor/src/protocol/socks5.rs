//! Sans-io parsers for SOCKS5 client messages (RFC 1928, sections 3 to 5).
//!
//! Each parser reports exactly how many bytes it needs, so the reader never consumes past the end of a message.

use std::net::{Ipv4Addr, Ipv6Addr};

/// First byte of every message.
pub(crate) const VERSION: u8 = 5;

pub(crate) const GENERAL_FAILURE: u8 = 1;
pub(crate) const COMMAND_NOT_SUPPORTED: u8 = 7;
const ADDRESS_TYPE_NOT_SUPPORTED: u8 = 8;

const NO_AUTHENTICATION: u8 = 0;
const CONNECT: u8 = 1;

/// The result of parsing a possibly partial message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ParseStatus<T> {
    /// The parser needs this many bytes in total to continue.
    Incomplete(usize),
    Complete(T),
    /// The message must be rejected with this reply code.
    Rejected(u8),
}

/// Parses the greeting and returns whether it offers "no authentication", the only supported method.
pub fn parse_greeting(bytes: &[u8]) -> ParseStatus<bool> {
    let [version, count, methods @ ..] = bytes else { return ParseStatus::Incomplete(2) };
    if methods.len() < usize::from(*count) {
        return ParseStatus::Incomplete(2 + usize::from(*count));
    }
    ParseStatus::Complete(*version == VERSION && methods[..usize::from(*count)].contains(&NO_AUTHENTICATION))
}

/// Parses a request into its host and port. The host is not validated.
pub fn parse_request(bytes: &[u8]) -> ParseStatus<(String, u16)> {
    let [version, command, reserved, kind, address @ ..] = bytes else { return ParseStatus::Incomplete(4) };
    if *version != VERSION || *reserved != 0 {
        return ParseStatus::Rejected(GENERAL_FAILURE);
    }

    let (offset, len) = match (kind, address.first()) {
        (1, _) => (4, 4),
        (4, _) => (4, 16),
        (3, None) => return ParseStatus::Incomplete(5),
        (3, Some(len)) => (5, usize::from(*len)),
        _ => return ParseStatus::Rejected(ADDRESS_TYPE_NOT_SUPPORTED),
    };

    let Some(&[high, low]) = bytes.get(offset + len..offset + len + 2) else {
        return ParseStatus::Incomplete(offset + len + 2);
    };

    // Checked after the whole message has been read, because closing with unread data resets the connection.
    if *command != CONNECT {
        return ParseStatus::Rejected(COMMAND_NOT_SUPPORTED);
    }

    match (decode_host(*kind, &bytes[offset..offset + len]), u16::from_be_bytes([high, low])) {
        (Some(host), port @ 1..) => ParseStatus::Complete((host, port)),
        _ => ParseStatus::Rejected(GENERAL_FAILURE),
    }
}

fn decode_host(kind: u8, bytes: &[u8]) -> Option<String> {
    Some(match kind {
        1 => Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).to_string(),
        4 => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string(),
        _ => std::str::from_utf8(bytes).ok()?.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds `parse` the bytes it asks for. Returns the number consumed and the final result.
    fn drive<T>(parse: impl Fn(&[u8]) -> ParseStatus<T>, bytes: &[u8]) -> Option<(usize, ParseStatus<T>)> {
        let mut len = 0;
        loop {
            match parse(bytes.get(..len)?) {
                ParseStatus::Incomplete(needed) => {
                    assert!(needed > len, "parser asked for {needed} bytes but already had {len}");
                    len = needed;
                }
                result => return Some((len, result)),
            }
        }
    }

    #[test]
    fn consumes_exactly_one_message() {
        let v4 = [5, 1, 0, 1, 203, 0, 113, 9, 1, 187, 9, 9];
        assert_eq!(drive(parse_request, &v4), Some((10, ParseStatus::Complete(("203.0.113.9".to_owned(), 443)))));

        let name = [&[5, 1, 0, 3, 6][..], b"a.test", &[0, 80], b"GET"].concat();
        assert_eq!(drive(parse_request, &name), Some((13, ParseStatus::Complete(("a.test".to_owned(), 80)))));

        let v6 = [&[5, 1, 0, 4][..], &Ipv6Addr::LOCALHOST.octets(), &[0, 80]].concat();
        assert_eq!(drive(parse_request, &v6), Some((22, ParseStatus::Complete(("::1".to_owned(), 80)))));
        assert_eq!(drive(parse_request, &v6[..21]), None);
        assert_eq!(drive(parse_greeting, &[5, 2, 1, 0, 5]), Some((4, ParseStatus::Complete(true))));
        assert_eq!(drive(parse_greeting, &[5, 0, 5]), Some((2, ParseStatus::Complete(false))));
    }

    #[test]
    fn rejects_unsupported_requests() {
        for (bytes, code) in [
            (&[4, 1, 0, 1][..], GENERAL_FAILURE),
            (&[5, 1, 1, 1], GENERAL_FAILURE),
            (&[5, 1, 0, 2], ADDRESS_TYPE_NOT_SUPPORTED),
            (&[5, 3, 0, 1, 0, 0, 0, 0, 0, 0], COMMAND_NOT_SUPPORTED),
            (&[5, 1, 0, 1, 1, 1, 1, 1, 0, 0], GENERAL_FAILURE),
            (&[5, 1, 0, 3, 1, 0xff, 0, 80], GENERAL_FAILURE),
        ] {
            assert_eq!(drive(parse_request, bytes), Some((bytes.len(), ParseStatus::Rejected(code))), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn fuzz_smoke_ignores_trailing_bytes(mut bytes in prop::collection::vec(any::<u8>(), 0..300), valid_prefix in any::<bool>()) {
            if valid_prefix && bytes.len() > 4 {
                bytes[..3].copy_from_slice(&[VERSION, CONNECT, 0]);
                bytes[3] = [1, 3, 4][usize::from(bytes[3]) % 3];
            }
            if let Some((len, result)) = drive(parse_request, &bytes) {
                prop_assert_eq!(parse_request(&bytes), result.clone());
                if let ParseStatus::Complete((_, port)) = result {
                    prop_assert_eq!(&bytes[len - 2..len], &port.to_be_bytes()[..]);
                }
            }
        }
    }
}
