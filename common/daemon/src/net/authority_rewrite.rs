//! Rewrites socket paths in the HTTP/2 `:authority` header, in place.
//!
//! When they are given no host name, some gRPC libraries send the Unix socket's path as `:authority`, with `/` or
//! `%2F`. The h2 crate resets such a stream before an error can be reported, so the value is rewritten to one that h2
//! accepts and that cannot be a host name: `/run/mesh.sock` becomes `=run=mesh.sock`.
//!
//! Go clients, including the kubelet, Huffman-encode the value. A server that ignores the authority can use
//! [`AuthorityRewriter::rewrite_all`], which replaces every authority with a valid host without decoding it.
//!
//! [`AuthorityRewriter`] is sans-io and only substitutes individual bytes. Header blocks and their fields keep their
//! length, so the HPACK dynamic tables of both peers (RFC 7541, section 2.3.2) stay the same size. In the default mode,
//! Huffman-encoded values are left unchanged; the libraries that this mode targets send paths unencoded.

/// Replaces bytes that are invalid in an authority. It never occurs in a host name.
const REPLACEMENT: u8 = b'=';
/// The byte that [`AuthorityRewriter::rewrite_all`] fills authorities with.
const HOST_FILLER: u8 = b'x';
/// The flag in a string's length prefix that marks Huffman encoding (RFC 7541, section 5.2).
const HUFFMAN_FLAG: u8 = 0x80;

const PREFACE_LEN: usize = 24;
const FRAME_HEADER_LEN: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;
/// Length of the priority fields that precede the header block when the `PRIORITY` flag is set.
const PRIORITY_LEN: usize = 5;
const AUTHORITY: &[u8] = b":authority";
/// Index of `:authority` in the HPACK static table.
const AUTHORITY_INDEX: usize = 1;

/// Returns `true` if an authority received over a Unix socket refers to that socket rather than to a host.
pub fn is_socket_authority(authority: &[u8]) -> bool {
    // Clients append the port from their URL, if it has one.
    let host = authority.split(|byte| *byte == b':').next().unwrap_or_default();
    host.eq_ignore_ascii_case(b"localhost") || authority.iter().any(|byte| matches!(*byte, REPLACEMENT | b'/' | b'%'))
}

/// An incremental parser and rewriter for the bytes that one HTTP/2 client sends.
#[derive(Debug)]
pub struct AuthorityRewriter {
    frame_header: [u8; FRAME_HEADER_LEN],
    filled: usize,
    /// Bytes to pass through before the next header block bytes or frame header.
    skip: usize,
    /// Header block bytes remaining in the current frame.
    block: usize,
    /// Padding bytes that follow the header block.
    padding: usize,
    /// Whether the next byte is the Pad Length field.
    is_padded: bool,
    state: HpackState,
    /// Whether to replace every authority, not only socket paths.
    replace_all: bool,
}

/// The position of the HPACK decoder within a header block.
#[derive(Debug, Clone, Copy)]
enum HpackState {
    /// At the start of a field.
    Field,
    /// Inside a field's index. If `is_literal` is set, a string follows.
    Index { partial: PartialInt, is_literal: bool },
    /// At the start of a string literal.
    StringStart(StringKind),
    /// Inside a string's length prefix.
    Length { partial: PartialInt, kind: StringKind, is_plain: bool },
    /// Inside a string's data.
    StringData { remaining: usize, kind: StringKind, is_plain: bool },
}

/// The role of a string literal in a header field.
#[derive(Debug, Clone, Copy)]
enum StringKind {
    /// A field name. Holds the number of bytes that match [`AUTHORITY`] so far, or `None` after a mismatch.
    Name(Option<usize>),
    /// A field value.
    Value { is_authority: bool },
}

/// A partially decoded HPACK integer (RFC 7541, section 5.1).
#[derive(Debug, Clone, Copy)]
struct PartialInt {
    value: usize,
    shift: u32,
}

impl Default for AuthorityRewriter {
    fn default() -> Self {
        Self {
            frame_header: [0; FRAME_HEADER_LEN],
            filled: 0,
            skip: PREFACE_LEN,
            block: 0,
            padding: 0,
            is_padded: false,
            state: HpackState::Field,
            replace_all: false,
        }
    }
}

impl AuthorityRewriter {
    /// Creates a rewriter that replaces every authority, for servers that ignore it.
    pub fn rewrite_all() -> Self {
        Self { replace_all: true, ..Self::default() }
    }

