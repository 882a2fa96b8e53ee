//! Escapes target characters that the `http` crate rejects in a URI but that clients send unencoded: `"`, `<`, `>` and
//! the backtick.
//!
//! Between the validators, each is represented by a noncharacter, which Unicode reserves for such internal use. This is
//! unambiguous because the validator rejects those. The validator in front of hyper's server escapes them, and the
//! validator behind hyper's client restores them. In between, use [`unescape_target`] to get the real value.

use std::borrow::Cow;

use crate::RejectReason;
use crate::line::split_start_line;

/// Characters that `http::Uri` rejects.
const ESCAPED_CHARS: [char; 4] = ['"', '<', '>', '`'];
/// The representation of each of [`ESCAPED_CHARS`].
pub(crate) const ESCAPES: [char; 4] = ['\u{fdd0}', '\u{fdd1}', '\u{fdd2}', '\u{fdd3}'];
/// Maximum length of an `http::Uri`.
const MAX_LEN: usize = 65_534;

/// Returns whether `target` contains characters that must be escaped. Fails if the escaped target is too long for a
/// URI.
pub(crate) fn needs_escaping(target: &[u8]) -> Result<bool, RejectReason> {
    let count = target.iter().filter(|&&byte| matches!(byte, b'"' | b'<' | b'>' | b'`')).count();
    let escaped_len = target.len() + count * (ESCAPES[0].len_utf8() - 1);
    if escaped_len > MAX_LEN { Err(RejectReason::HeadTooLarge) } else { Ok(count > 0) }
}

/// Escapes `target` so that it parses as an `http::Uri`.
pub fn escape_target(target: &str) -> Cow<'_, str> {
    translate(target, ESCAPED_CHARS, ESCAPES)
}

/// Returns a copy of `head` with its request target escaped.
pub(crate) fn escape_head(head: &[u8]) -> Vec<u8> {
    // The validator has already verified that this line has a UTF-8 target.
    let Some((method, target, rest)) = split_start_line(head) else { return head.to_vec() };
    let target = String::from_utf8_lossy(target);
    [method, escape_target(&target).as_bytes(), rest].join(&b' ')
}

/// Restores the target in a head or request line to its wire form.
pub(crate) fn unescape_head(head: &[u8]) -> Vec<u8> {
    unescape_target(&String::from_utf8_lossy(head)).into_owned().into_bytes()
}

/// Restores an escaped URI or target to its wire form.
pub fn unescape_target(uri: &str) -> Cow<'_, str> {
    if uri.is_ascii() { Cow::Borrowed(uri) } else { translate(uri, ESCAPES, ESCAPED_CHARS) }
}

/// Replaces each character of `from` with the one at the same position of `to`.
fn translate(text: &str, from: [char; 4], to: [char; 4]) -> Cow<'_, str> {
    if !text.contains(from) {
        return Cow::Borrowed(text);
    }

    let replace = |ch| from.iter().position(|listed| *listed == ch).map_or(ch, |index| to[index]);
    Cow::Owned(text.chars().map(replace).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escaped_target_parses_and_round_trips(target in "/[!-\"$-~\u{a1}-\u{ff}]{0,60}") {
            let escaped = escape_target(&target);
            prop_assert!(escaped.parse::<http::Uri>().is_ok(), "{}", escaped);
            prop_assert_eq!(unescape_target(&escaped), &*target);
        }
    }

    #[test]
    fn borrows_when_nothing_to_escape() {
        assert!(matches!(escape_target("/a{b}|^?c=[d]"), Cow::Borrowed(_)));
        assert!(matches!(unescape_target("/a{b}|^?c=[d]"), Cow::Borrowed(_)));
        assert_eq!(unescape_target("/caf\u{e9}"), "/caf\u{e9}");
    }
}
