//! Constructs in canonical paths that servers interpret inconsistently.
//!
//! A path with one of them only matches rules that opt in, and only if they match every interpretation.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CanonicalPath, EscapeMode, PathError, check_segments, hex_pair, normalize_encoding};

/// The canonical form of an encoded slash.
pub(crate) const ESCAPED_SLASH: &str = "%2F";

/// A path construct that servers interpret inconsistently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ambiguity {
    /// Anything that only [`CanonicalPath::literal`] preserves.
    Literal,
    /// `%2F`, which may be a separator or part of a segment.
    EscapedSlash,
    /// `%25` before two hex digits, which may be decoded once or twice.
    EscapedPercent,
    /// `//`, which may be preserved or merged.
    EmptySegment,
}

/// The other interpretations of a path, keyed by [`Ambiguity::option`].
///
/// An encoded slash has no entry, because parsing rejects paths in which it could affect more than its own segment.
pub type AlternatePaths = BTreeMap<&'static str, Vec<String>>;

impl Ambiguity {
    /// All variants, in declaration order.
    pub const ALL: [Self; 4] = [Self::Literal, Self::EscapedSlash, Self::EscapedPercent, Self::EmptySegment];

    /// Returns the rule key that opts in to this ambiguity.
    pub fn option(self) -> &'static str {
        match self {
            Self::Literal => "literal_paths",
            Self::EscapedSlash => "encoded_slash",
            Self::EscapedPercent => "encoded_percent",
            Self::EmptySegment => "empty_segments",
        }
    }

    /// Returns a description for use in messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::Literal => "dot segments and unsafe escapes",
            Self::EscapedSlash => "%2F",
            Self::EscapedPercent => "%25 before two hex digits",
            Self::EmptySegment => "//",
        }
    }

    /// Returns whether the canonical `path` has this ambiguity.
    pub fn is_in(self, path: &str) -> bool {
        match self {
            Self::Literal => CanonicalPath::literal(path.as_bytes()).is_some(),
            Self::EscapedSlash => path.contains(ESCAPED_SLASH),
            Self::EscapedPercent => is_double_encoded(path),
            Self::EmptySegment => path.contains("//"),
        }
    }

    /// Returns all ambiguities in `path`.
    pub fn all_in(path: &str) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |ambiguity| ambiguity.is_in(path))
    }
}

/// Returns the other interpretations of a normalized path. Most paths have none.
pub(super) fn find_alternates(path: &str) -> Result<Option<Arc<AlternatePaths>>, PathError> {
    let mut alternates = AlternatePaths::new();
    if is_double_encoded(path) {
        alternates.insert(Ambiguity::EscapedPercent.option(), vec![decode_again(path)?]);
    }

    if path.contains("//") {
        let merged = alternates.values().flatten().map(String::as_str).chain([path]).map(merge_slashes).collect();
        alternates.insert(Ambiguity::EmptySegment.option(), merged);
    }

    if alternates.is_empty() { Ok(None) } else { Ok(Some(Arc::new(alternates))) }
}

/// Expects normalized input, because the digits of the inner escape may themselves have been encoded.
fn is_double_encoded(path: &str) -> bool {
    path.split('%').skip(1).any(|escape| escape.as_bytes().strip_prefix(b"25").and_then(hex_pair).is_some())
}

/// Returns the canonical path as seen by a server that decodes twice.
///
/// Fails if the second decoding could redirect or truncate the path.
fn decode_again(path: &str) -> Result<String, PathError> {
    let mut inner = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(offset) = rest.find("%25") {
        let before = &rest[..offset];
        let after = &rest[offset + 3..];
        inner.push_str(before);
        inner.push_str(if hex_pair(after.as_bytes()).is_some() { "%" } else { "%25" });
        rest = after;
    }

    inner.push_str(rest);
    let decoded = normalize_encoding(inner.as_bytes(), EscapeMode::Strict).map_err(|_| PathError::DoubleEscape)?;
    let count_slashes = |path: &str| path.matches(ESCAPED_SLASH).count();
    let is_unsafe = is_double_encoded(&decoded)
        || count_slashes(&decoded) != count_slashes(path)
        || check_segments(&decoded).is_err();
    if is_unsafe { Err(PathError::DoubleEscape) } else { Ok(decoded) }
}

fn merge_slashes(path: &str) -> String {
    path.chars().fold(String::with_capacity(path.len()), |mut merged, c| {
        if c != '/' || !merged.ends_with('/') {
            merged.push(c);
        }
        merged
    })
}
