//! Canonical JSON as OPA hashes it: members sorted by UTF-8 bytes, no whitespace, numbers kept verbatim, and Go's
//! string escapes.
//!
//! `serde_json` would reformat `1.0` and `1e3` and leave U+2028 unescaped, producing different hashes. The parser is
//! strict: it accepts a single document with no duplicate members and bounded depth. Evaluation later uses the same
//! canonical text that was hashed.

use std::collections::BTreeMap;
use std::fmt::Write;

use thiserror::Error;

/// Maximum nesting depth.
pub const MAX_DEPTH: usize = 64;

/// A JSON value that preserves the source text of its numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Json {
    /// `null`
    Null,
    /// `true` or `false`
    Bool(bool),
    /// A number, exactly as written.
    Number(String),
    /// A string, with escapes decoded.
    String(String),
    /// An array, in source order.
    Array(Vec<Json>),
    /// An object, with members in canonical order.
    Object(BTreeMap<String, Json>),
}

/// An error parsing a strict JSON document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{message} at byte {offset}")]
pub struct JsonError {
    /// A description of the error.
    pub message: &'static str,
    /// The byte offset of the error.
    pub offset: usize,
}

impl Json {
    /// Parses a single document. Like OPA, it skips a leading byte order mark.
    ///
    /// # Errors
    /// Fails on invalid JSON, trailing data, duplicate members, or nesting deeper than [`MAX_DEPTH`].
    pub fn parse(bytes: &[u8]) -> Result<Self, JsonError> {
        let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
        let text = std::str::from_utf8(bytes)
            .map_err(|error| JsonError { message: "invalid UTF-8", offset: error.valid_up_to() })?;
        let mut parser = Parser { text, offset: 0 };
        let value = parser.value(0)?;
        parser.skip_whitespace();

        if parser.offset != text.len() {
            return Err(parser.error("trailing data"));
        }

        Ok(value)
    }

    /// Serializes the value in canonical form.
    pub fn to_canonical(&self) -> String {
        let mut out = String::new();
        self.write(&mut out);
        out
    }

    fn write(&self, out: &mut String) {
        match self {
            Self::Null => out.push_str("null"),
            Self::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
            Self::Number(text) => out.push_str(text),
            Self::String(text) => write_string(text, out),
            Self::Array(items) => {
                out.push('[');
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        out.push(',');
                    }
                    item.write(out);
                }

                out.push(']');
            }
            Self::Object(members) => {
                out.push('{');
                for (index, (name, value)) in members.iter().enumerate() {
                    if index > 0 {
                        out.push(',');
                    }
                    write_string(name, out);
                    out.push(':');
                    value.write(out);
                }

                out.push('}');
            }
        }
    }
}

/// Escapes a string like Go's `encoding/json` with HTML escaping disabled.
fn write_string(text: &str, out: &mut String) {
    let (plain, rest) = split_plain(text);
    out.push('"');
    out.push_str(plain);

    for char in rest.chars() {
        match char {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{0}'..='\u{1f}' | '\u{2028}' | '\u{2029}' => {
                // Writing to a String cannot fail.
                let _ = write!(out, "\\u{:04x}", u32::from(char));
            }
            _ => out.push(char),
        }
    }

    out.push('"');
}

/// Splits `text` after its leading ASCII characters that need no escape, so that they can be copied at once.
fn split_plain(text: &str) -> (&str, &str) {
    let end = text.bytes().position(|byte| matches!(byte, ..0x20 | b'"' | b'\\' | 0x80..));
    text.split_at(end.unwrap_or(text.len()))
}

struct Parser<'a> {
    text: &'a str,
    offset: usize,
}

