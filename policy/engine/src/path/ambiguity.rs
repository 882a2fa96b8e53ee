//! What servers read in more than one way in a path that is canonical otherwise. A path that has it is matched only by rules
//! that say so, and only if they match every reading of it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CanonicalPath, EscapeMode, PathError, check_segments, hex_pair, normalize_encoding};

/// An escaped slash as a canonical path spells it.
pub(crate) const ESCAPED_SLASH: &str = "%2F";

/// One thing that servers read in more than one way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ambiguity {
    /// Anything that only [`CanonicalPath::literal`] preserves.
    Literal,
    /// `%2F`: a separator, or a part of a name.
    EscapedSlash,
    /// `%25` before two hex digits: decoded once or twice.
    EscapedPercent,
    /// `//`: kept or merged.
    EmptySegment,
}

/// What else servers read in a path, by the [`Ambiguity::option`] of the rules that accept it. An escaped slash has no other
/// reading here: no path passes in which that would matter to more than the segment itself.
pub type AlternatePaths = BTreeMap<&'static str, Vec<String>>;

impl Ambiguity {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Literal, Self::EscapedSlash, Self::EscapedPercent, Self::EmptySegment];

    /// The key of a rule that accepts it.
    #[must_use]
    pub fn option(self) -> &'static str {
        match self {
            Self::Literal => "literal_paths",
            Self::EscapedSlash => "encoded_slash",
            Self::EscapedPercent => "encoded_percent",
            Self::EmptySegment => "empty_segments",
        }
    }

    /// How it is written in texts for people.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::Literal => "dot segments and unsafe escapes",
            Self::EscapedSlash => "%2F",
            Self::EscapedPercent => "%25 before two hex digits",
            Self::EmptySegment => "//",
        }
    }

    /// Whether `path`, which is canonical, has it.
    #[must_use]
    pub fn is_in(self, path: &str) -> bool {
        match self {
            Self::Literal => CanonicalPath::literal(path.as_bytes()).is_some(),
            Self::EscapedSlash => path.contains(ESCAPED_SLASH),
            Self::EscapedPercent => is_double_encoded(path),
            Self::EmptySegment => path.contains("//"),
        }
    }

    /// All that are in `path`.
    pub fn all_in(path: &str) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |ambiguity| ambiguity.is_in(path))
    }
}

/// The other readings of a path whose spelling is canonical; none for nearly all.
pub(super) fn find_alternates(path: &str) -> Result<Option<Arc<AlternatePaths>>, PathError> {
    let mut alternates = AlternatePaths::new();
    if is_double_encoded(path) {
        alternates.insert(Ambiguity::EscapedPercent.option(), vec![decode_again(path)?]);
    }
    if path.contains("//") {
        let merged = alternates.values().flatten().map(String::as_str).chain([path]).map(merge_slashes).collect();
        alternates.insert(Ambiguity::EmptySegment.option(), merged);
    }
    Ok((!alternates.is_empty()).then(|| Arc::new(alternates)))
}

/// Looks at the canonical text, because the digits of the inner escape may have been escaped themselves.
fn is_double_encoded(path: &str) -> bool {
    path.match_indices("%25").any(|(offset, _)| hex_pair(&path.as_bytes()[offset + 3..]).is_some())
}

/// What a server reads that decodes twice, in canonical spelling. Nothing that leads elsewhere or ends a path may come out.
fn decode_again(path: &str) -> Result<String, PathError> {
    let mut inner = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(offset) = rest.find("%25") {
        let (before, after) = (&rest[..offset], &rest[offset + 3..]);
        inner.push_str(before);
        inner.push_str(if hex_pair(after.as_bytes()).is_some() { "%" } else { "%25" });
        rest = after;
    }
    inner.push_str(rest);
    let decoded = normalize_encoding(inner.as_bytes(), EscapeMode::Strict).map_err(|_| PathError::DoubleEscape)?;
    let count_slashes = |path: &str| path.matches(ESCAPED_SLASH).count();
    let is_unsafe = is_double_encoded(&decoded) || count_slashes(&decoded) != count_slashes(path) || check_segments(&decoded).is_err();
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
