//! Request path canonicalization. Policy evaluates the canonical form, and exactly those bytes are forwarded.
//!
//! Paths that servers could interpret differently are rejected, not repaired. Only the spelling is normalized:
//! unreserved characters are percent-decoded, other escapes get uppercase hex digits, characters that clients commonly
//! leave unescaped are encoded, and `.` segments are removed.
//!
//! Three [`Ambiguity`] kinds are preserved: `%2F`, double encoding and empty segments. Such a path must pass this
//! module's checks in every interpretation, and only matches rules that opt in.
//!
//! Object stores are the exception: they treat the path as an opaque key. [`CanonicalPath::literal`] keeps such a path
//! intact, and only a rule with `literal_paths` matches it.
//!
//! No interpretation can defeat a rule that restricts no path. It matches all of these and [`INVALID_PATH`], and its
//! requests keep their target as the client sent it.

mod ambiguity;
mod error_position;
pub mod pattern;

use std::sync::Arc;

use nova_audit::DetailCode;
use thiserror::Error;

pub use self::ambiguity::{AlternatePaths, Ambiguity};
use self::ambiguity::{ESCAPED_SLASH, find_alternates};

/// Maximum path length in bytes, both before and after canonicalization. Common servers use the same limit.
pub const MAX_PATH_LEN: usize = 8 * 1024;
/// Maximum query length in bytes. The query is forwarded but never matched.
pub const MAX_QUERY_LEN: usize = 32 * 1024;

/// The path that the policy sees for a target that has neither a canonical nor a literal form. No valid target
/// has this path.
pub const INVALID_PATH: &str = "/<invalid>";

/// The reason why a request target has no canonical form. It gets a 400 response, unless a rule restricts no path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PathError {
    /// The target is not in origin form: it is empty or lacks the leading `/`.
    #[error("the target does not start with '/'")]
    NotOriginForm,
    /// The path exceeds [`MAX_PATH_LEN`].
    #[error("the path is longer than {MAX_PATH_LEN} bytes")]
    TooLong,
    /// The query exceeds [`MAX_QUERY_LEN`].
    #[error("the query is longer than {MAX_QUERY_LEN} bytes")]
    QueryTooLong,
    /// The path has an unescaped control character, space, non-ASCII byte, `\`, `<` or `>`.
    #[error("the path has a character that is not allowed in a path")]
    ForbiddenByte,
    /// The query has an unescaped control character, space or non-ASCII byte.
    #[error("the query has a character that is not allowed in a query")]
    ForbiddenQueryByte,
    /// The target contains `#`, at which only some servers truncate it.
    #[error("the target has a fragment")]
    Fragment,
    /// A `%` is not followed by two hex digits.
    #[error("invalid percent-encoding")]
    InvalidEscape,
    /// The path has a percent-encoded control character.
    #[error("the path has a percent-encoded control character")]
    EscapedControl,
    /// The path contains `%5C`, which only some servers treat as a separator.
    #[error("the path has a percent-encoded backslash")]
    EscapedSeparator,
    /// Decoding the path a second time would yield a dot segment, separator, control character or further escape.
    #[error("the path has unsafe double percent-encoding")]
    DoubleEscape,
    /// The path has an overlong UTF-8 sequence, which servers that skip validation may decode as ASCII.
    #[error("the path has an overlong UTF-8 sequence")]
    OverlongEscape,
    /// The path has a `..` segment in any encoding, or has `.` or `..` before `;` or spaces or next to an encoded
    /// slash.
    #[error("the path has a dot segment")]
    DotSegment,
    /// An encoded slash has an empty segment on one side, which some servers merge.
    #[error("the path has an empty segment")]
    EmptySegment,
}

