//! Basic authentication for a parent proxy (RFC 7617).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

/// Maximum length of `user:password` in bytes.
const MAX_LINE_LEN: usize = 512;

/// Base64-encoded `user:password`. It does not implement `Debug` and is zeroized on drop.
pub(super) struct ProxyLogin(Zeroizing<Vec<u8>>);

impl ProxyLogin {
    /// Parses a single line with an optional trailing line break.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let line = text.strip_suffix(b"\n").unwrap_or(text);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let is_printable = std::str::from_utf8(line).is_ok_and(|line| !line.chars().any(char::is_control));
        let has_user = line.iter().position(|byte| *byte == b':').is_some_and(|colon| colon > 0);

        if line.len() > MAX_LINE_LEN || !is_printable || !has_user {
            return None;
        }

        // Allocate once, because a reallocation would leave copies behind.
        let mut encoded = Zeroizing::new(vec![0; line.len().div_ceil(3) * 4]);
        let length = STANDARD.encode_slice(line, &mut encoded).ok()?;
        encoded.truncate(length);
        Some(Self(encoded))
    }

    pub(super) fn encoded(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_single_line_with_user() {
        let encoded = |text: &[u8]| ProxyLogin::parse(text).map(|login| login.encoded().to_vec());
        for good in [&b"user:pass"[..], b"user:pass\n", b"user:pass\r\n"] {
            assert_eq!(encoded(good).as_deref(), Some(&b"dXNlcjpwYXNz"[..]));
        }

        assert!(encoded(b"user:").is_some() && encoded("us\u{e9}r:a:b".as_bytes()).is_some());
        for bad in [&b""[..], b"\n", b"user", b":pass", b"a:b\nc:d", b"a:b\0", b"a:\xff", &[b'a'; 600]] {
            assert!(encoded(bad).is_none(), "{bad:?}");
        }
    }
}
