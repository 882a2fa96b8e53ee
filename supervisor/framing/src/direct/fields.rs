//! Header fields that stay in the bytes in which they arrived.

use std::fmt;
use std::ops::Range;

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::index::FieldSpan;

/// Room for the fields that the supervisor usually adds to a head.
const SPARE_BYTES: usize = 320;

/// A list of valid fields, in their original order and with their original case. Lookups ignore case.
#[derive(Clone, Default)]
pub struct Fields {
    /// The received section, followed by the names and values that were set later.
    bytes: Vec<u8>,
    spans: Vec<FieldSpan>,
    /// The [`length_bit`] of every name. Most lookups are for absent fields, and this spares them the search.
    name_lengths: u64,
    /// The positions in `bytes` of the values that HPACK must never index (RFC 7541, section 7.1.3).
    sensitive: Vec<Range<usize>>,
}

impl Fields {
    pub(super) fn from_section(section: &[u8], spans: Vec<FieldSpan>) -> Self {
        let mut bytes = Vec::with_capacity(section.len() + SPARE_BYTES);
        bytes.extend_from_slice(section);

        let name_lengths = spans.iter().fold(0, |bits, span| bits | length_bit(span.name.len()));
        Self { bytes, spans, name_lengths, sensitive: Vec::new() }
    }

    /// Returns the names and the trimmed values.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.spans.iter().map(|span| (self.text(&span.name), self.text(&span.value)))
    }

    /// Returns the values of the fields with this name.
    #[inline]
    pub fn get_all(&self, name: impl AsRef<str>) -> impl Iterator<Item = &[u8]> {
        let mut next = 0;
        std::iter::from_fn(move || {
            let index = self.find(name.as_ref(), next)?;
            next = index + 1;
            Some(self.text(&self.spans[index].value))
        })
    }

    /// Returns whether some field has this name.
    #[inline]
    pub fn contains(&self, name: &str) -> bool {
        self.find(name, 0).is_some()
    }

    /// Leaves exactly one field with this name. It keeps the position and case of the first existing one. A new name is
    /// written in Title-Case, which some servers require.
    pub fn insert(&mut self, name: &HeaderName, value: &HeaderValue) {
        let name = name.as_str();
        let value = self.store_value(value);

        if let Some(first) = self.find(name, 0) {
            self.spans[first].value = value;
            return self.remove_from(name, first + 1);
        }

        let name = self.store(name.as_bytes());
        to_title_case(&mut self.bytes[name.clone()]);
        self.push(FieldSpan { name, value });
    }

    /// Removes the fields with this name.
    #[inline]
    pub fn remove(&mut self, name: &str) {
        if let Some(first) = self.find(name, 0) {
            self.remove_from(name, first);
        }
    }

    /// Keeps only the fields whose name satisfies `keep`.
    pub fn retain(&mut self, keep: impl Fn(&[u8]) -> bool) {
        self.spans.retain(|span| keep(&self.bytes[span.name.clone()]));
    }

    /// Converts the fields to a map. Omits a field that a map cannot hold, which is one with a name of 64 KiB or more.
    pub fn to_map(&self) -> HeaderMap {
        let mut map = HeaderMap::with_capacity(self.spans.len());

        for span in &self.spans {
            let Ok(name) = HeaderName::from_bytes(self.text(&span.name)) else { continue };
            let Ok(mut value) = HeaderValue::from_bytes(self.text(&span.value)) else { continue };

            value.set_sensitive(self.sensitive.contains(&span.value));
            map.append(name, value);
        }

        map
    }

    /// Returns the fields of `map`, with the case that their names have in `self`. A new name is written in Title-Case.
    #[must_use]
    pub fn with_values(&self, map: &HeaderMap) -> Self {
        let mut fields = Self::from(map);

        for FieldSpan { name, .. } in &fields.spans {
            let name = &mut fields.bytes[name.clone()];
            match self.iter().find(|(original, _)| original.eq_ignore_ascii_case(name)) {
                Some((original, _)) => name.copy_from_slice(original),
                None => to_title_case(name),
            }
        }

        fields
    }

    /// Returns whether `Connection` lists `option`.
    pub(super) fn has_connection_option(&self, option: &str) -> bool {
        let mut options = self.get_all("connection").flat_map(|value| value.split(|byte| *byte == b','));
        options.any(|listed| listed.trim_ascii().eq_ignore_ascii_case(option.as_bytes()))
    }

    /// Appends one line for each field.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for (name, value) in self.iter() {
            out.extend_from_slice(name);
            out.extend_from_slice(b": ");
            out.extend_from_slice(value);
            out.extend_from_slice(b"\r\n");
        }
    }

    #[inline]
    pub(super) fn text(&self, range: &Range<usize>) -> &[u8] {
        &self.bytes[range.clone()]
    }

    pub(super) fn store(&mut self, text: &[u8]) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(text);
        start..self.bytes.len()
    }

    fn store_value(&mut self, value: &HeaderValue) -> Range<usize> {
        let range = self.store(value.as_bytes());
        if value.is_sensitive() {
            self.sensitive.push(range.clone());
        }
        range
    }

    fn push(&mut self, span: FieldSpan) {
        self.name_lengths |= length_bit(span.name.len());
        self.spans.push(span);
    }

    /// Returns the index of the first field with this name, starting at the index `from`.
    #[inline]
    fn find(&self, name: &str, from: usize) -> Option<usize> {
        if self.name_lengths & length_bit(name.len()) == 0 { None } else { self.search(name, from) }
    }

    fn search(&self, name: &str, from: usize) -> Option<usize> {
        let has_name = |span: &FieldSpan| {
            span.name.end - span.name.start == name.len() && self.text(&span.name).eq_ignore_ascii_case(name.as_bytes())
        };
        Some(from + self.spans[from..].iter().position(has_name)?)
    }

    fn remove_from(&mut self, name: &str, mut from: usize) {
        while let Some(index) = self.find(name, from) {
            self.spans.remove(index);
            from = index;
        }
    }
}

impl From<&HeaderMap> for Fields {
    fn from(map: &HeaderMap) -> Self {
        let mut fields = Self::default();
        for (name, value) in map {
            let name = fields.store(name.as_str().as_bytes());
            let value = fields.store_value(value);
            fields.push(FieldSpan { name, value });
        }

        fields
    }
}

/// Shows only the names, because values may be secret.
impl fmt::Debug for Fields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|(name, _)| String::from_utf8_lossy(name))).finish()
    }
}

#[inline]
fn length_bit(len: usize) -> u64 {
    1 << (len % 64)
}

fn to_title_case(name: &mut [u8]) {
    let mut starts_word = true;
    for byte in name {
        if starts_word {
            byte.make_ascii_uppercase();
        }
        starts_word = *byte == b'-';
    }
}