impl Parser<'_> {
    fn error(&self, message: &'static str) -> JsonError {
        JsonError { message, offset: self.offset }
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    fn skip_whitespace(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.offset += 1;
        }
    }

    fn eat(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.offset += usize::from(found);
        found
    }

    fn value(&mut self, depth: usize) -> Result<Json, JsonError> {
        if depth > MAX_DEPTH {
            return Err(self.error("nesting too deep"));
        }

        self.skip_whitespace();
        match self.peek() {
            Some(b'{') => self.object(depth),
            Some(b'[') => self.array(depth),
            Some(b'"') => self.string().map(Json::String),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ => self.literal(),
        }
    }

    fn literal(&mut self) -> Result<Json, JsonError> {
        let rest = &self.text[self.offset..];
        for (literal, value) in [("null", Json::Null), ("true", Json::Bool(true)), ("false", Json::Bool(false))] {
            if rest.starts_with(literal) {
                self.offset += literal.len();
                return Ok(value);
            }
        }

        Err(self.error("expected a JSON value"))
    }

    fn object(&mut self, depth: usize) -> Result<Json, JsonError> {
        self.offset += 1;
        let mut members = BTreeMap::new();
        self.skip_whitespace();

        if self.eat(b'}') {
            return Ok(Json::Object(members));
        }

        loop {
            self.skip_whitespace();
            if self.peek() != Some(b'"') {
                return Err(self.error("expected a member name"));
            }

            let name = self.string()?;
            self.skip_whitespace();

            if !self.eat(b':') {
                return Err(self.error("expected ':'"));
            }

            let value = self.value(depth + 1)?;
            if members.insert(name, value).is_some() {
                return Err(self.error("duplicate member"));
            }

            self.skip_whitespace();
            if self.eat(b'}') {
                return Ok(Json::Object(members));
            }
            if !self.eat(b',') {
                return Err(self.error("expected ',' or '}'"));
            }
        }
    }

    fn array(&mut self, depth: usize) -> Result<Json, JsonError> {
        self.offset += 1;
        let mut items = Vec::new();
        self.skip_whitespace();

        if self.eat(b']') {
            return Ok(Json::Array(items));
        }

        loop {
            items.push(self.value(depth + 1)?);
            self.skip_whitespace();

            if self.eat(b']') {
                return Ok(Json::Array(items));
            }
            if !self.eat(b',') {
                return Err(self.error("expected ',' or ']'"));
            }
        }
    }

    fn number(&mut self) -> Result<Json, JsonError> {
        let start = self.offset;
        self.eat(b'-');

        if !self.eat(b'0') {
            self.digits()?;
        }
        if self.eat(b'.') {
            self.digits()?;
        }

        if matches!(self.peek(), Some(b'e' | b'E')) {
            self.offset += 1;
            if matches!(self.peek(), Some(b'+' | b'-')) {
                self.offset += 1;
            }
            self.digits()?;
        }

        Ok(Json::Number(self.text[start..self.offset].to_owned()))
    }

    fn digits(&mut self) -> Result<(), JsonError> {
        let start = self.offset;
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.offset += 1;
        }
        if self.offset == start { Err(self.error("expected a digit")) } else { Ok(()) }
    }

    fn string(&mut self) -> Result<String, JsonError> {
        self.offset += 1;
        let (plain, _) = split_plain(&self.text[self.offset..]);
        self.offset += plain.len();

        let mut out = plain.to_owned();
        loop {
            let rest = &self.text[self.offset..];
            let char = rest.chars().next().ok_or_else(|| self.error("unterminated string"))?;
            match char {
                '"' => {
                    self.offset += 1;
                    return Ok(out);
                }
                '\\' => {
                    self.offset += 1;
                    let escaped = self.escape()?;
                    out.push(escaped);
                }
                '\u{0}'..='\u{1f}' => return Err(self.error("unescaped control character")),
                _ => {
                    out.push(char);
                    self.offset += char.len_utf8();
                }
            }
        }
    }

    fn escape(&mut self) -> Result<char, JsonError> {
        let byte = self.peek().ok_or_else(|| self.error("unterminated string"))?;
        self.offset += 1;

        Ok(match byte {
            b'"' | b'\\' | b'/' => char::from(byte),
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => self.unicode()?,
            _ => return Err(self.error("invalid escape sequence")),
        })
    }

    /// Parses a `\u` escape. A lone surrogate becomes U+FFFD, as in Go.
    fn unicode(&mut self) -> Result<char, JsonError> {
        let high = self.hex4()?;
        if !(0xd800..0xdc00).contains(&high) {
            return Ok(char::from_u32(high).unwrap_or(char::REPLACEMENT_CHARACTER));
        }

        let checkpoint = self.offset;
        if self.eat(b'\\') && self.eat(b'u') {
            let low = self.hex4()?;
            if (0xdc00..0xe000).contains(&low) {
                let code_point = 0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00);
                return Ok(char::from_u32(code_point).unwrap_or(char::REPLACEMENT_CHARACTER));
            }
        }

        self.offset = checkpoint;
        Ok(char::REPLACEMENT_CHARACTER)
    }

    fn hex4(&mut self) -> Result<u32, JsonError> {
        let digits = self.text.as_bytes().get(self.offset..self.offset + 4).unwrap_or_default();
        if digits.len() != 4 || !digits.iter().all(u8::is_ascii_hexdigit) {
            return Err(self.error("expected four hex digits"));
        }
        let value = digits.iter().fold(0, |value, digit| value << 4 | char::from(*digit).to_digit(16).unwrap_or(0));
        self.offset += 4;
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_non_strict_json() {
        let deep = "[".repeat(100_000);
        let truncated = ["", " ", "{", "\"", "nul"];
        let trailing = ["[1,]", "{\"a\":1,}", "{\"a\":1} {\"b\":2}"];
        let duplicates = ["{\"a\":1,\"a\":2}", "{\"a\":1,\"\\u0061\":2}"];

        let numbers = ["01", "1.", ".5", "+1", "-", "1e", "NaN"];
        let strings = ["'a'", "\"\t\"", "\"\\x\"", "\"\\u12\""];
        for bad in [&truncated[..], &trailing, &duplicates, &numbers, &strings, &["a: 1", &deep]].concat() {
            assert!(Json::parse(bad.as_bytes()).is_err(), "{}", &bad[..bad.len().min(40)]);
        }

        assert!(Json::parse(b"\"\xff\"").is_err());
    }

    proptest! {
        #[test]
        fn canonical_form_round_trips(text in "[\\[\\]{}:,\"a\\\\u0-9e. -]{0,24}|\\PC{0,12}") {
            if let Ok(json) = Json::parse(text.as_bytes()) {
                let canonical = json.to_canonical();
                prop_assert_eq!(Json::parse(canonical.as_bytes()), Ok(json));
                // `IgnoredAny`, because `serde_json::Value` cannot represent numbers such as 9e999.
                prop_assert!(serde_json::from_str::<serde::de::IgnoredAny>(&canonical).is_ok());
            }
        }

        #[test]
        fn round_trips_any_string(text: String) {
            let json = Json::String(text);
            prop_assert_eq!(Json::parse(json.to_canonical().as_bytes()), Ok(json));
        }
    }
}