impl PathError {
    /// Returns the code used in logs and metrics.
    pub fn code(self) -> &'static str {
        self.detail().as_str()
    }

    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::NotOriginForm => DetailCode::NotOriginForm,
            Self::TooLong => DetailCode::PathTooLong,
            Self::QueryTooLong => DetailCode::QueryTooLong,
            Self::ForbiddenByte => DetailCode::ForbiddenByte,
            Self::ForbiddenQueryByte => DetailCode::ForbiddenQueryByte,
            Self::Fragment => DetailCode::Fragment,
            Self::InvalidEscape => DetailCode::BrokenEscape,
            Self::EscapedControl => DetailCode::EscapedControl,
            Self::EscapedSeparator => DetailCode::EscapedSeparator,
            Self::DoubleEscape => DetailCode::DoubleEscape,
            Self::OverlongEscape => DetailCode::OverlongEscape,
            Self::DotSegment => DetailCode::DotSegment,
            Self::EmptySegment => DetailCode::EmptySegment,
        }
    }

    /// Formats the error with its 1-based position in `target`, if it has one.
    pub fn describe_with_position(self, target: &[u8]) -> String {
        let Some(offset) = error_position::find(self, target) else { return self.to_string() };
        let byte = target.get(offset).copied().unwrap_or_default();
        let byte_label = match self {
            Self::ForbiddenByte | Self::ForbiddenQueryByte if byte.is_ascii_graphic() => {
                format!("{}, ", char::from(byte))
            }
            Self::ForbiddenByte | Self::ForbiddenQueryByte => format!("0x{byte:02X}, "),
            _ => String::new(),
        };
        format!("{self} ({byte_label}character {})", offset + 1)
    }
}

/// A request path that is unambiguous or whose interpretations are all known, together with its query.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CanonicalPath {
    text: Arc<str>,
    path_len: usize,
    alternates: Option<Arc<AlternatePaths>>,
}

impl CanonicalPath {
    /// Parses a request target in origin form (`/path?query`).
    ///
    /// # Errors
    /// Returns a [`PathError`] if the target is malformed or too long, or if servers could disagree on its meaning.
    pub fn parse(target: &[u8]) -> Result<Self, PathError> {
        Self::parse_plain(target).map_or_else(|| Self::normalize(target), Ok)
    }

    /// Accepts, in one pass, the common target that has no escape, empty segment or segment that starts with a dot.
    fn parse_plain(target: &[u8]) -> Option<Self> {
        let mut previous = *target.first().filter(|first| **first == b'/')?;
        let mut path_len = 1;
        for &byte in &target[1..] {
            match byte {
                b'/' | b'.' if previous == b'/' => return None,
                b'a'..=b'z' | b'-'..=b':' | b'@'..=b'Z' | b'_' => path_len += 1,
                b'?' => break,
                _ => return None,
            }
            previous = byte;
        }

        if path_len > MAX_PATH_LEN {
            return None;
        }
        if let Some(query) = target.get(path_len + 1..) {
            validate_query(query).ok()?;
        }

        let text = std::str::from_utf8(target).ok()?;
        Some(Self { text: text.into(), path_len, alternates: None })
    }

    fn normalize(target: &[u8]) -> Result<Self, PathError> {
        let (path, query) = match target.iter().position(|byte| *byte == b'?') {
            Some(offset) => (&target[..offset], Some(&target[offset + 1..])),
            None => (target, None),
        };

        let mut text = canonicalize(path)?;
        let alternates = find_alternates(&text)?;
        let path_len = text.len();

        if let Some(query) = query {
            text.push('?');
            text.push_str(validate_query(query)?);
        }

        Ok(Self { text: text.into(), path_len, alternates })
    }

    /// Parses a target for a server that neither resolves dot segments nor decodes twice. Only the spelling of escapes
    /// is normalized. Returns `None` if the target is invalid even so, or if [`Self::parse`] yields the same path.
    pub fn literal(target: &[u8]) -> Option<Self> {
        let mut parts = target.splitn(2, |byte| *byte == b'?');
        let path = parts.next()?;
        let may_differ = path.contains(&b'%') || path.windows(2).any(|pair| pair == b"/.");
        if !may_differ || path.first() != Some(&b'/') {
            return None;
        }

        let mut text = normalize_encoding(path, EscapeMode::Literal).ok().filter(|text| text.len() <= MAX_PATH_LEN)?;
        if Self::parse(text.as_bytes()).is_ok_and(|strict| *strict.text == text) {
            return None;
        }

        let path_len = text.len();
        if let Some(query) = parts.next() {
            text.extend(["?", validate_query(query).ok()?]);
        }

        let alternates = AlternatePaths::from([(Ambiguity::Literal.option(), Vec::new())]);
        Some(Self { text: text.into(), path_len, alternates: Some(Arc::new(alternates)) })
    }

