//! The one canonical form of a request path: it is decided on and exactly these bytes are forwarded.
//!
//! Nothing is repaired that two servers could read in two ways. What is left to normalise is spelling: escapes of unreserved
//! characters are decoded, the hex digits of the others become upper case, what clients send raw although it belongs escaped is
//! escaped, and segments of one dot, which mean nothing, are dropped.
//!
//! Three things stay that servers do read in more than one way ([`Ambiguity`]): `%2F`, an escape that is escaped itself, and empty
//! segments. A path that has one keeps it, holds every check of this module in all readings, and is matched only by rules that
//! say so.
//!
//! Object stores are the exception: they treat the path as an opaque key. [`CanonicalPath::literal`] keeps such a path intact, and
//! only a rule with `literal_paths` matches it.

mod ambiguity;
pub mod pattern;
mod place;

use std::sync::Arc;

use thiserror::Error;

pub use self::ambiguity::{Ambiguity, AlternatePaths};
use self::ambiguity::{ESCAPED_SLASH, find_alternates};

/// Longest path accepted, in bytes, as it came and in its canonical form. Common servers stop at the same size.
pub const MAX_PATH_LEN: usize = 8 * 1024;
/// Longest query accepted, in bytes. It is only carried, never matched.
pub const MAX_QUERY_LEN: usize = 32 * 1024;

/// Why a request target is refused. All of these are answered with 400.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PathError {
    /// Not origin-form: empty, or no `/` at the start.
    #[error("the target does not start with '/'")]
    NotOriginForm,
    /// Longer than [`MAX_PATH`].
    #[error("the path is longer than {MAX_PATH_LEN} bytes")]
    TooLong,
    /// Longer than [`MAX_QUERY`].
    #[error("the query is longer than {MAX_QUERY_LEN} bytes")]
    QueryTooLong,
    /// A byte that no client has a reason to send raw: control, space, non-ASCII or one of `\ < >`.
    #[error("the path has a character that is not allowed in a path")]
    ForbiddenByte,
    /// A byte that is not allowed in a query: control, space or non-ASCII.
    #[error("the query has a character that is not allowed in a query")]
    ForbiddenQueryByte,
    /// `#`: some servers cut the target there, others do not.
    #[error("the target has a fragment")]
    Fragment,
    /// `%` that is not followed by two hex digits.
    #[error("a percent escape is broken")]
    InvalidEscape,
    /// An escaped control character.
    #[error("a control character is escaped in the path")]
    EscapedControl,
    /// `%5C`: a separator for some servers and a plain character for others.
    #[error("a backslash is escaped in the path")]
    EscapedSeparator,
    /// `%25` followed by two hex digits, in any spelling, where a server that decodes twice reads a dot segment, a separator, a
    /// control character or one more escape.
    #[error("a percent escape is escaped itself")]
    DoubleEscape,
    /// Escaped bytes that are a longer spelling of an ASCII character for servers that do not check UTF-8.
    #[error("a character is escaped in more bytes than UTF-8 has for it")]
    OverlongEscape,
    /// `..` as a segment, in any spelling; and both `..` and `.` before `;` or spaces and beside an escaped slash.
    #[error("the path has a dot segment")]
    DotSegment,
    /// Nothing on one side of an escaped slash: merged by some servers.
    #[error("the path has an empty segment")]
    EmptySegment,
}

impl PathError {
    /// The code for logs and metrics.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::NotOriginForm => "not_origin_form",
            Self::TooLong => "path_too_long",
            Self::QueryTooLong => "query_too_long",
            Self::ForbiddenByte => "forbidden_byte",
            Self::ForbiddenQueryByte => "forbidden_query_byte",
            Self::Fragment => "fragment",
            Self::InvalidEscape => "broken_escape",
            Self::EscapedControl => "escaped_control",
            Self::EscapedSeparator => "escaped_separator",
            Self::DoubleEscape => "double_escape",
            Self::OverlongEscape => "overlong_escape",
            Self::DotSegment => "dot_segment",
            Self::EmptySegment => "empty_segment",
        }
    }

    /// The same with the place in `target` that it is about, in characters from 1.
    #[must_use]
    pub fn describe_with_position(self, target: &[u8]) -> String {
        let Some(offset) = place::find(self, target) else { return self.to_string() };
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

/// A request path that every server reads the same way, or of which all readings are known, with its query carried along.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CanonicalPath {
    text: String,
    path_len: usize,
    alternates: Option<Arc<AlternatePaths>>,
}

