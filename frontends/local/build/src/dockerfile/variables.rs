//! Expands the arguments that precede the first `FROM` (Dockerfile reference, "Environment replacement").

use std::collections::BTreeMap;

/// Longer than any image name. Without a limit, each `ARG` could double the previous one.
const MAX_VALUE_LEN: usize = 1024;
const MAX_DEPTH: usize = 16;

/// The arguments that a reference can use.
pub(super) struct Variables<'a> {
    given: &'a BTreeMap<String, String>,
    /// `None` for a default that cannot be expanded, which is an error only if a reference uses it.
    declared: BTreeMap<String, Option<String>>,
}

/// A word has unsupported syntax, or is too long.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot expand {0:?}; pass the whole name as a build argument")]
pub struct ExpansionError(String);

impl<'a> Variables<'a> {
    pub(super) fn new(given: &'a BTreeMap<String, String>, arch: &str) -> Self {
        let platform = format!("linux/{arch}");
        let mut declared = BTreeMap::new();
        for side in ["BUILD", "TARGET"] {
            for (name, value) in [("PLATFORM", platform.as_str()), ("OS", "linux"), ("ARCH", arch)] {
                declared.insert(format!("{side}{name}"), Some(value.to_owned()));
            }
        }

        Self { given, declared }
    }

    /// Applies the words of an `ARG`, each `NAME` or `NAME=DEFAULT`.
    pub(super) fn declare(&mut self, words: &[&str]) {
        for word in words {
            let (name, default) = word.split_once('=').unwrap_or((word, ""));
            let value = match self.given.get(name) {
                Some(value) => Some(value.clone()),
                None if word.contains('=') => self.expand(default).ok(),
                None => continue,
            };
            self.declared.insert(name.to_owned(), value);
        }
    }

    pub(super) fn expand(&self, word: &str) -> Result<String, ExpansionError> {
        let mut rest = word;
        self.take_text(&mut rest, 0).ok_or_else(|| ExpansionError(word.chars().take(MAX_VALUE_LEN).collect()))
    }

    /// Expands up to the end or, at a `depth` above 0, up to the closing brace. No image name contains a quote.
    fn take_text(&self, rest: &mut &str, depth: usize) -> Option<String> {
        let mut text = String::new();
        while text.len() <= MAX_VALUE_LEN && depth <= MAX_DEPTH {
            match take_character(rest) {
                None => return (depth == 0).then_some(text),
                Some('}') if depth > 0 => return Some(text),
                Some('"' | '\'') => {}
                Some('$') => text += &self.take_variable(rest, depth)?,
                Some(character) => text.push(character),
            }
        }

        None
    }

    fn take_variable(&self, rest: &mut &str, depth: usize) -> Option<String> {
        let has_braces = skip(rest, '{');
        let after_name = rest.trim_start_matches(|it: char| it.is_ascii_alphanumeric() || it == '_');
        let name = &rest[..rest.len() - after_name.len()];
        *rest = after_name;

        let value = self.declared.get(name).cloned().unwrap_or(Some(String::new()))?;
        if !has_braces || skip(rest, '}') {
            return Some(value);
        }

        let is_set = if skip(rest, ':') { !value.is_empty() } else { self.declared.contains_key(name) };
        let operator = take_character(rest)?;
        let operand = self.take_text(rest, depth + 1)?;
        match (operator, is_set) {
            ('-', false) | ('+', true) => Some(operand),
            ('-' | '?', true) | ('+', false) => Some(value),
            _ => None,
        }
    }
}

fn take_character(text: &mut &str) -> Option<char> {
    let first = text.chars().next()?;
    *text = &text[first.len_utf8()..];
    Some(first)
}

fn skip(text: &mut &str, expected: char) -> bool {
    text.starts_with(expected) && take_character(text).is_some()
}
