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
const MARK: u8 = b'=';
/// What the name of a host may be made of, for [`SocketNames::any`].
const LETTER: u8 = b'x';
/// Says in the length of a text that it is in Huffman code.
const CODED: u8 = 0x80;

const PREFACE: usize = 24;
const HEAD: usize = 9;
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
pub fn names_a_socket(authority: &[u8]) -> bool {
    // With the port of their URL, if that has one.
    let host = authority.split(|byte| *byte == b':').next().unwrap_or_default();
    host.eq_ignore_ascii_case(b"localhost") || authority.iter().any(|byte| matches!(*byte, MARK | b'/' | b'%'))
}

/// Follows what one client sends.
#[derive(Debug)]
pub struct SocketNames {
    head: [u8; HEAD],
    filled: usize,
    /// Bytes that are no header block, before the next ones that are.
    skip: usize,
    /// Bytes of a header block that follow then.
    block: usize,
    /// Bytes of padding after them.
    padding: usize,
    /// The next byte says how long the padding is.
    is_padded: bool,
    at: At,
    /// Every authority is made a host.
    is_any: bool,
}

/// A place in a header block.
#[derive(Debug, Clone, Copy)]
enum At {
    /// Before a field.
    Field,
    /// In the index of a field; one that has a text of its own `is_literal`.
    Index { number: Number, is_literal: bool },
    /// Before a text.
    Text(Part),
    /// In the length of a text.
    Length { number: Number, part: Part, is_plain: bool },
    /// In a text.
    In { left: usize, part: Part, is_plain: bool },
}

/// What a text is.
#[derive(Debug, Clone, Copy)]
enum Part {
    /// A name, of which so many bytes are those of [`AUTHORITY`]; `None`: it is another one.
    Name(Option<usize>),
    /// The value of an authority, or of something else.
    Value { of_authority: bool },
}

/// A number of which more bytes follow.
#[derive(Debug, Clone, Copy)]
struct Number {
    value: usize,
    shift: u32,
}

impl Default for SocketNames {
    fn default() -> Self {
        let head = [0; HEAD];
        Self { head, filled: 0, skip: PREFACE, block: 0, padding: 0, is_padded: false, at: At::Field, is_any: false }
    }
}

impl SocketNames {
    /// For a server that does not care which host its clients name.
    #[must_use]
    pub fn any() -> Self {
        Self { is_any: true, ..Self::default() }
    }

    /// Takes the next bytes, however they are cut.
    pub fn rename(&mut self, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            let taken = if self.is_padded {
                self.pad(usize::from(bytes[0]));
                1
            } else if self.skip > 0 {
                let skipped = self.skip.min(bytes.len());
                self.skip -= skipped;
                skipped
            } else if self.block > 0 {
                let read = self.block.min(bytes.len());
                bytes[..read].iter_mut().for_each(|byte| self.at = self.at.next(byte, self.is_any));
                self.block -= read;
                if self.block == 0 {
                    self.skip = std::mem::take(&mut self.padding);
                }
                read
            } else {
                self.head[self.filled] = bytes[0];
                self.filled += 1;
                if self.filled == HEAD {
                    self.filled = 0;
                    self.begin();
                }
                1
            };
            bytes = &mut bytes[taken..];
        }
    }

    /// The head of a frame is whole.
    fn begin(&mut self) {
        let [high, middle, low, kind, flags, ..] = self.head;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        match kind {
            HEADERS => {
                self.at = At::Field;
                let before = if flags & PRIORITY == 0 { 0 } else { PRIORITY_LEN };
                self.is_padded = flags & PADDED != 0 && length > 0;
                let length = length - usize::from(self.is_padded);
                self.skip = before.min(length);
                self.block = length - self.skip;
            }
            CONTINUATION => self.block = length,
            _ => self.skip = length,
        }
    }

    /// What is more padding than there is room for is an error that the library finds.
    fn pad(&mut self, padding: usize) {
        self.is_padded = false;
        self.padding = padding.min(self.block);
        self.block -= self.padding;
        if self.block == 0 {
            self.skip += std::mem::take(&mut self.padding);
        }
    }
}

impl At {
    /// The place after this byte, which is changed if it is one that no authority may have.
    fn next(self, byte: &mut u8, is_any: bool) -> Self {
        match self {
            Self::Field => {
                // RFC 7541, section 6: an indexed field, a literal that is remembered, a new size of the table, other literals.
                let (bits, is_literal) = match *byte {
                    0x80.. => (7, false),
                    0x40.. => (6, true),
                    0x20.. => (5, false),
                    _ => (4, true),
                };
                match Number::begin(*byte, bits) {
                    Ok(index) => Self::indexed(index, is_literal),
                    Err(number) => Self::Index { number, is_literal },
                }
            }
            Self::Index { number, is_literal } => match number.more(*byte) {
                Ok(index) => Self::indexed(index, is_literal),
                Err(number) => Self::Index { number, is_literal },
            },
            Self::Text(part) => {
                if is_any && part.is_authority() {
                    // Its letters are about to be plain ones. What is remembered of it is shorter then, which does no harm.
                    *byte &= !CODED;
                }
                let is_plain = *byte & CODED == 0;
                match Number::begin(*byte, 7) {
                    Ok(left) => Self::text(left, part, is_plain),
                    Err(number) => Self::Length { number, part, is_plain },
                }
            }
            Self::Length { number, part, is_plain } => match number.more(*byte) {
                Ok(left) => Self::text(left, part, is_plain),
                Err(number) => Self::Length { number, part, is_plain },
            },
            Self::In { left, part, is_plain } => {
                if is_any && part.is_authority() {
                    *byte = LETTER;
                }
                let part = if is_plain { part.read(byte) } else { part };
                Self::text(left - 1, part, is_plain)
            }
        }
    }

