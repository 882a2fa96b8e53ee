//! Targets as the `http` crate takes them: its URIs hold no `"`, `<`, `>` and no backtick, which clients send as they are.
//!
//! Between the gates, the letter 128 above it in Unicode stands for each of them. No target that passes a gate has
//! letters beyond ASCII, so such a letter means nothing else. The gate in front of hyper's server puts them in, the
//! gate behind hyper's client writes the characters back; in between, [`on_the_wire`] says what a URI means.

use std::borrow::Cow;

use super::RejectReason;
use super::line::split_start_line;

/// Characters that the URIs of the `http` crate do not hold.
const ESCAPED_CHARS: [char; 4] = ['"', '<', '>', '`'];
/// Longest URI of the `http` crate.
const MAX_LEN: usize = 65_534;

/// Whether a target has such characters, and so needs another spelling.
///
/// # Errors
/// The target is too long for a URI.
pub(super) fn needs_escaping(target: &[u8]) -> Result<bool, RejectReason> {
    let count = target.iter().filter(|&&byte| matches!(byte, b'"' | b'<' | b'>' | b'`')).count();
    if target.len() + count > MAX_LEN { Err(RejectReason::HeadTooLarge) } else { Ok(count > 0) }
}

/// A target in the spelling of a URI.
#[must_use]
pub fn escape_target(target: &str) -> Cow<'_, str> {
    if !target.contains(ESCAPED_CHARS) {
        return Cow::Borrowed(target);
    }
    let ch = |ch: char| if ESCAPED_CHARS.contains(&ch) { char::from(ch as u8 | 0x80) } else { ch };
    Cow::Owned(target.chars().map(ch).collect())
}

/// A head whose target is in the spelling of a URI.
pub(super) fn escape_head(head: &[u8]) -> Vec<u8> {
    // The gate has read both from this line: it has a target, and that is ASCII.
    let Some((method, target, rest)) = split_start_line(head) else { return head.to_vec() };
    let target = String::from_utf8_lossy(target);
    [method, escape_target(&target).as_bytes(), rest].join(&b' ')
}

/// A head, or its first line, with the target as it is sent.
pub(super) fn unescape_head(head: &[u8]) -> Vec<u8> {
    unescape_target(&String::from_utf8_lossy(head)).into_owned().into_bytes()
}

/// A URI, or the target in it, as it is sent.
#[must_use]
pub fn unescape_target(uri: &str) -> Cow<'_, str> {
    if uri.is_ascii() {
        return Cow::Borrowed(uri);
    }
    let original = |ch: char| ESCAPED_CHARS.into_iter().find(|original| char::from(*original as u8 | 0x80) == ch);
    Cow::Owned(uri.chars().map(|ch| original(ch).unwrap_or(ch)).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escaped_target_parses_and_round_trips(target in "/[!-\"$-~]{0,60}") {
            let escaped = escape_target(&target);
            prop_assert!(escaped.parse::<http::Uri>().is_ok(), "{}", escaped);
            prop_assert_eq!(unescape_target(&escaped), &*target);
        }
    }

    #[test]
    fn borrows_when_nothing_to_escape() {
        assert!(matches!(escape_target("/a{b}|^?c=[d]"), Cow::Borrowed(_)));
        assert!(matches!(unescape_target("/a{b}|^?c=[d]"), Cow::Borrowed(_)));
        // Letters that stand for nothing stay, and are refused by whoever reads them.
        assert_eq!(unescape_target("/caf\u{e9}"), "/caf\u{e9}");
    }
}
