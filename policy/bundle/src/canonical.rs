//! Canonical JSON as OPA hashes it: members sorted by UTF-8 bytes, no whitespace, numbers kept verbatim, and Go's
//! string escapes.
//!
//! `serde_json` would reformat `1.0` and `1e3` and leave U+2028 unescaped, producing different hashes. The parser is
//! strict: it accepts a single document with no duplicate members and bounded depth. Evaluation later uses the same
//! canonical text that was hashed.
//!
//! The parser writes canonical text as it reads. A tree of all values would take many times the document's size.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;

use thiserror::Error;

/// Maximum nesting depth.
pub const MAX_DEPTH: usize = 64;

/// A JSON value that preserves the source text of its numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Json {
    /// The canonical text of any value, including a nested object.
    Text(String),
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
        let mut parser = Parser { text, offset: 0, out: String::with_capacity(text.len()) };
        let value = parser.document()?;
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

    /// Returns the members of an object, which it splits on first use, or `None` for any other value.
    pub(crate) fn members(&mut self) -> Option<&mut BTreeMap<String, Self>> {
        if let Self::Text(text) = self {
            *self = Self::parse(text.as_bytes()).ok()?;
        }

        match self {
            Self::Object(members) => Some(members),
            Self::Text(_) => None,
        }
    }

    fn write(&self, out: &mut String) {
        match self {
            Self::Text(text) => out.push_str(text),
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
    /// The canonical text so far.
    out: String,
}

/// A member of an object, and its position in the parser's output.
struct Member<'a> {
    name: Cow<'a, str>,
    /// The offset of the name in the input, for errors.
    input_offset: usize,
    start: usize,
    value: Range<usize>,
}

impl<'a> Parser<'a> {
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

    fn document(&mut self) -> Result<Json, JsonError> {
        self.skip_whitespace();
        if self.peek() != Some(b'{') {
            self.value(0)?;
            return Ok(Json::Text(std::mem::take(&mut self.out)));
        }

        let mut members = BTreeMap::new();
        for Member { name, value, .. } in self.members(0)? {
            members.insert(name.into_owned(), Json::Text(self.out[value].to_owned()));
        }
        Ok(Json::Object(members))
    }

    fn value(&mut self, depth: usize) -> Result<(), JsonError> {
        if depth > MAX_DEPTH {
            return Err(self.error("nesting too deep"));
        }

        self.skip_whitespace();
        match self.peek() {
            Some(b'{') => self.object(depth),
            Some(b'[') => self.array(depth),
            Some(b'"') => self.string().map(drop),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ => self.literal(),
        }
    }

    fn literal(&mut self) -> Result<(), JsonError> {
        let rest = &self.text[self.offset..];
        for literal in ["true", "false", "null"] {
            if rest.starts_with(literal) {
                self.offset += literal.len();
                self.out.push_str(literal);
                return Ok(());
            }
        }

        Err(self.error("expected a JSON value"))
    }

    fn object(&mut self, depth: usize) -> Result<(), JsonError> {
        self.out.push('{');
        let start = self.out.len();
        let members = self.members(depth)?;

        if !members.is_sorted_by_key(|member| member.start) {
            let unsorted = self.out.split_off(start);
            for (index, member) in members.iter().enumerate() {
                if index > 0 {
                    self.out.push(',');
                }
                self.out.push_str(&unsorted[member.start - start..member.value.end - start]);
            }
        }

        self.out.push('}');
        Ok(())
    }

    /// Writes the members of an object in source order, and returns them in canonical order.
    fn members(&mut self, depth: usize) -> Result<Vec<Member<'a>>, JsonError> {
        self.offset += 1;
        self.skip_whitespace();

        let mut members = Vec::new();
        while !self.eat(b'}') {
            if !members.is_empty() {
                self.separator(b',', "expected ',' or '}'")?;
            }
            members.push(self.member(depth)?);
            self.skip_whitespace();
        }