    fn indexed(index: usize, is_literal: bool) -> Self {
        match index {
            _ if !is_literal => Self::Field,
            0 => Self::Text(Part::Name(Some(0))),
            _ => Self::Text(Part::Value { of_authority: index == AUTHORITY_INDEX }),
        }
    }

    fn text(left: usize, part: Part, is_plain: bool) -> Self {
        match part {
            _ if left > 0 => Self::In { left, part, is_plain },
            Part::Name(same) => Self::Text(Part::Value { of_authority: same == Some(AUTHORITY.len()) }),
            Part::Value { .. } => Self::Field,
        }
    }
}

impl Part {
    fn is_authority(self) -> bool {
        matches!(self, Self::Value { of_authority: true })
    }

    fn read(self, byte: &mut u8) -> Self {
        match self {
            Self::Name(same) => Self::Name(same.filter(|at| AUTHORITY.get(*at) == Some(&*byte)).map(|at| at + 1)),
            Self::Value { of_authority } => {
                if of_authority && matches!(*byte, b'/' | b'%') {
                    *byte = MARK;
                }
                self
            }
        }
    }
}

impl Number {
    /// The number that the last `bits` of this byte are, or begin.
    fn begin(byte: u8, bits: u32) -> Result<usize, Self> {
        let most = (1 << bits) - 1;
        let value = usize::from(byte) & most;
        if value < most { Ok(value) } else { Err(Self { value, shift: 0 }) }
    }

    /// A number that is too large is an error that the library finds.
    fn more(self, byte: u8) -> Result<usize, Self> {
        let more = usize::from(byte & 0x7f).checked_shl(self.shift).unwrap_or(0);
        let value = self.value.saturating_add(more);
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
    fn renamed(frames: &[Vec<u8>]) -> String {
        let sent = [&[b'/'; PREFACE][..], &frames.concat()].concat();
        let all = (1..=sent.len()).map(|length| {
            let (mut names, mut sent) = (SocketNames::default(), sent.clone());
            sent.chunks_mut(length).for_each(|piece| names.rename(piece));
            String::from_utf8_lossy(&sent[PREFACE..]).into_owned()
        });
        let all: Vec<String> = all.collect();
        assert!(all.windows(2).all(|two| two[0] == two[1]), "{all:?}");
        all[0].clone()
    }

    #[test]
    fn the_path_of_a_socket_becomes_an_authority_and_nothing_else_changes() {
        // Path with `/`, a name in words as the library of C writes it, and the same from the table.
        let named = [&[0x84, 0x40][..], &text(":authority"), &text("%2Frun%2Fmesh.sock")].concat();
        let indexed = [&[0x41][..], &text("/run/mesh.sock"), &[0x04], &text("/a/b%20c")].concat();
        let other = [&[0x00][..], &text(":authoritx"), &text("/x"), &[0x00], &text(":author"), &text("/y")].concat();
        let seen = renamed(&[frame(HEADERS, 4, &named), frame(0, 0, b"/data/"), frame(HEADERS, 5, &indexed)]);
        assert!(seen.contains("=2Frun=2Fmesh.sock") && seen.contains("/data/"), "{seen}");
        assert!(seen.contains("=run=mesh.sock") && seen.contains("/a/b%20c"), "{seen}");
        let seen = renamed(&[frame(HEADERS, 4, &other)]);
        assert!(seen.contains("/x") && seen.contains("/y"), "{seen}");
    }

    #[test]
    fn it_is_found_behind_padding_priority_and_in_continuations() {
        let value = [&[0x41][..], &text("/run/mesh.sock")].concat();
        let padded = [&[3, 0, 0, 0, 0, 0][..], &value[..6], b"///"].concat();
        let frames =
            [frame(HEADERS, PADDED | PRIORITY, &padded), frame(CONTINUATION, 4, &value[6..]), frame(6, 0, b"/")];
        let seen = renamed(&frames);
        assert!(seen.contains("=run") && seen.contains("=mesh.sock"), "{seen}");
        assert_eq!(seen.matches('/').count(), 4, "padding and pings are as they were: {seen}");
    }

    #[test]
    fn localhost_names_the_socket_with_a_port_as_well() {
        for named in ["localhost", "LocalHost", "localhost:8080", "=run=mesh.sock", "%2Frun%2Fmesh.sock"] {
            assert!(names_a_socket(named.as_bytes()), "{named}");
        }
        for host in ["plain.test", "plain.test:8080", "localhost.test:80", "10.0.0.1"] {
            assert!(!names_a_socket(host.as_bytes()), "{host}");
        }
    }

    #[test]
    fn where_any_name_will_do_a_coded_one_becomes_a_plain_host_of_its_length() {
        let coded = [&[0x41, 0x83, 0x62, 0xff, 0x1f, 0x04][..], &text("/a/b")].concat();
        let mut sent = [&[0; PREFACE][..], &frame(HEADERS, 4, &coded)].concat();
        SocketNames::any().rename(&mut sent);
        let wanted = [&[0x41, 3][..], b"xxx", &[0x04], &text("/a/b")].concat();
        assert_eq!(sent[PREFACE + HEAD..], wanted);
    }

    #[test]
    fn long_texts_and_codes_are_passed_over() {
        let long = "l".repeat(150);
        let long = [&[0x00, 1, b'x', 0x7f, 23][..], long.as_bytes()].concat();
        let coded = [&[0x41, 0x82, b'/', b'/'][..], &long, &[0x41], &text("/s")].concat();
        let seen = renamed(&[frame(HEADERS, 4, &coded)]);
        assert!(seen.contains("//") && seen.ends_with("=s"), "{seen}");
    }
}
