//! Encodes credential values for headers, queries and bodies.

use bytes::Bytes;
use http::HeaderValue;
use nova_engine::data::BodyKind;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use zeroize::Zeroizing;

use super::error::InjectionError;

/// Every byte except the unreserved characters of RFC 3986.
pub(super) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(super) fn for_body(kind: BodyKind, value: &[u8]) -> Zeroizing<Vec<u8>> {
    match kind {
        BodyKind::Text => Zeroizing::new(value.to_vec()),
        BodyKind::Form => for_query(value),
        BodyKind::Json => for_json(value),
    }
}

/// Builds a header value that HPACK never indexes, `Debug` hides, and the last clone zeroizes on drop.
pub(super) fn secret_header(scheme: &[u8], text: &[u8]) -> Result<HeaderValue, InjectionError> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(scheme.len() + text.len()));
    bytes.extend_from_slice(scheme);
    bytes.extend_from_slice(text);
    let mut value = HeaderValue::from_maybe_shared(Bytes::from_owner(bytes)).map_err(|_| InjectionError::Form)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Percent-encodes `value` for a query string or form.
pub(super) fn for_query(value: &[u8]) -> Zeroizing<Vec<u8>> {
    // Allocate for the worst case, because a reallocation would leave copies of the secret behind.
    let mut text = Zeroizing::new(Vec::with_capacity(value.len() * 3));
    text.extend(percent_encode(value, ESCAPED).flat_map(str::bytes));
    text
}

/// Escapes `value` for a JSON string. Values contain no control characters, so only `"` and `\` need escaping.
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
