//! Clients that call on a Unix socket over HTTP/2 and are told no host name the socket instead: some libraries of gRPC write its path as
//! `:authority`, with `/` or `%2F`. The library behind resets such a stream before anybody could say why, so the name is made one that it
//! accepts and that is no host's: `/run/mesh.sock` becomes `=run=mesh.sock`.
//!
//! Go, and so the kubelet, writes such names in Huffman code. A server that is all that its socket can mean takes [`SocketNames::any`], which
//! makes every authority a host without reading it.
//!
//! Sans-io: [`SocketNames`] is shown what comes from the client and changes single bytes of it. A header block keeps its length, and so does
//! each field of it, so what both ends remember of it (RFC 7541, section 2.3.2) stays the same size. Values in Huffman code are left alone:
//! the libraries that write paths write them plainly.

/// Stands for what no authority may have. No host has it.
const REPLACEMENT: u8 = b'=';
/// What the name of a host may be made of, for [`SocketNames::any`].
const HOST_FILLER: u8 = b'x';
/// Says in the length of a text that it is in Huffman code.
const HUFFMAN_FLAG: u8 = 0x80;

const PREFACE_LEN: usize = 24;
const FRAME_HEADER_LEN: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;
/// Length of what a HEADERS frame with that flag begins with.
const PRIORITY_LEN: usize = 5;
const AUTHORITY: &[u8] = b":authority";
/// The same in the table that every HTTP/2 client knows.
const AUTHORITY_INDEX: usize = 1;

/// Whether an authority, as it came over a Unix socket, names that socket instead of a host.
#[must_use]
pub fn is_socket_authority(authority: &[u8]) -> bool {
    // With the port of their URL, if that has one.
    let host = authority.split(|byte| *byte == b':').next().unwrap_or_default();
    host.eq_ignore_ascii_case(b"localhost") || authority.iter().any(|byte| matches!(*byte, REPLACEMENT | b'/' | b'%'))
}

/// Follows what one client sends.
#[derive(Debug)]
pub struct AuthorityRewriter {
    frame_header: [u8; FRAME_HEADER_LEN],
    filled: usize,
    /// Bytes that are no header block, before the next ones that are.
    skip: usize,
    /// Bytes of a header block that follow then.
    block: usize,
    /// Bytes of padding after them.
    padding: usize,
    /// The next byte says how long the padding is.
    is_padded: bool,
    state: HpackState,
    /// Every authority is made a host.
    replace_all: bool,
}

/// A place in a header block.
#[derive(Debug, Clone, Copy)]
enum HpackState {
    /// Before a field.
    Field,
    /// In the index of a field; one that has a text of its own `is_literal`.
    Index { partial: PartialInt, is_literal: bool },
    /// Before a text.
    StringStart(StringKind),
    /// In the length of a text.
    Length { partial: PartialInt, kind: StringKind, is_plain: bool },
    /// In a text.
    StringData { remaining: usize, kind: StringKind, is_plain: bool },
}

/// What a text is.
#[derive(Debug, Clone, Copy)]
enum StringKind {
    /// A name, of which so many bytes are those of [`AUTHORITY`]; `None`: it is another one.
    Name(Option<usize>),
    /// The value of an authority, or of something else.
    Value { is_authority: bool },
}

/// A number of which more bytes follow.
#[derive(Debug, Clone, Copy)]
struct PartialInt {
    value: usize,
    shift: u32,
}

impl Default for AuthorityRewriter {
    fn default() -> Self {
        let frame_header = [0; FRAME_HEADER_LEN];
        Self { frame_header, filled: 0, skip: PREFACE_LEN, block: 0, padding: 0, is_padded: false, state: HpackState::Field, replace_all: false }
    }
}

impl AuthorityRewriter {
    /// For a server that does not care which host its clients name.
    #[must_use]
    pub fn rewrite_all() -> Self {
        Self { replace_all: true, ..Self::default() }
    }

    /// Takes the next bytes, however they are cut.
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
                bytes[..len].iter_mut().for_each(|byte| self.state = self.state.next(byte, self.replace_all));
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

    /// The head of a frame is whole.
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

    /// What is more padding than there is room for is an error that the library finds.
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
    /// The place after this byte, which is changed if it is one that no authority may have.
    fn next(self, byte: &mut u8, replace_all: bool) -> Self {
        match self {
            Self::Field => {
                // RFC 7541, section 6: an indexed field, a literal that is remembered, a new size of the table, other literals.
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
                    // Its letters are about to be plain ones. What is remembered of it is shorter then, which does no harm.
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
            StringKind::Name(matched) => Self::StringStart(StringKind::Value { is_authority: matched == Some(AUTHORITY.len()) }),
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
            Self::Name(matched) => Self::Name(matched.filter(|index| AUTHORITY.get(*index) == Some(&*byte)).map(|index| index + 1)),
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
    /// The number that the last `bits` of this byte are, or begin.
    fn from_prefix(byte: u8, bits: u32) -> Result<usize, Self> {
        let prefix_max = (1 << bits) - 1;
        let value = usize::from(byte) & prefix_max;
        if value < prefix_max { Ok(value) } else { Err(Self { value, shift: 0 }) }
    }

    /// A number that is too large is an error that the library finds.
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
        let length = u8::try_from(payload.len()).expect("short");
        [&[0, 0, length, kind, flags, 0, 0, 0, 1][..], payload].concat()
    }

    fn text(text: &str) -> Vec<u8> {
        [&[u8::try_from(text.len()).expect("short")][..], text.as_bytes()].concat()
    }

    /// All that a client sends, in pieces of every length; the same changes must come of each.
    fn rewrite_frames(frames: &[Vec<u8>]) -> String {
        let sent = [&[b'/'; PREFACE_LEN][..], &frames.concat()].concat();
        let results = (1..=sent.len()).map(|length| {
            let (mut rewriter, mut sent) = (AuthorityRewriter::default(), sent.clone());
            sent.chunks_mut(length).for_each(|chunk| rewriter.rewrite(chunk));
            String::from_utf8_lossy(&sent[PREFACE_LEN..]).into_owned()
        });
        let results: Vec<String> = results.collect();
        assert!(results.windows(2).all(|pair| pair[0] == pair[1]), "{results:?}");
        results[0].clone()
    }

    #[test]
    fn rewrites_only_authority_paths() {
        // Path with `/`, a name in words as the library of C writes it, and the same from the table.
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
        assert_eq!(output.matches('/').count(), 4, "padding and pings are as they were: {output}");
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
