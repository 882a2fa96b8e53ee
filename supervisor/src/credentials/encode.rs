//! Encodes credential values for headers, queries and bodies.

use std::fmt::Write as _;

use bytes::Bytes;
use http::HeaderValue;
use nova_engine::data::BodyKind;
use zeroize::Zeroizing;

use super::error::InjectionError;

/// Encodes `value` for a body of the given kind.
pub(super) fn for_body(kind: BodyKind, value: &[u8]) -> Zeroizing<Vec<u8>> {
    match kind {
        BodyKind::Text => Zeroizing::new(value.to_vec()),
        BodyKind::Form => for_query(value),
        BodyKind::Json => for_json(value),
    }
}

/// Builds a header value that HPACK never indexes, `Debug` hides, and the last clone zeroizes on
/// drop.
pub(super) fn secret_header(scheme: &[u8], text: &[u8]) -> Result<HeaderValue, InjectionError> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(scheme.len() + text.len()));
    bytes.extend_from_slice(scheme);
    bytes.extend_from_slice(text);
    let mut value = HeaderValue::from_maybe_shared(Bytes::from_owner(bytes)).map_err(|_| InjectionError::Form)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Percent-encodes every byte except the unreserved characters of RFC 3986.
pub(super) fn for_query(value: &[u8]) -> Zeroizing<Vec<u8>> {
    // Allocate for the worst case, because a reallocation would leave copies of the secret behind.
    let mut text = Zeroizing::new(String::with_capacity(value.len() * 3));
    for &byte in value {
        percent_encode_byte(byte, &mut text);
    }
    Zeroizing::new(std::mem::take(&mut *text).into_bytes())
}

pub(super) fn percent_encode_byte(byte: u8, text: &mut String) {
    match byte {
        b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => text.push(char::from(byte)),
        // Writing to a string cannot fail.
        _ => _ = write!(text, "%{byte:02X}"),
    }
}

/// Escapes `value` for a JSON string. Values contain no control characters, so only `"` and `\`
/// need escaping.
fn for_json(value: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut text = Zeroizing::new(Vec::with_capacity(value.len() * 2));
    for &byte in value {
        if matches!(byte, b'"' | b'\\') {
            text.push(b'\\');
        }
        text.push(byte);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_delimiters() {
        let value = br#"a"b\c&d=e f%"#;
        let json = String::from_utf8(for_body(BodyKind::Json, value).to_vec()).unwrap();
        let parsed: String = serde_json::from_str(&format!("\"{json}\"")).unwrap();
        assert_eq!(parsed.as_bytes(), value);
        assert_eq!(&**for_body(BodyKind::Form, value), b"a%22b%5Cc%26d%3De%20f%25");
        assert_eq!(&**for_body(BodyKind::Text, value), value);
    }
}