    /// Returns the path that the policy sees for a target that [`Self::parse`] rejects: the literal one if there is one,
    /// and otherwise [`INVALID_PATH`].
    ///
    /// # Errors
    /// Returns `error`, the result of `parse`, if no rule can allow the target.
    pub fn substitute(target: &[u8], error: PathError) -> Result<Self, PathError> {
        if target.first() != Some(&b'/') || target.contains(&b'#') {
            return Err(error);
        }

        Ok(Self::literal(target).unwrap_or_else(Self::invalid))
    }

    pub(crate) fn invalid() -> Self {
        Self { text: INVALID_PATH.into(), path_len: INVALID_PATH.len(), alternates: None }
    }

    /// Returns the asterisk-form target of `OPTIONS *`, which only matches rules that list `*` explicitly.
    ///
    /// The caller must check that the method is OPTIONS.
    pub fn asterisk() -> Self {
        Self { text: "*".into(), path_len: 1, alternates: None }
    }

    /// Returns the path without the query. Rules are matched against this.
    pub fn path(&self) -> &str {
        &self.text[..self.path_len]
    }

    /// Returns [`Self::path`], without a copy unless the target has a query.
    pub(crate) fn to_shared_path(&self) -> Arc<str> {
        if self.path_len == self.text.len() { Arc::clone(&self.text) } else { self.path().into() }
    }

    /// Returns the other interpretations of the path, if it is ambiguous.
    pub fn alternates(&self) -> Option<&Arc<AlternatePaths>> {
        self.alternates.as_ref()
    }

    /// Returns the exact request target to forward.
    pub fn path_and_query(&self) -> &str {
        &self.text
    }
}

fn canonicalize(path: &[u8]) -> Result<String, PathError> {
    if path.first() != Some(&b'/') {
        return Err(PathError::NotOriginForm);
    }
    if path.len() > MAX_PATH_LEN {
        return Err(PathError::TooLong);
    }

    let text = remove_single_dots(normalize_encoding(path, EscapeMode::Strict)?);
    if text.len() > MAX_PATH_LEN {
        return Err(PathError::TooLong);
    }

    check_segments(&text)?;
    Ok(text)
}

/// Whether escaped backslashes and control characters other than NUL are accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EscapeMode {
    Strict,
    Literal,
}

/// Normalizes the percent-encoding of `path`.
fn normalize_encoding(path: &[u8], escapes: EscapeMode) -> Result<String, PathError> {
    let mut text = String::with_capacity(path.len());
    let mut rest = path;
    while let Some((&byte, after)) = rest.split_first() {
        rest = match byte {
            b'#' => return Err(PathError::Fragment),
            b'%' => normalize_escape(&mut text, after, escapes)?,
            _ if is_commonly_unescaped(byte) => {
                push_escaped(&mut text, byte);
                after
            }
            _ if is_path_byte(byte) => {
                text.push(char::from(byte));
                after
            }
            _ => return Err(PathError::ForbiddenByte),
        };
    }

    Ok(text)
}

/// Appends the escape whose hex digits start `after`, and returns the remaining bytes.
fn normalize_escape<'a>(text: &mut String, after: &'a [u8], escapes: EscapeMode) -> Result<&'a [u8], PathError> {
    let value = hex_pair(after).ok_or(PathError::InvalidEscape)?;
    let rest = &after[2..];
    match value {
        0x01..=0x1f | 0x7f | b'\\' if escapes == EscapeMode::Literal => {}
        0x00..=0x1f | 0x7f => return Err(PathError::EscapedControl),
        b'\\' => return Err(PathError::EscapedSeparator),
        _ if is_overlong(value, rest) => return Err(PathError::OverlongEscape),
        _ => {}
    }

    if is_unreserved(value) {
        text.push(char::from(value));
    } else {
        push_escaped(text, value);
    }

    Ok(rest)
}

