//! Containment and intersection of compiled path patterns.

use std::collections::BTreeSet;

use nova_engine::path::pattern::segments_match;

/// Placeholder for an arbitrary segment, assumed not to appear in any rule.
const SAMPLE_SEGMENT: &str = "nova-sample";
/// Variants of the placeholder for each ambiguity.
const AMBIGUOUS_SEGMENTS: [&str; 3] = ["nova%2Fsample", "nova%253Asample", "nova//sample"];
/// Number of lengths beyond the shortest to try for a shared path, since segment patterns depend on length.
const MAX_LENGTHS: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CompiledPattern {
    Exact(String),
    Prefix(String),
    Segments(Vec<String>),
    SegmentsPrefix(Vec<String>),
}

impl CompiledPattern {
    pub(super) fn is_wildcard(&self) -> bool {
        !matches!(self, Self::Exact(_))
    }

    /// Returns whether this matches every path that `other` does. Errs on the side of `false`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Exact(own), Self::Exact(path)) => own == path,
            (Self::Exact(_), _) => false,
            (Self::Prefix(own), Self::Exact(path) | Self::Prefix(path)) => path.starts_with(own.as_str()),
            (Self::Prefix(own), Self::Segments(path)) => {
                let own = split_prefix(own);
                own.len() < path.len() && own.iter().zip(path).all(|(own, theirs)| own == theirs)
            }
            (Self::Prefix(own), Self::SegmentsPrefix(path)) => {
                let own = split_prefix(own);
                own.len() <= path.len() && own.iter().zip(path).all(|(own, theirs)| own == theirs)
            }
            (Self::Segments(own), Self::Exact(path)) => segments_match(own, path, false),
            (Self::Segments(own), Self::Segments(path)) => own.len() == path.len() && segments_cover(own, path),
            (Self::Segments(_), _) => false,
            (Self::SegmentsPrefix(own), Self::Exact(path)) => segments_match(own, path, true),
            (Self::SegmentsPrefix(own), Self::Segments(path)) => own.len() < path.len() && segments_cover(own, path),
            (Self::SegmentsPrefix(own), Self::SegmentsPrefix(path)) => {
                own.len() <= path.len() && segments_cover(own, path)
            }
            (Self::SegmentsPrefix(own), Self::Prefix(path)) => {
                let path = split_prefix(path);
                own.len() <= path.len() && segments_cover(own, &path)
            }
        }
    }

    /// Returns sample paths that match both patterns, or none if they are disjoint.
    ///
    /// There is one for each relevant length, plus ambiguous variants where both patterns allow them.
    pub(super) fn shared_paths(&self, other: &Self) -> BTreeSet<String> {
        let plain = self.unambiguous_shared_paths(other);
        let ambiguous = AMBIGUOUS_SEGMENTS
            .iter()
            .flat_map(|variant| plain.iter().map(|path| path.replace(SAMPLE_SEGMENT, variant)));
        let is_shared = |path: &String| [self, other].iter().all(|own| own.covers(&Self::Exact(path.clone())));
        let ambiguous: Vec<String> = ambiguous.filter(is_shared).collect();
        plain.into_iter().chain(ambiguous).collect()
    }

    fn unambiguous_shared_paths(&self, other: &Self) -> BTreeSet<String> {
        let (Some(own), Some(others)) = (SegmentPattern::from_pattern(self), SegmentPattern::from_pattern(other))
        else {
            return (self == other).then(|| self.to_string()).into_iter().collect();
        };
        let min_len = own.min_len().max(others.min_len());
        let max_len = own.max_len().min(others.max_len()).min(min_len.saturating_add(MAX_LENGTHS));
        (min_len..=max_len).filter_map(|length| own.common_path(&others, length)).collect()
    }
}

impl std::fmt::Display for CompiledPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Exact(path) => f.write_str(path),
            Self::Prefix(prefix) => write!(f, "{prefix}**"),
            Self::Segments(segments) => write!(f, "/{}", segments.join("/")),
            Self::SegmentsPrefix(segments) => write!(f, "/{}/**", segments.join("/")),
        }
    }
}

/// A pattern in uniform segment form.
struct SegmentPattern {
    segments: Vec<Segment>,
    /// Whether at least one more arbitrary segment must follow.
    is_prefix: bool,
}

#[derive(Clone)]
enum Segment {
    Literal(String),
    /// Any segment that `*` matches.
    Wildcard,
    /// Any segment, including an empty one.
    Any,
}

