//! The HPACK rewriter, which replaces a socket path in `:authority`.
//!
//! Input: one byte for the size of each read, then the client's bytes after the preface.

use std::ops::Range;

use nova_daemon::net::authority_rewrite::AuthorityRewriter;

use crate::{HEADERS, PREFACE_LEN, frames};

const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const HUFFMAN: u8 = 0x80;

/// Checks that the output does not depend on the read size, and that exactly the literal authorities are rewritten.
pub fn check(data: &[u8]) {
    let Some((&read_size, input)) = data.split_first() else { return };
    for rewrite_all in [false, true] {
        let output = rewrite(input, rewrite_all, usize::MAX);
        assert_eq!(rewrite(input, rewrite_all, usize::from(read_size).max(1)), output);

        let mut expected = input.to_vec();
        for positions in header_blocks(input) {
            let mut block = Block { bytes: positions.iter().map(|pos| input[*pos]).collect(), pos: 0 };
            let mut valid = 0;
            while block.rewrite_field(rewrite_all).is_some() {
                valid = block.pos;
            }

            // h2 rejects a block with a malformed field, so the bytes from there on may have any value.
            for (index, pos) in positions.into_iter().enumerate() {
                expected[pos] = if index < valid { block.bytes[index] } else { output[pos] };
            }
        }

        assert_eq!(output, expected);
    }
}

fn rewrite(input: &[u8], rewrite_all: bool, read_size: usize) -> Vec<u8> {
    let mut rewriter = if rewrite_all { AuthorityRewriter::rewrite_all() } else { AuthorityRewriter::default() };
    let mut bytes = [&[0; PREFACE_LEN], input].concat();
    bytes.chunks_mut(read_size).for_each(|read| rewriter.rewrite(read));
    bytes.split_off(PREFACE_LEN)
}

/// Returns the positions of the bytes of each header block (RFC 9113, Sections 6.2 and 6.10).
fn header_blocks(input: &[u8]) -> Vec<Vec<usize>> {
    let mut blocks = vec![Vec::new()];
    for frame in frames(input).filter(|frame| matches!(frame.kind, HEADERS | CONTINUATION)) {
        let Range { mut start, mut end } = frame.payload;
        if frame.kind == HEADERS {
            blocks.push(Vec::new());
            if frame.flags & PADDED != 0 {
                end = end.saturating_sub(input.get(start).map_or(0, |padding| usize::from(*padding)));
                start += 1;
            }
            start += if frame.flags & PRIORITY == 0 { 0 } else { 5 };
        }

        if let Some(block) = blocks.last_mut() {
            block.extend(start..end.min(input.len()));
        }
    }

    blocks
}

/// A reference implementation that sees a whole header block at once (RFC 7541, Sections 5 and 6).
struct Block {
    bytes: Vec<u8>,
    pos: usize,
}

impl Block {
    fn rewrite_field(&mut self, rewrite_all: bool) -> Option<()> {
        let index = match *self.bytes.get(self.pos)? {
            0x80.. => return self.integer(7).map(drop),
            0x40.. => self.integer(6)?,
            0x20.. => return self.integer(5).map(drop),
            _ => self.integer(4)?,
        };

        let name = if index == 0 { Some(self.string()?) } else { None };
        let is_authority = name.map_or(index == 1, |(length, name)| {
            self.bytes[length] & HUFFMAN == 0 && self.bytes[name] == *b":authority"
        });
        let (length, value) = self.string()?;
        if is_authority && rewrite_all {
            self.bytes[length] &= !HUFFMAN;
            self.bytes[value].fill(b'x');
        } else if is_authority && self.bytes[length] & HUFFMAN == 0 {
            self.bytes[value].iter_mut().filter(|byte| matches!(byte, b'/' | b'%')).for_each(|byte| *byte = b'=');
        }

        Some(())
    }

    /// Returns the positions of a string's first length byte and of its contents.
    fn string(&mut self) -> Option<(usize, Range<usize>)> {
        let first = self.pos;
        let length = self.integer(7)?;
        let contents = self.pos..self.pos + length;
        self.pos = contents.end;
        (contents.end <= self.bytes.len()).then_some((first, contents))
    }

    /// Reads an integer with a prefix of `bits` bits. Like h2, it accepts at most four continuation bytes.
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let max = (1 << bits) - 1;
        let mut value = self.byte()? & max;
        if value < max {
            return Some(value);
        }

        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value += (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }

        None
    }

    fn byte(&mut self) -> Option<usize> {
        self.pos += 1;
        self.bytes.get(self.pos - 1).map(|byte| usize::from(*byte))
    }
}
