//! Path patterns in rules.
//!
//! To keep all engines in agreement there are only three forms: an exact path, a trailing `/**`, and `*` for one whole
//! segment.

use thiserror::Error;

use super::{Ambiguity, CanonicalPath, PathError};

/// A compiled path pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PathPattern {
    /// Matches exactly this path.
    Exact(String),
    /// Matches any path under this prefix, which ends in `/`.
    Prefix(String),
    /// Matches paths with the same number of segments. `*` matches one non-empty segment without `;`. An encoded slash
    /// is part of its segment.
    Segments(Vec<String>),
    /// Like `Segments`, but requires at least one further segment.
    SegmentsPrefix(Vec<String>),
}

/// An error parsing a path pattern.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PatternError {
    /// Unsupported glob syntax: `?`, braces, brackets, `a*`, or `**` before the end.
    #[error("unsupported pattern {0:?}: '*' may only be a whole segment and '**' only the last one")]
    Glob(String),
    /// The pattern is not a valid request path.
    #[error("{0:?} can match no request: {1}")]
    InvalidPath(String, #[source] PathError),
    /// The pattern is not in canonical form.
    #[error("{0:?} can match no request: its canonical form is {1:?}")]
    NotCanonical(String, String),
    /// The pattern is ambiguous, and a rule must match every interpretation of a path.
    #[error("{0:?} would match only one interpretation of a request: use '*' or '**' for the part with {1}")]
    Ambiguous(String, &'static str),
}

impl PathPattern {
    /// Parses one entry of a rule's `paths`.
    ///
    /// # Errors
    /// Fails if `text` uses unsupported glob syntax or could never match a canonical path.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        if text == "*" {
            return Ok(Self::Exact(text.to_owned()));
        }

        let (base, is_prefix) = match text.strip_suffix("/**") {
            Some(base) => (base, true),
            None => (text, false),
        };

        let is_invalid_glob = |segment: &str| segment != "*" && segment.contains(['*', '?', '[', ']', '{', '}']);
        if base.split('/').any(is_invalid_glob) {
            return Err(PatternError::Glob(text.to_owned()));
        }

        check_canonical(text, base, is_prefix)?;
        let segments = || base.trim_start_matches('/').split('/').map(str::to_owned).collect();
        Ok(match (base.split('/').any(|segment| segment == "*"), is_prefix) {
            (false, false) => Self::Exact(base.to_owned()),
            (false, true) => Self::Prefix(format!("{base}/")),
            (true, false) => Self::Segments(segments()),
            (true, true) => Self::SegmentsPrefix(segments()),
        })
    }

    /// Returns whether the pattern contains an encoded slash, and so can only match in a rule with `encoded_slash`.
    pub(crate) fn has_escaped_slash(&self) -> bool {
        match self {
            Self::Exact(text) | Self::Prefix(text) => Ambiguity::EscapedSlash.is_in(text),
            Self::Segments(segments) | Self::SegmentsPrefix(segments) => {
                segments.iter().any(|segment| Ambiguity::EscapedSlash.is_in(segment))
            }
        }
    }

    /// Returns whether the canonical `path` matches.
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Exact(exact) => path == exact,
            Self::Prefix(prefix) => path.starts_with(prefix.as_str()),
            Self::Segments(pattern) => segments_match(pattern, path, false),
            Self::SegmentsPrefix(pattern) => segments_match(pattern, path, true),
        }
    }
}

/// Matches `path` segment by segment. With `is_prefix`, at least one segment must follow the pattern. The target `*`
/// has no segments and never matches.
pub fn segments_match(pattern: &[String], path: &str, is_prefix: bool) -> bool {
    let Some(inner) = path.strip_prefix('/') else { return false };
    let parts: Vec<&str> = inner.split('/').collect();
    let length_matches = if is_prefix { parts.len() > pattern.len() } else { parts.len() == pattern.len() };
    length_matches
        && pattern
            .iter()
            .zip(&parts)
            .all(|(expected, part)| expected == part || (expected == "*" && is_plain_segment(part)))
}