    /// Rewrites the next chunk of client data in place. Chunks may be split at any byte.
    pub fn rewrite(&mut self, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            let consumed = if self.is_padded {
                self.set_padding(usize::from(bytes[0]));
                1
            } else if self.skip > 0 {
                let skipped = self.skip.min(bytes.len());
                self.skip -= skipped;
                skipped
            } else if self.block > 0 {
                let len = self.block.min(bytes.len());
                for byte in &mut bytes[..len] {
                    self.state = self.state.next(byte, self.replace_all);
                }

                self.block -= len;
                if self.block == 0 {
                    self.skip = std::mem::take(&mut self.padding);
                }
                len
            } else {
                self.frame_header[self.filled] = bytes[0];
                self.filled += 1;
                if self.filled == FRAME_HEADER_LEN {
                    self.filled = 0;
                    self.start_frame();
                }
                1
            };
            bytes = &mut bytes[consumed..];
        }
    }

    /// Processes a complete frame header.
    fn start_frame(&mut self) {
        let [high, middle, low, kind, flags, ..] = self.frame_header;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        match kind {
            HEADERS => {
                self.state = HpackState::Field;
                let priority_len = if flags & PRIORITY == 0 { 0 } else { PRIORITY_LEN };
                self.is_padded = flags & PADDED != 0 && length > 0;
                let length = length - usize::from(self.is_padded);
                self.skip = priority_len.min(length);
                self.block = length - self.skip;
            }
            CONTINUATION => self.block = length,
            _ => self.skip = length,
        }
    }

    /// Excessive padding is clamped here; h2 reports it as a protocol error.
    fn set_padding(&mut self, padding: usize) {
        self.is_padded = false;
        self.padding = padding.min(self.block);
        self.block -= self.padding;
        if self.block == 0 {
            self.skip += std::mem::take(&mut self.padding);
        }
    }
}

impl HpackState {
    /// Consumes `byte`, rewriting it if necessary, and returns the next state.
    fn next(self, byte: &mut u8, replace_all: bool) -> Self {
        match self {
            Self::Field => {
                // RFC 7541, section 6: indexed field, literal with incremental indexing, table size update, other
                // literals.
                let (bits, is_literal) = match *byte {
                    0x80.. => (7, false),
                    0x40.. => (6, true),
                    0x20.. => (5, false),
                    _ => (4, true),
                };
                match PartialInt::from_prefix(*byte, bits) {
                    Ok(index) => Self::after_index(index, is_literal),
                    Err(partial) => Self::Index { partial, is_literal },
                }
            }
            Self::Index { partial, is_literal } => match partial.push(*byte) {
                Ok(index) => Self::after_index(index, is_literal),
                Err(partial) => Self::Index { partial, is_literal },
            },
            Self::StringStart(kind) => {
                if replace_all && kind.is_authority() {
                    // The value is about to be replaced with unencoded bytes. Its dynamic table entry shrinks, which is
                    // harmless.
                    *byte &= !HUFFMAN_FLAG;
                }

                let is_plain = *byte & HUFFMAN_FLAG == 0;
                match PartialInt::from_prefix(*byte, 7) {
                    Ok(remaining) => Self::in_string(remaining, kind, is_plain),
                    Err(partial) => Self::Length { partial, kind, is_plain },
                }
            }
            Self::Length { partial, kind, is_plain } => match partial.push(*byte) {
                Ok(remaining) => Self::in_string(remaining, kind, is_plain),
                Err(partial) => Self::Length { partial, kind, is_plain },
            },
            Self::StringData { remaining, kind, is_plain } => {
                if replace_all && kind.is_authority() {
                    *byte = HOST_FILLER;
                }
                let kind = if is_plain { kind.consume(byte) } else { kind };
                Self::in_string(remaining - 1, kind, is_plain)
            }
        }
    }

    fn after_index(index: usize, is_literal: bool) -> Self {
        match index {
            _ if !is_literal => Self::Field,
            0 => Self::StringStart(StringKind::Name(Some(0))),
            _ => Self::StringStart(StringKind::Value { is_authority: index == AUTHORITY_INDEX }),
        }
    }

    fn in_string(remaining: usize, kind: StringKind, is_plain: bool) -> Self {
        match kind {
            _ if remaining > 0 => Self::StringData { remaining, kind, is_plain },
            StringKind::Name(matched) => {
                Self::StringStart(StringKind::Value { is_authority: matched == Some(AUTHORITY.len()) })
            }
            StringKind::Value { .. } => Self::Field,
        }
    }
}

impl StringKind {
    fn is_authority(self) -> bool {
        matches!(self, Self::Value { is_authority: true })
    }

    fn consume(self, byte: &mut u8) -> Self {
        match self {
            Self::Name(matched) => {
                Self::Name(matched.filter(|index| AUTHORITY.get(*index) == Some(&*byte)).map(|index| index + 1))
            }
            Self::Value { is_authority } => {
                if is_authority && matches!(*byte, b'/' | b'%') {
                    *byte = REPLACEMENT;
                }
                self
            }
        }
    }
}

impl PartialInt {
    /// Decodes an integer with a `bits`-bit prefix. Returns `Err` with the partial state if more bytes follow.
    fn from_prefix(byte: u8, bits: u32) -> Result<usize, Self> {
        let prefix_max = (1 << bits) - 1;
        let value = usize::from(byte) & prefix_max;
        if value < prefix_max { Ok(value) } else { Err(Self { value, shift: 0 }) }
    }

