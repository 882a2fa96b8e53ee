//! The patterns of `regex.match`. OPA reads them as [RE2](https://github.com/google/re2/wiki/Syntax), and regorus with
//! the `regex` crate, which has more syntax.

use regorus::unstable::{BUILTINS, Expr, Ref};
use regorus::{Extension, Value};

/// Returns `regex.match` with the ASCII classes of RE2. It needs a `location` for its errors.
///
/// In regorus, `\w` includes Unicode, so that three of them exceed its limit on the size of a compiled pattern.
pub(crate) fn ascii_match(location: &Ref<Expr>) -> Box<dyn Extension> {
    let locations = [location.clone(), location.clone()];
    let (regex_match, _) = BUILTINS["regex.match"];

    Box::new(move |mut arguments: Vec<Value>| {
        arguments[0] = with_ascii_classes(arguments[0].as_string()?).into();
        regex_match(locations[0].span(), &locations, &arguments, true)
    })
}

pub(super) fn compiles(pattern: &str, location: &Ref<Expr>) -> bool {
    ascii_match(location)(vec![pattern.into(), "".into()]).is_ok()
}

/// Returns the first part of a valid `pattern` that RE2 takes literally or rejects, but the `regex` crate interprets.
pub(super) fn find_divergent_syntax(pattern: &str) -> Option<&str> {
    let mut rest = pattern;
    let mut is_in_class = false;
    let mut follows_repetition = false;

    while !rest.is_empty() {
        let token = first_token(rest, is_in_class);
        rest = &rest[token.len()..];

        let is_repetition = !is_in_class && token.starts_with(['*', '+', '?', '{']);
        let is_divergent = match token.as_bytes() {
            [b'\\', b'<' | b'>' | b'p' | b'P' | b'u' | b'U'] => true,
            b"[" => is_in_class,
            b"&&" | b"--" | b"~~" => true,
            [b'(', b'?', flags @ .., _] => !flags.iter().all(|flag| b"imsU-P".contains(flag)),
            [b'{', bounds @ .., b'}'] if !bounds.split(|byte| *byte == b',').all(is_re2_bound) => true,
            _ => is_repetition && follows_repetition && token != "?",
        };
        if is_divergent {
            return Some(token);
        }

        is_in_class = if is_in_class { token != "]" } else { token.starts_with('[') };
        follows_repetition = is_repetition;
    }

    None
}

/// Returns whether RE2 takes `bound` for a part of a repetition: empty, or up to 1000 without a leading zero.
fn is_re2_bound(bound: &[u8]) -> bool {
    let is_in_range = matches!(bound, b"" | b"0" | b"1000" | [b'1'..=b'9'] | [b'1'..=b'9', _] | [b'1'..=b'9', _, _]);
    is_in_range && bound.iter().all(u8::is_ascii_digit)
}

/// Returns the escape, operator, opening of a group or class, or single character with which `text` starts.
fn first_token(text: &str, is_in_class: bool) -> &str {
    let through = |end: &[char]| text.find(end).map_or(text.len(), |offset| offset + 1);
    let len = match (text.as_bytes(), is_in_class) {
        ([b'\\', b'x', b'{', ..], _) | ([b'{', ..], false) => through(&['}']),
        ([b'\\', ..], _) | ([b'&', b'&', ..] | [b'-', b'-', ..] | [b'~', b'~', ..], true) => 2,
        ([b'[', b':', ..], true) => through(&[']']),
        ([b'(', b'?', ..], false) => through(&[':', ')', '<']),
        // A bracket at the start of a class is a member.
        ([b'[', b'^', b']', ..], false) => 3,
        ([b'[', b']', ..], false) => 2,
        _ => 1,
    };

    &text[..text.ceil_char_boundary(len)]
}

pub(super) fn with_ascii_classes(pattern: &str) -> String {
    let mut ascii = String::with_capacity(pattern.len());
    let mut rest = pattern.chars();

    while let Some(next) = rest.next() {
        let escaped = if next == '\\' { rest.next() } else { None };
        match escaped {
            Some('d') => ascii.push_str("[0-9]"),
            Some('D') => ascii.push_str("[^0-9]"),
            Some('w') => ascii.push_str("[0-9A-Za-z_]"),
            Some('W') => ascii.push_str("[^0-9A-Za-z_]"),
            Some('s') => ascii.push_str(r"[\t\n\f\r ]"),
            Some('S') => ascii.push_str(r"[^\t\n\f\r ]"),
            Some('b') => ascii.push_str(r"(?-u:\b)"),
            Some('B') => ascii.push_str(r"(?-u:\B)"),
            Some(other) => ascii.extend([next, other]),
            None => ascii.push(next),
        }
    }

    ascii
}
