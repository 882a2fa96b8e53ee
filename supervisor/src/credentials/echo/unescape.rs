//! Removes JSON, URL, HTML and C-style escapes from text.

use zeroize::Zeroizing;

/// Maximum number of escape layers to remove. JSON nested in a JSON string has two.
const MAX_DEPTH: usize = 3;
/// Length of the longest escape, `&#x00000041;`.
pub(super) const MAX_ESCAPE_LEN: usize = 12;

/// Text with one layer of escapes removed.
pub(super) struct Unescaped {
    bytes: Zeroizing<Vec<u8>>,
    /// The offset of each byte in the original text, if tracked.
    offsets: Option<Vec<usize>>,
}

impl Unescaped {
    /// Iterates over `text` with successive layers of escapes removed, until none remain.
    pub(super) fn layers(text: &[u8]) -> impl Iterator<Item = Self> {
        std::iter::successors(Self::decode(text, None), |outer| Self::decode(&outer.bytes, None)).take(MAX_DEPTH)
    }

    /// Like [`Unescaped::layers`], but tracks offsets into the original text.
    pub(super) fn layers_with_offsets(text: &[u8]) -> impl Iterator<Item = Self> {
        let first = Self::decode(text, Some(&|pos| pos));
        std::iter::successors(first, |outer| Self::decode(&outer.bytes, Some(&|pos| outer.source_offset(pos))))
            .take(MAX_DEPTH)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the offset in the original text of the byte at `pos`.
    pub(super) fn source_offset(&self, pos: usize) -> usize {
        self.offsets.as_ref().and_then(|offsets| offsets.get(pos)).copied().unwrap_or_default()
    }

    /// Removes one layer, or returns `None` if `text` has no escapes. A truncated escape at the end is omitted.
    fn decode(text: &[u8], source_offset: Option<&dyn Fn(usize) -> usize>) -> Option<Self> {
        memchr::memchr3(b'%', b'\\', b'&', text)?;
        let mut bytes = Zeroizing::new(Vec::with_capacity(text.len()));
        let mut offsets = source_offset.map(|_| Vec::with_capacity(text.len()));
        let mut changed = false;
        let mut pos = 0;

        let mut record_offsets = |range: std::ops::Range<usize>| {
            if let Some((offsets, source_offset)) = offsets.as_mut().zip(source_offset) {
                offsets.extend(range.map(source_offset));
            }
        };

        while let Some(rest) = text.get(pos..).filter(|rest| !rest.is_empty()) {
            let plain = memchr::memchr3(b'%', b'\\', b'&', rest).unwrap_or(rest.len());
            bytes.extend_from_slice(&rest[..plain]);
            record_offsets(pos..pos + plain);
            pos += plain;

            let Some(escape) = text.get(pos..).filter(|rest| !rest.is_empty()) else { break };
            let (decoded, length) = match parse_escape(escape) {
                Escape::Complete(decoded, length) => (decoded, length),
                Escape::Literal => (char::from(escape[0]), 1),
                Escape::Incomplete => break,
            };

            changed |= length > 1;
            let mut utf8 = [0; 4];

            // `%` escapes a single byte; the other escapes name a character.
            let decoded = if escape[0] == b'%' {
                utf8[0] = u8::try_from(u32::from(decoded)).unwrap_or_default();
                &utf8[..1]
            } else {
                decoded.encode_utf8(&mut utf8).as_bytes()
            };

            bytes.extend_from_slice(decoded);
            for _ in decoded {
                record_offsets(pos..pos + 1);
            }

            pos += length;
        }

        changed.then_some(Self { bytes, offsets })
    }
}

enum Escape {
    /// A complete escape: the decoded character and the escape's length in bytes.
    Complete(char, usize),
    Literal,
    /// More input could complete an escape.
    Incomplete,
}

fn parse_escape(text: &[u8]) -> Escape {
    match text {
        [b'%', rest @ ..] => parse_hex(rest, 2, 1),
        [b'\\', b'u', rest @ ..] => parse_hex(rest, 4, 2),
        [b'\\', b'x', rest @ ..] => parse_hex(rest, 2, 2),
        [b'\\', letter, ..] => Escape::Complete(unescape_char(*letter), 2),
        [b'&', rest @ ..] => parse_entity(rest),
        _ => Escape::Incomplete,
    }
}

fn parse_hex(rest: &[u8], digits: usize, prefix_len: usize) -> Escape {
    let available = &rest[..rest.len().min(digits)];
    match parse_code_point(available, 16) {
        None if !available.is_empty() => Escape::Literal,
        Some(decoded) if available.len() == digits => Escape::Complete(decoded, prefix_len + digits),
        _ => Escape::Incomplete,
    }
}

fn parse_code_point(digits: &[u8], radix: u32) -> Option<char> {
    let digits =
        std::str::from_utf8(digits).ok().filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    // A lone surrogate decodes to U+FFFD, which is not expected in a secret.
    u32::from_str_radix(digits, radix).ok().map(|code| char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER))
}

fn unescape_char(letter: u8) -> char {
    match letter {
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        other => char::from(other),
    }
}

fn parse_entity(rest: &[u8]) -> Escape {
    let Some(end) = rest.iter().take(MAX_ESCAPE_LEN - 1).position(|byte| *byte == b';') else {
        let is_prefix =
            rest.len() < MAX_ESCAPE_LEN - 1 && rest.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'#');
        return if is_prefix { Escape::Incomplete } else { Escape::Literal };
    };

    let decoded = match &rest[..end] {
        b"amp" => Some('&'),
        b"lt" => Some('<'),
        b"gt" => Some('>'),
        b"quot" => Some('"'),
        b"apos" => Some('\''),
        [b'#', b'x' | b'X', digits @ ..] => parse_code_point(digits, 16),
        [b'#', digits @ ..] => parse_code_point(digits, 10),
        _ => None,
    };
    decoded.map_or(Escape::Literal, |decoded| Escape::Complete(decoded, end + 2))
}