/// Returns whether `*` may match `segment`. It never matches path parameters, which some servers strip.
fn is_plain_segment(segment: &str) -> bool {
    !segment.is_empty() && !segment.contains(';') && !segment.contains("%3B")
}

fn check_canonical(text: &str, base: &str, is_prefix: bool) -> Result<(), PatternError> {
    if is_prefix && base.is_empty() {
        return Ok(());
    }

    let sample =
        base.split('/').map(|segment| if segment == "*" { "x" } else { segment }).collect::<Vec<_>>().join("/");
    let sample = if is_prefix { format!("{sample}/") } else { sample };
    let canonical =
        CanonicalPath::parse(sample.as_bytes()).map_err(|error| PatternError::InvalidPath(text.to_owned(), error))?;
    if canonical.path_and_query() != sample {
        return Err(PatternError::NotCanonical(text.to_owned(), canonical.path().to_owned()));
    }
    if let Some(ambiguity) = Ambiguity::all_in(&sample).find(|ambiguity| *ambiguity != Ambiguity::EscapedSlash) {
        return Err(PatternError::Ambiguous(text.to_owned(), ambiguity.description()));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_unsupported_or_unmatchable_patterns() {
        let relative = ["", "v1", "**", "*/x"];
        let globs = ["/v1/a*", "/v1/**/items", "/**/x", "/v1**", "/v1/[ab]", "/v1/{a,b}", "/v1/?", "/v1/***"];
        let not_canonical = ["/v1?x=1", "/v1/../admin", "/v1/%6f", "/v1 x", "/v1/%c3", "/v1/./**"];

        let encoded_slashes = ["/v1/%2f", "/v1/a%2fb", "/v1/a%2F/**", "/v1/%2Fb/**", "/v1/a%2F*", "/v1/a%2F.."];
        let ambiguous = ["/v1//x", "//**", "/v1//**", "/v1/a%253Ab"];
        for bad in [&relative[..], &globs, &not_canonical, &encoded_slashes, &ambiguous].concat() {
            assert!(PathPattern::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn matches_patterns() {
        for (pattern, path, expected) in [
            ("/v1/orders/**", "/v1/orders/42", true),
            ("/v1/orders/**", "/v1/orders/", true),
            ("/v1/orders/**", "/v1/orders", false),
            ("/v1/orders/**", "/v1/ordersX", false),
            ("/**", "/", true),
            ("/**", "*", false),
            ("/*", "*", false),
            ("/*/**", "*", false),
            ("*", "*", true),
            ("*", "/a", false),
            ("/v1/*/detail", "/v1/9/detail", true),
            ("/v1/*/detail", "/v1/9;x/detail", false),
            ("/v1/*/detail", "/v1/9%3Bx/detail", false),
            ("/v1/*/detail", "/v1/9/8/detail", false),
            ("/v1/*", "/v1/", false),
            ("/*", "/@scope%2Fpkg", true),
            ("/*/pkg", "/@scope%2Fpkg", false),
            ("/@scope%2Fpkg", "/@scope%2Fpkg", true),
            ("/@scope/pkg", "/@scope%2Fpkg", false),
            ("/@scope/**", "/@scope%2Fpkg", false),
            ("/@scope%2Fpkg/**", "/@scope%2Fpkg/-/a.tgz", true),
            ("/*", "/@scope%2Fpkg;v", false),
            ("/v1/*/x/**", "/v1/1/x/", true),
            ("/v1/*/x/**", "/v1/1/x", false),
            ("/v1/*/x/**", "/v1/1/x/y/z;p", true),
            ("/v1/charges", "/v1/charges/", false),
            ("/V1", "/v1", false),
        ] {
            let parsed = PathPattern::parse(pattern).expect(pattern);
            assert_eq!(parsed.matches(path), expected, "{pattern} {path}");
        }
    }
}