impl CanonicalPath {
    /// Parses a request target in origin form (`/path?query`).
    ///
    /// # Errors
    /// When two servers could disagree on what the target means: see [`PathError`].
    pub fn parse(target: &[u8]) -> Result<Self, PathError> {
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
        Ok(Self { text, path_len, alternates })
    }

    /// Parses a target for a server that neither resolves dot segments nor decodes twice. Only the spelling of escapes is
    /// normalized. Returns `None` if the target is invalid even so, or if [`Self::parse`] yields the same path.
    #[must_use]
    pub fn literal(target: &[u8]) -> Option<Self> {
        let mut parts = target.splitn(2, |byte| *byte == b'?');
        let path = parts.next()?;
        let may_differ = path.contains(&b'%') || path.windows(2).any(|pair| pair == b"/.");
        if !may_differ || path.first() != Some(&b'/') {
            return None;
        }
        let mut text = normalize_encoding(path, EscapeMode::Literal).ok().filter(|text| text.len() <= MAX_PATH_LEN)?;
        if Self::parse(text.as_bytes()).is_ok_and(|strict| strict.text == text) {
            return None;
        }
        let path_len = text.len();
        if let Some(query) = parts.next() {
            text.extend(["?", validate_query(query).ok()?]);
        }
        let alternates = AlternatePaths::from([(Ambiguity::Literal.option(), Vec::new())]);
        Some(Self { text, path_len, alternates: Some(Arc::new(alternates)) })
    }

    /// The target `*` of `OPTIONS *`. The caller makes sure that the method is OPTIONS; only a rule that lists `*`
    /// itself matches it.
    #[must_use]
    pub fn asterisk() -> Self {
        Self { text: "*".to_owned(), path_len: 1, alternates: None }
    }

    /// The path alone: what rules are matched against.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.text[..self.path_len]
    }

    /// What else servers read in it, if anything.
    #[must_use]
    pub fn alternates(&self) -> Option<&Arc<AlternatePaths>> {
        self.alternates.as_ref()
    }

    /// Exactly the bytes to forward.
    #[must_use]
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

/// A path with every character in its one spelling.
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

/// Handles what follows a `%` and returns the bytes behind the escape.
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

/// RFC 3986 section 5.2.4 for the segments that lead nowhere.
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

/// Whether `first` and the escape behind it begin a sequence that stands for a character of fewer bytes.
fn is_overlong(first: u8, rest: &[u8]) -> bool {
    let second = rest.strip_prefix(b"%").and_then(hex_pair);
    matches!((first, second), (0xc0 | 0xc1, Some(0x80..=0xbf)) | (0xe0, Some(0x80..=0x9f)) | (0xf0, Some(0x80..=0x8f)))
}

fn check_segments(path: &str) -> Result<(), PathError> {
    if path.split('/').map(segment_name).any(is_dot_segment) {
        return Err(PathError::DotSegment);
    }
    if Ambiguity::EscapedSlash.is_in(path) { check_encoded_slashes(path) } else { Ok(()) }
}

/// The same with the escaped slashes as separators. Here nothing may be empty, neither the end nor what is left of a piece
/// without its parameters: a server that strips those first finds `//` where another one does not.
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

/// What is left of a segment for servers that strip its parameters before they resolve dots, where `%3B` is such a `;` for
/// those that decode first, and for servers that drop spaces at the end of a name.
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
    byte.is_ascii_graphic() && !b"\\<>".contains(&byte)
}

/// What browsers and libraries send as it is, and every server reads as it reads the escape.
fn is_commonly_unescaped(byte: u8) -> bool {
    b"\"^`{|}".contains(&byte)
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