        members.sort_by(|left, right| left.name.cmp(&right.name));
        if let Some([_, second]) = members.array_windows().find(|[first, second]| first.name == second.name) {
            return Err(JsonError { message: "duplicate member", offset: second.input_offset });
        }
        Ok(members)
    }

    fn member(&mut self, depth: usize) -> Result<Member<'a>, JsonError> {
        self.skip_whitespace();
        if self.peek() != Some(b'"') {
            return Err(self.error("expected a member name"));
        }

        let input_offset = self.offset;
        let start = self.out.len();
        let name = self.string()?;
        self.skip_whitespace();
        self.separator(b':', "expected ':'")?;

        let value_start = self.out.len();
        self.value(depth + 1)?;
        Ok(Member { name, input_offset, start, value: value_start..self.out.len() })
    }

    fn array(&mut self, depth: usize) -> Result<(), JsonError> {
        self.offset += 1;
        self.out.push('[');
        self.skip_whitespace();

        let start = self.out.len();
        while !self.eat(b']') {
            if self.out.len() > start {
                self.separator(b',', "expected ',' or ']'")?;
            }
            self.value(depth + 1)?;
            self.skip_whitespace();
        }

        self.out.push(']');
        Ok(())
    }

    fn separator(&mut self, byte: u8, message: &'static str) -> Result<(), JsonError> {
        if !self.eat(byte) {
            return Err(self.error(message));
        }

        self.out.push(char::from(byte));
        Ok(())
    }

    fn number(&mut self) -> Result<(), JsonError> {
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

        self.out.push_str(&self.text[start..self.offset]);
        Ok(())
    }

    fn digits(&mut self) -> Result<(), JsonError> {
        let start = self.offset;
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.offset += 1;
        }
        if self.offset == start { Err(self.error("expected a digit")) } else { Ok(()) }
    }

    /// Writes a string, and returns it with its escapes decoded.
    fn string(&mut self) -> Result<Cow<'a, str>, JsonError> {
        let start = self.offset;
        self.offset += 1;
        let (plain, _) = split_plain(&self.text[self.offset..]);
        self.offset += plain.len();

        if self.eat(b'"') {
            self.out.push_str(&self.text[start..self.offset]);
            return Ok(Cow::Borrowed(plain));
        }

        let decoded = self.decode_rest(plain.to_owned())?;
        write_string(&decoded, &mut self.out);
        Ok(Cow::Owned(decoded))
    }

    /// Appends the rest of a string to `out`.
    fn decode_rest(&mut self, mut out: String) -> Result<String, JsonError> {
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
        let nested = [r#"[{"a":1,"b":2,"a":3}]"#, r#"[{,"a":1}]"#, r#"[{"a":1"b":2}]"#, "[[,1]]", "[[1 2]]"];

        let numbers = ["01", "1.", ".5", "+1", "-", "1e", "NaN"];
        let strings = ["'a'", "\"\t\"", "\"\\x\"", "\"\\u12\""];
        for bad in [&truncated[..], &trailing, &duplicates, &nested, &numbers, &strings, &["a: 1", &deep]].concat() {
            assert!(Json::parse(bad.as_bytes()).is_err(), "{}", &bad[..bad.len().min(40)]);
        }

        assert!(Json::parse(b"\"\xff\"").is_err());
    }

    /// Generates a document whose members are in any order. Escaping changes the order of some names.
    fn document() -> impl Strategy<Value = String> {
        let string = || "[a!\"\né]{0,2}".prop_map(|text| serde_json::Value::from(text).to_string());
        prop_oneof![string(), "null|true|false|-?[1-9]"].prop_recursive(4, 32, 4, move |value| {
            let items = prop::collection::vec(value.clone(), 0..4);
            let members = prop::collection::btree_map(string(), value, 0..4);
            let members =
                members.prop_map(|all| Vec::from_iter(all.iter().map(|(name, value)| format!("{name} : {value}"))));
            prop_oneof![
                items.prop_map(|items| format!("[ {} ]", items.join(" , "))),
                members.prop_shuffle().prop_map(|members| format!("{{ {} }}", members.join(" , "))),
            ]
        })
    }

    proptest! {
        #[test]
        fn sorts_like_serde_json(text in document()) {
            let mut expected: serde_json::Value = serde_json::from_str(&text).unwrap();
            expected.sort_all_objects();
            prop_assert_eq!(Json::parse(text.as_bytes()).unwrap().to_canonical(), expected.to_string());
        }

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
            let json = Json::parse(&serde_json::to_vec(&text).unwrap()).unwrap();
            prop_assert_eq!(serde_json::from_str::<String>(&json.to_canonical()).unwrap(), text);
            prop_assert_eq!(Json::parse(json.to_canonical().as_bytes()), Ok(json));
        }
    }
}