    /// Consumes a continuation byte. Overflow is tolerated here; h2 reports it as an error.
    fn push(self, byte: u8) -> Result<usize, Self> {
        let bits = usize::from(byte & 0x7f).checked_shl(self.shift).unwrap_or(0);
        let value = self.value.saturating_add(bits);
        if byte & 0x80 == 0 { Ok(value) } else { Err(Self { value, shift: self.shift.saturating_add(7) }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, flags, 0, 0, 0, 1][..], payload].concat()
    }

    fn text(text: &str) -> Vec<u8> {
        [&[u8::try_from(text.len()).unwrap()][..], text.as_bytes()].concat()
    }

    /// Rewrites `frames` with every possible chunk size and asserts that all results are equal.
    fn rewrite_frames(frames: &[Vec<u8>]) -> String {
        let sent = [&[b'/'; PREFACE_LEN][..], &frames.concat()].concat();
        let results = (1..=sent.len()).map(|length| {
            let mut rewriter = AuthorityRewriter::default();
            let mut sent = sent.clone();
            sent.chunks_mut(length).for_each(|chunk| rewriter.rewrite(chunk));
            String::from_utf8_lossy(&sent[PREFACE_LEN..]).into_owned()
        });

        let results: Vec<String> = results.collect();
        assert!(results.windows(2).all(|pair| pair[0] == pair[1]), "{results:?}");
        results[0].clone()
    }

    #[test]
    fn rewrites_only_authority_paths() {
        // `:authority` as a literal name, as the gRPC C library sends it, and as an index into the static table.
        let named = [&[0x84, 0x40][..], &text(":authority"), &text("%2Frun%2Fmesh.sock")].concat();
        let indexed = [&[0x41][..], &text("/run/mesh.sock"), &[0x04], &text("/a/b%20c")].concat();
        let other = [&[0x00][..], &text(":authoritx"), &text("/x"), &[0x00], &text(":author"), &text("/y")].concat();
        let output = rewrite_frames(&[frame(HEADERS, 4, &named), frame(0, 0, b"/data/"), frame(HEADERS, 5, &indexed)]);
        assert!(output.contains("=2Frun=2Fmesh.sock") && output.contains("/data/"), "{output}");
        assert!(output.contains("=run=mesh.sock") && output.contains("/a/b%20c"), "{output}");

        let output = rewrite_frames(&[frame(HEADERS, 4, &other)]);
        assert!(output.contains("/x") && output.contains("/y"), "{output}");
    }

    #[test]
    fn handles_padding_priority_continuation() {
        let value = [&[0x41][..], &text("/run/mesh.sock")].concat();
        let padded = [&[3, 0, 0, 0, 0, 0][..], &value[..6], b"///"].concat();
        let frames =
            [frame(HEADERS, PADDED | PRIORITY, &padded), frame(CONTINUATION, 4, &value[6..]), frame(6, 0, b"/")];
        let output = rewrite_frames(&frames);
        assert!(output.contains("=run") && output.contains("=mesh.sock"), "{output}");
        assert_eq!(output.matches('/').count(), 4, "padding and PING frames must be unchanged: {output}");
    }

    #[test]
    fn recognizes_socket_authorities() {
        for authority in ["localhost", "LocalHost", "localhost:8080", "=run=mesh.sock", "%2Frun%2Fmesh.sock"] {
            assert!(is_socket_authority(authority.as_bytes()), "{authority}");
        }
        for host in ["plain.test", "plain.test:8080", "localhost.test:80", "10.0.0.1"] {
            assert!(!is_socket_authority(host.as_bytes()), "{host}");
        }
    }

    #[test]
    fn rewrite_all_replaces_huffman_value() {
        let huffman = [&[0x41, 0x83, 0x62, 0xff, 0x1f, 0x04][..], &text("/a/b")].concat();
        let mut sent = [&[0; PREFACE_LEN][..], &frame(HEADERS, 4, &huffman)].concat();
        AuthorityRewriter::rewrite_all().rewrite(&mut sent);
        let expected = [&[0x41, 3][..], b"xxx", &[0x04], &text("/a/b")].concat();
        assert_eq!(sent[PREFACE_LEN + FRAME_HEADER_LEN..], expected);
    }

    #[test]
    fn skips_long_and_huffman_strings() {
        let long = "l".repeat(150);
        let long = [&[0x00, 1, b'x', 0x7f, 23][..], long.as_bytes()].concat();
        let huffman = [&[0x41, 0x82, b'/', b'/'][..], &long, &[0x41], &text("/s")].concat();
        let output = rewrite_frames(&[frame(HEADERS, 4, &huffman)]);
        assert!(output.contains("//") && output.ends_with("=s"), "{output}");
    }
}
