//! Placeholders that an app writes in place of a credential: `nova_credential_<name>`. They use only characters that
//! header, URL, form and JSON encodings leave unchanged. The name ends at the first character that is not valid in a
//! name.
//!
//! A placeholder is not secret. In a request head it is rejected wherever it is not replaced: the call would fail
//! upstream anyway, and an attempt to use it at another host belongs in the audit log. Bodies may quote placeholders,
//! as LLM prompts do, and are left alone unless the credential declares their media type.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::request::Parts;
use memchr::memmem;
use percent_encoding::percent_decode_str;
use zeroize::Zeroizing;

use crate::protocol::message::{Headers, RequestParts};

pub const PREFIX: &str = nova_model::PLACEHOLDER;
/// Precomputed, because every header of every guest request is searched.
static FINDER: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new(PREFIX));

/// Returns the name in the first placeholder of `text`. It is empty if no name follows the prefix.
pub fn first_name(text: &[u8]) -> Option<&str> {
    let start = FINDER.find(text)? + PREFIX.len();
    let is_name_char = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || *byte == b'-';
    let len = text[start..].iter().take_while(|byte| is_name_char(byte)).count();
    std::str::from_utf8(&text[start..start + len]).ok()
}

/// The text would exceed its size limit with the placeholders replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TooLongError;

/// The value for the placeholder with `name`.
#[derive(Clone, Copy)]
pub(super) struct Replacement<'a> {
    pub(super) name: &'a str,
    pub(super) value: &'a [u8],
}

/// Returns whether `text` contains a placeholder that has no replacement.
pub(super) fn has_foreign(text: &[u8], replacements: &[Replacement<'_>]) -> bool {
    FINDER.find_iter(text).any(|offset| find_replacement(&text[offset..], replacements).is_none())
}

/// Applies `replacements` in one pass, and returns `None` if none applies. A value may be much longer than its
/// placeholder, so the length is checked against `limit` before allocating.
pub(super) fn substitute(
    text: &[u8],
    replacements: &[Replacement<'_>],
    limit: usize,
) -> Result<Option<Zeroizing<Vec<u8>>>, TooLongError> {
    if matches(text, replacements).next().is_none() {
        return Ok(None);
    }

    let mut length = text.len();
    for (range, value) in matches(text, replacements) {
        length = length - range.len() + value.len();
    }
    if length > limit {
        return Err(TooLongError);
    }

    // Allocate once, because a reallocation would leave copies of the value behind.
    let mut output = Zeroizing::new(Vec::with_capacity(length));
    let mut copied = 0;
    for (range, value) in matches(text, replacements) {
        output.extend_from_slice(&text[copied..range.start]);
        output.extend_from_slice(value);
        copied = range.end;
    }

    output.extend_from_slice(&text[copied..]);
    Ok(Some(output))
}

/// Returns the non-overlapping placeholders in `text` that have a replacement, each with its value.
fn matches<'a>(text: &'a [u8], replacements: &'a [Replacement<'a>]) -> impl Iterator<Item = (Range<usize>, &'a [u8])> {
    let mut end = 0;
    FINDER.find_iter(text).filter_map(move |offset| {
        // A name that ends in `nova` overlaps a prefix that follows it.
        if offset < end {
            return None;
        }

        let replacement = find_replacement(&text[offset..], replacements)?;
        end = offset + PREFIX.len() + replacement.name.len();
        Some((offset..end, replacement.value))
    })
}

fn find_replacement<'a>(text: &[u8], replacements: &[Replacement<'a>]) -> Option<Replacement<'a>> {
    let name = first_name(text)?;
    replacements.iter().find(|replacement| replacement.name == name).copied()
}

/// Returns whether `text` has the placeholder with `name`.
pub(super) fn is_in(text: &[u8], name: &str) -> bool {
    FINDER.find_iter(text).any(|offset| first_name(&text[offset..]) == Some(name))
}

/// Returns whether a header, Basic credentials or the query have the placeholder with `name`.
pub(super) fn is_in_head(head: &Parts, name: &str) -> bool {
    for (header, value) in &head.headers {
        if is_in(value.as_bytes(), name) || decode_basic(header, value).is_some_and(|text| is_in(&text, name)) {
            return true;
        }
    }

    is_in(head.uri.query().unwrap_or_default().as_bytes(), name)
}