impl SegmentPattern {
    /// Returns `None` for the asterisk-form target `*`, which has no segments.
    fn from_pattern(path: &CompiledPattern) -> Option<Self> {
        let literal = |text: &str| text.split('/').map(|part| Segment::Literal(part.to_owned())).collect();
        let with_wildcards = |segments: &[String]| {
            let to_segment =
                |part: &String| if part == "*" { Segment::Wildcard } else { Segment::Literal(part.clone()) };
            segments.iter().map(to_segment).collect()
        };
        let (segments, is_prefix) = match path {
            CompiledPattern::Exact(path) => (literal(path.strip_prefix('/')?), false),
            CompiledPattern::Prefix(prefix) => (split_prefix(prefix).into_iter().map(Segment::Literal).collect(), true),
            CompiledPattern::Segments(segments) => (with_wildcards(segments), false),
            CompiledPattern::SegmentsPrefix(segments) => (with_wildcards(segments), true),
        };
        Some(Self { segments, is_prefix })
    }

    fn min_len(&self) -> usize {
        self.segments.len() + usize::from(self.is_prefix)
    }

    fn max_len(&self) -> usize {
        if self.is_prefix { usize::MAX } else { self.segments.len() }
    }

    fn segment_at(&self, index: usize) -> Segment {
        self.segments.get(index).cloned().unwrap_or(Segment::Any)
    }

    /// Returns a path with `length` segments that matches both patterns.
    fn common_path(&self, other: &Self, length: usize) -> Option<String> {
        let mut path = String::new();
        for index in 0..length {
            path.push('/');
            path += &match (self.segment_at(index), other.segment_at(index)) {
                (Segment::Literal(own), Segment::Literal(theirs)) => Some(own).filter(|own| *own == theirs)?,
                (Segment::Literal(text), Segment::Wildcard) | (Segment::Wildcard, Segment::Literal(text)) => {
                    let star = ["*".to_owned()];
                    Some(text).filter(|text| segments_match(&star, &format!("/{text}"), false))?
                }
                (Segment::Literal(text), Segment::Any) | (Segment::Any, Segment::Literal(text)) => text,
                (Segment::Wildcard | Segment::Any, Segment::Wildcard | Segment::Any) => SAMPLE_SEGMENT.to_owned(),
            };
        }
        Some(path)
    }
}

/// Splits a prefix, which starts and ends with `/`, into segments.
fn split_prefix(prefix: &str) -> Vec<String> {
    let inner = prefix.trim_start_matches('/');
    let inner = inner.strip_suffix('/').unwrap_or(inner);
    if inner.is_empty() { Vec::new() } else { inner.split('/').map(str::to_owned).collect() }
}

/// Compares segments pairwise. `*` covers another `*` and any segment that it would match.
fn segments_cover(own: &[String], other: &[String]) -> bool {
    own.iter().zip(other).all(|(own, theirs)| {
        own == theirs
            || (own == "*" && theirs != "*" && segments_match(std::slice::from_ref(own), &format!("/{theirs}"), false))
    })
}

#[cfg(test)]
mod tests {
    use nova_engine::path::pattern::PathPattern;

    use super::*;

    fn path(text: &str) -> CompiledPattern {
        match PathPattern::parse(text).expect(text) {
            PathPattern::Exact(path) => CompiledPattern::Exact(path),
            PathPattern::Prefix(prefix) => CompiledPattern::Prefix(prefix),
            PathPattern::Segments(segments) => CompiledPattern::Segments(segments),
            PathPattern::SegmentsPrefix(segments) => CompiledPattern::SegmentsPrefix(segments),
        }
    }

    #[test]
    fn finds_shared_paths_iff_overlapping() {
        let exact = ["*", "/", "/a", "/a/", "/a/b", "/a;v/b"];
        let prefixes = ["/**", "/a/**", "/a/b/**"];
        let wildcards = ["/*", "/*/*", "/a/*", "/*/b", "/*/**", "/a/*/c", "/*/b/**", "/a/*/c/**"];
        let patterns = [&exact[..], &prefixes, &wildcards].concat();
        let probes =
            ["*", "/", "/a", "/a/", "/a/b", "/a;v/b", "/a/b/", "/a/b/c", "/a/x/c", "/x/b/c/d", "/a/b/c/d", "/z/z/z"];
        for &left in &patterns {
            for &right in &patterns {
                let shared = path(left).shared_paths(&path(right));
                let both =
                    |text: &str| [left, right].iter().all(|own| PathPattern::parse(own).expect(own).matches(text));
                assert!(shared.iter().all(|text| both(text)), "{left} {right}: {shared:?}");
                assert_eq!(shared.is_empty(), !probes.iter().any(|text| both(text)), "{left} {right}: {shared:?}");
            }
        }
    }
}
