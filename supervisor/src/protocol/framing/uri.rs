//! Targets as the `http` crate takes them: its URIs hold no `"`, `<`, `>` and no backtick, which clients send as they are.
//!
//! Between the gates, the letter 128 above it in Unicode stands for each of them. No target that passes a gate has
//! letters beyond ASCII, so such a letter means nothing else. The gate in front of hyper's server puts them in, the
//! gate behind hyper's client writes the characters back; in between, [`on_the_wire`] says what a URI means.

use std::borrow::Cow;

use super::Refusal;
use super::line::three_parts;

/// Characters that the URIs of the `http` crate do not hold.
const RAW: [char; 4] = ['"', '<', '>', '`'];
/// Longest URI of the `http` crate.
const MAX_LEN: usize = 65_534;

/// Whether a target has such characters, and so needs another spelling.
///
/// # Errors
/// The target is too long for a URI.
pub(super) fn is_raw(target: &[u8]) -> Result<bool, Refusal> {
    let raw = target.iter().filter(|&&byte| matches!(byte, b'"' | b'<' | b'>' | b'`')).count();
    if target.len() + raw > MAX_LEN { Err(Refusal::HeadTooLarge) } else { Ok(raw > 0) }
}

/// A target in the spelling of a URI.
#[must_use]
pub fn in_a_uri(target: &str) -> Cow<'_, str> {
    if !target.contains(RAW) {
        return Cow::Borrowed(target);
    }
    let letter = |letter: char| if RAW.contains(&letter) { char::from(letter as u8 | 0x80) } else { letter };
    Cow::Owned(target.chars().map(letter).collect())
}

/// A head whose target is in the spelling of a URI.
pub(super) fn head_for_uris(head: &[u8]) -> Vec<u8> {
    // The gate has read both from this line: it has a target, and that is ASCII.
    let Some((method, target, rest)) = three_parts(head) else { return head.to_vec() };
    let target = String::from_utf8_lossy(target);
    [method, in_a_uri(&target).as_bytes(), rest].join(&b' ')
}

/// A head, or its first line, with the target as it is sent.
pub(super) fn head_on_the_wire(head: &[u8]) -> Vec<u8> {
    on_the_wire(&String::from_utf8_lossy(head)).into_owned().into_bytes()
}

/// A URI, or the target in it, as it is sent.
#[must_use]
pub fn on_the_wire(uri: &str) -> Cow<'_, str> {
    if uri.is_ascii() {
        return Cow::Borrowed(uri);
    }
    let raw = |letter: char| RAW.into_iter().find(|raw| char::from(*raw as u8 | 0x80) == letter);
    Cow::Owned(uri.chars().map(|letter| raw(letter).unwrap_or(letter)).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_target_is_a_uri_in_its_spelling_and_comes_back_as_it_was(target in "/[!-\"$-~]{0,60}") {
            let spelled = in_a_uri(&target);
            prop_assert!(spelled.parse::<http::Uri>().is_ok(), "{}", spelled);
            prop_assert_eq!(on_the_wire(&spelled), &*target);
        }
    }

    #[test]
    fn what_a_uri_takes_anyway_is_not_copied() {
        assert!(matches!(in_a_uri("/a{b}|^?c=[d]"), Cow::Borrowed(_)));
        assert!(matches!(on_the_wire("/a{b}|^?c=[d]"), Cow::Borrowed(_)));
        // Letters that stand for nothing stay, and are refused by whoever reads them.
        assert_eq!(on_the_wire("/caf\u{e9}"), "/caf\u{e9}");
    }
}