/// Returns the name in the first placeholder of a head. Searches headers, Basic credentials, and the target both raw
/// and percent-decoded.
pub fn find_in_head(head: &impl RequestParts) -> Option<String> {
    find_in_headers(head.headers()).or_else(|| {
        let target = head.uri().path_and_query().map_or("", |target| target.as_str());
        match find_name(target.as_bytes()) {
            None if target.contains('%') => find_name(&Cow::from(percent_decode_str(target))),
            found => found,
        }
    })
}

pub(super) fn find_in_headers(headers: &impl Headers) -> Option<String> {
    headers.fields().find_map(|(name, value)| find_in_header(name, value))
}

fn find_in_header(name: &[u8], value: &[u8]) -> Option<String> {
    find_name(value).or_else(|| find_name(&decode_basic(name, value)?))
}

fn find_name(text: &[u8]) -> Option<String> {
    first_name(text).map(str::to_owned)
}

/// Decodes the credentials of an `Authorization: Basic` header.
pub(super) fn decode_basic(name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    let (scheme, encoded) = value.as_ref().split_at_checked("Basic ".len())?;
    let is_basic = name.as_ref().eq_ignore_ascii_case(b"authorization") && scheme.eq_ignore_ascii_case(b"Basic ");
    if is_basic { STANDARD.decode(encoded.trim_ascii()).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn substitute_key(text: &str) -> Result<Option<String>, TooLongError> {
        substitute(text.as_bytes(), &[Replacement { name: "key", value: b"S3CRET" }], 1024)
            .map(|output| output.map(|text| String::from_utf8_lossy(&text).into_owned()))
    }

    #[test]
    fn replaces_only_exact_name() {
        let twice = substitute_key("a nova_credential_key, nova_credential_key");
        assert_eq!(twice, Ok(Some("a S3CRET, S3CRET".to_owned())));
        assert_eq!(substitute_key("nova_credential_key/x"), Ok(Some("S3CRET/x".to_owned())));
        assert_eq!(substitute_key("nothing here"), Ok(None));

        let overlapping =
            substitute(b"nova_credential_nova_credential_nova", &[Replacement { name: "nova", value: b"" }], 1024);
        assert_eq!(overlapping, Ok(Some(b"_credential_nova".to_vec().into())));

        for foreign in ["nova_credential_", "nova_credential_keys", "nova_credential_other", "nova_credential_KEY"] {
            let mixed = substitute_key(&format!("nova_credential_key {foreign}"));
            assert_eq!(mixed, Ok(Some(format!("S3CRET {foreign}"))));
            assert!(has_foreign(foreign.as_bytes(), &[Replacement { name: "key", value: b"" }]), "{foreign}");
        }
    }

    #[test]
    fn never_scans_inserted_value() {
        let first = Replacement { name: "a", value: b"nova_credential_b" };
        let second = Replacement { name: "b", value: b"B" };

        let output = substitute(b"nova_credential_a:nova_credential_b", &[first, second], 1024);
        assert_eq!(output, Ok(Some(b"nova_credential_b:B".to_vec().into())));
    }

    #[test]
    fn enforces_length_limit() {
        let text = "nova_credential_key x ".repeat(100);
        let expected_len = 100 * (7 + " x ".len());
        let output_len = |limit| {
            substitute(text.as_bytes(), &[Replacement { name: "key", value: b"1234567" }], limit)
                .map(|output| output.map(|output| output.len()))
        };
        assert_eq!(output_len(expected_len), Ok(Some(expected_len)));
        assert_eq!(output_len(expected_len - 1), Err(TooLongError));

        let unchanged = substitute(b"nothing to fill", &[Replacement { name: "key", value: b"1234567" }], 0);
        assert_eq!(unchanged, Ok(None), "unchanged text is not subject to the limit");
    }

    proptest! {
        #[test]
        fn fuzz_smoke_replacement_changes_nothing_else(text in "([a-z_ -]|nova_credential_(key)?){0,12}") {
            let result = substitute(text.as_bytes(), &[Replacement { name: "key", value: b"\x01" }], 1024);
            if let Ok(Some(output)) = result {
                let restored = String::from_utf8_lossy(&output).replace('\u{1}', "nova_credential_key");
                prop_assert_eq!(restored, text);
            }
        }
    }
}