fn push_escaped(text: &mut String, value: u8) {
    text.push('%');
    for nibble in [value >> 4, value & 15] {
        text.push(char::from(b"0123456789ABCDEF"[usize::from(nibble)]));
    }
}

/// Removes `.` segments as in RFC 3986, section 5.2.4, leaving `..` in place.
fn remove_single_dots(text: String) -> String {
    if !text.contains("/./") && !text.ends_with("/.") {
        return text;
    }

    let mut output = String::with_capacity(text.len());
    let mut segments = text[1..].split('/').peekable();
    while let Some(segment) = segments.next() {
        let is_dot = segment == ".";
        if !is_dot || segments.peek().is_none() {
            output.push('/');
        }
        if !is_dot {
            output.push_str(segment);
        }
    }

    output
}

/// Returns whether `first` and the following escape start an overlong UTF-8 sequence.
fn is_overlong(first: u8, rest: &[u8]) -> bool {
    let second = rest.strip_prefix(b"%").and_then(hex_pair);
    matches!((first, second), (0xc0 | 0xc1, Some(0x80..=0xbf)) | (0xe0, Some(0x80..=0x9f)) | (0xf0, Some(0x80..=0x8f)))
}

fn check_segments(path: &str) -> Result<(), PathError> {
    if path.contains('.') && path.split('/').map(segment_name).any(is_dot_segment) {
        return Err(PathError::DotSegment);
    }
    if Ambiguity::EscapedSlash.is_in(path) { check_encoded_slashes(path) } else { Ok(()) }
}

/// Checks segments with encoded slashes treated as separators.
///
/// No piece may be empty, not even the last one or after stripping its parameters: a server that strips parameters
/// first would see `//` where others do not.
fn check_encoded_slashes(path: &str) -> Result<(), PathError> {
    let segments = path[1..].split('/').filter(|segment| segment.contains(ESCAPED_SLASH));
    for name in segments.flat_map(|segment| segment.split(ESCAPED_SLASH)).map(segment_name) {
        if name.is_empty() {
            return Err(PathError::EmptySegment);
        }
        if is_dot_segment(name) {
            return Err(PathError::DotSegment);
        }
    }

    Ok(())
}

/// Returns a segment without its parameters and trailing spaces, which some servers strip before resolving dots.
///
/// `%3B` counts as `;`, for servers that decode first.
fn segment_name(segment: &str) -> &str {
    let head = segment.split(';').next().unwrap_or_default();
    head.split("%3B").next().unwrap_or_default().trim_end_matches("%20")
}

fn is_dot_segment(name: &str) -> bool {
    matches!(name, "." | "..")
}

fn validate_query(query: &[u8]) -> Result<&str, PathError> {
    if query.len() > MAX_QUERY_LEN {
        return Err(PathError::QueryTooLong);
    }
    if query.contains(&b'#') {
        return Err(PathError::Fragment);
    }
    if query.iter().any(|byte| !byte.is_ascii_graphic()) {
        return Err(PathError::ForbiddenQueryByte);
    }

    std::str::from_utf8(query).map_err(|_| PathError::ForbiddenQueryByte)
}

fn is_path_byte(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'\\' | b'<' | b'>')
}

/// Returns whether clients commonly leave `byte` unescaped. All servers treat these bytes like their escapes.
fn is_commonly_unescaped(byte: u8) -> bool {
    matches!(byte, b'"' | b'^' | b'`' | b'{' | b'|' | b'}')
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

fn hex_pair(bytes: &[u8]) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|value| u8::try_from(value).ok());
    Some(digit(*bytes.first()?)? << 4 | digit(*bytes.get(1)?)?)
}

#[cfg(test)]
mod tests;
