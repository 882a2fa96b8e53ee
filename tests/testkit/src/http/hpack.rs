//! Minimal HPACK (RFC 7541). Encodes only unindexed literals, and decodes every field representation.

use std::collections::VecDeque;

pub(crate) type Field = (String, String);

/// Encodes each field as a literal without indexing, so that the block does not depend on the dynamic table.
pub fn encode(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            write_integer(&mut block, 7, text.len());
            block.extend(text.bytes());
        }
    }

    block
}

fn write_integer(block: &mut Vec<u8>, bits: u32, mut value: usize) {
    let prefix_max = (1 << bits) - 1;
    if value < prefix_max {
        return block.push(u8::try_from(value).unwrap());
    }

    block.push(u8::try_from(prefix_max).unwrap());
    value -= prefix_max;

    while value >= 128 {
        block.push(u8::try_from(value % 128 + 128).unwrap());
        value /= 128;
    }

    block.push(u8::try_from(value).unwrap());
}

/// An HPACK decoder with a dynamic table.
#[derive(Default)]
pub struct Decoder {
    dynamic: VecDeque<Field>,
    /// Names of the fields received as never-indexed literals.
    pub never_indexed: Vec<String>,
}

impl Decoder {
    pub fn decode(&mut self, block: &[u8]) -> Vec<Field> {
        let mut fields = Vec::new();
        let mut rest = block;
        while let Some(&first) = rest.first() {
            match first {
                0x80.. => {
                    let index = read_integer(&mut rest, 7);
                    fields.push(self.lookup(index));
                }
                0x40.. => {
                    let field = self.read_literal(&mut rest, 6);
                    self.dynamic.push_front(field.clone());
                    self.evict_to(4096);
                    fields.push(field);
                }
                0x20.. => {
                    let size = read_integer(&mut rest, 5);
                    self.evict_to(size);
                }
                _ => {
                    let field = self.read_literal(&mut rest, 4);
                    if first >= 0x10 {
                        self.never_indexed.push(field.0.clone());
                    }
                    fields.push(field);
                }
            }
        }

        fields
    }

    /// Returns whether any value in the dynamic table contains `text`.
    pub fn table_contains(&self, text: &str) -> bool {
        self.dynamic.iter().any(|(_, value)| value.contains(text))
    }

    fn read_literal(&self, rest: &mut &[u8], bits: u32) -> Field {
        let index = read_integer(rest, bits);
        let name = if index == 0 { read_string(rest) } else { self.lookup(index).0 };
        (name, read_string(rest))
    }

    fn lookup(&self, index: usize) -> Field {
        match STATIC_TABLE.get(index - 1) {
            Some((name, value)) => ((*name).to_owned(), (*value).to_owned()),
            None => self.dynamic[index - 1 - STATIC_TABLE.len()].clone(),
        }
    }

    fn evict_to(&mut self, size: usize) {
        while self.dynamic.iter().map(|(name, value)| name.len() + value.len() + 32).sum::<usize>() > size {
            self.dynamic.pop_back();
        }
    }
}

fn read_integer(rest: &mut &[u8], bits: u32) -> usize {
    let prefix_max = (1 << bits) - 1;
    let mut value = usize::from(rest[0]) & prefix_max;
    *rest = &rest[1..];

    if value < prefix_max {
        return value;
    }

    let mut shift = 0;
    loop {
        let byte = rest[0];
        *rest = &rest[1..];
        value += usize::from(byte & 127) << shift;
        shift += 7;
        if byte < 128 {
            return value;
        }
    }
}

fn read_string(rest: &mut &[u8]) -> String {
    let is_huffman = rest[0] & 0x80 != 0;
    let length = read_integer(rest, 7);
    let (text, after) = rest.split_at(length);
    *rest = after;
    if is_huffman { decode_huffman(text) } else { String::from_utf8_lossy(text).into_owned() }
}

fn decode_huffman(bytes: &[u8]) -> String {
    let mut text = Vec::new();
    let mut code = 0u32;
    let mut length = 0;
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| u32::from(byte >> shift & 1))) {
        code = code << 1 | bit;
        length += 1;

        if let Some(index) = HUFFMAN.iter().position(|entry| *entry == (code, length)) {
            text.push(b' ' + u8::try_from(index).unwrap());
            code = 0;
            length = 0;
        } else if let Some((_, byte)) = HUFFMAN_NON_ASCII.iter().find(|(entry, _)| *entry == (code, length)) {
            text.push(*byte);
            code = 0;
            length = 0;
        }
    }

    String::from_utf8_lossy(&text).into_owned()
}

/// Huffman codes for the two UTF-8 bytes of `\u{f8}`.
const HUFFMAN_NON_ASCII: [((u32, u32), u8); 2] = [((0x7fff1, 19), 0xc3), ((0xfffea, 20), 0xb8)];

/// Huffman codes and bit lengths for printable ASCII, starting at the space character.
#[rustfmt::skip]
const HUFFMAN: [(u32, u32); 95] = [
    (0x14, 6), (0x3f8, 10), (0x3f9, 10), (0xffa, 12), (0x1ff9, 13), (0x15, 6), (0xf8, 8), (0x7fa, 11), (0x3fa, 10),
    (0x3fb, 10), (0xf9, 8), (0x7fb, 11), (0xfa, 8), (0x16, 6), (0x17, 6), (0x18, 6), (0x0, 5), (0x1, 5), (0x2, 5),
    (0x19, 6), (0x1a, 6), (0x1b, 6), (0x1c, 6), (0x1d, 6), (0x1e, 6), (0x1f, 6), (0x5c, 7), (0xfb, 8), (0x7ffc, 15),
    (0x20, 6), (0xffb, 12), (0x3fc, 10), (0x1ffa, 13), (0x21, 6), (0x5d, 7), (0x5e, 7), (0x5f, 7), (0x60, 7),
    (0x61, 7), (0x62, 7), (0x63, 7), (0x64, 7), (0x65, 7), (0x66, 7), (0x67, 7), (0x68, 7), (0x69, 7), (0x6a, 7),
    (0x6b, 7), (0x6c, 7), (0x6d, 7), (0x6e, 7), (0x6f, 7), (0x70, 7), (0x71, 7), (0x72, 7), (0xfc, 8), (0x73, 7),
    (0xfd, 8), (0x1ffb, 13), (0x7fff0, 19), (0x1ffc, 13), (0x3ffc, 14), (0x22, 6), (0x7ffd, 15), (0x3, 5), (0x23, 6),
    (0x4, 5), (0x24, 6), (0x5, 5), (0x25, 6), (0x26, 6), (0x27, 6), (0x6, 5), (0x74, 7), (0x75, 7), (0x28, 6),
    (0x29, 6), (0x2a, 6), (0x7, 5), (0x2b, 6), (0x76, 7), (0x2c, 6), (0x8, 5), (0x9, 5), (0x2d, 6), (0x77, 7),
    (0x78, 7), (0x79, 7), (0x7a, 7), (0x7b, 7), (0x7ffe, 15), (0x7fc, 11), (0x3ffd, 14), (0x1ffd, 13),
];

#[rustfmt::skip]
const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"), (":path", "/index.html"),
    (":scheme", "http"), (":scheme", "https"), (":status", "200"), (":status", "204"), (":status", "206"),
    (":status", "304"), (":status", "400"), (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""), ("accept", ""),
    ("access-control-allow-origin", ""), ("age", ""), ("allow", ""), ("authorization", ""), ("cache-control", ""),
    ("content-disposition", ""), ("content-encoding", ""), ("content-language", ""), ("content-length", ""),
    ("content-location", ""), ("content-range", ""), ("content-type", ""), ("cookie", ""), ("date", ""), ("etag", ""),
    ("expect", ""), ("expires", ""), ("from", ""), ("host", ""), ("if-match", ""), ("if-modified-since", ""),
    ("if-none-match", ""), ("if-range", ""), ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""),
    ("location", ""), ("max-forwards", ""), ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""),
    ("referer", ""), ("refresh", ""), ("retry-after", ""), ("server", ""), ("set-cookie", ""),
    ("strict-transport-security", ""), ("transfer-encoding", ""), ("user-agent", ""), ("vary", ""), ("via", ""),
    ("www-authenticate", ""),
];
