//! Sans-io SNI enforcement for opaque tunnels.
//!
//! ```text
//! client:  [PostgreSQL SSLRequest, GSSENCRequest]  ->  TLS records  ->  ClientHello  ->  [second ClientHello]
//!                        \-> anything else: done           \-> broken framing or another message: done
//! server:  ServerHello: done;  HelloRetryRequest: done after the second ClientHello
//! ```
//! A stream counts as TLS once a lenient parser could reach the extensions of a ClientHello. Versions, record lengths
//! and leading alerts are ignored, because servers and SNI routers differ in which of them they check. Earlier bytes
//! cannot contain a name and may be forwarded, so other protocols never wait on this parser. Later bytes are withheld
//! until the ClientHello is complete and its name has been checked.
//!
//! With [`SniTracker::require_tls`], only PostgreSQL's requests pass before a ClientHello has been checked.
//!
//! The ClientHello that follows a HelloRetryRequest (RFC 8446, section 4.1.4) is checked too: some servers use its
//! name. Encrypted renegotiation in TLS 1.2 is not visible here.

use super::{HANDSHAKE, MAX_HELLO_LEN};

const CHANGE_CIPHER_SPEC: u8 = 0x14;
const HEARTBEAT: u8 = 0x18;

const CLIENT_HELLO: u8 = 1;
const SERVER_HELLO: u8 = 2;
/// An empty handshake message that peers may ignore.
const HELLO_REQUEST: [u8; 4] = [0; 4];
/// Offset of the session ID in a hello, after the message header, the version and the random.
const SESSION_ID_OFFSET: usize = 4 + 2 + 32;
/// The random that makes a ServerHello a HelloRetryRequest (RFC 8446, section 4.1.3).
const HELLO_RETRY_RANDOM: [u8; 32] = [
    0xcf, 0x21, 0xad, 0x74, 0xe5, 0x9a, 0x61, 0x11, 0xbe, 0x1d, 0x8c, 0x02, 0x1e, 0x65, 0xb8, 0x91, 0xc2, 0xa2, 0x11,
    0x16, 0x7a, 0xbb, 0x8c, 0x5e, 0x07, 0x9e, 0x09, 0xe2, 0xc8, 0xa8, 0x33, 0x9c,
];

/// SSLRequest and GSSENCRequest, from "Message Formats" in PostgreSQL's protocol documentation.
const POSTGRES_REQUESTS: [[u8; 8]; 2] = [[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f], [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30]];

/// Bound on withheld bytes. It fits the largest accepted ClientHello in one-byte records.
const MAX_PENDING: usize = 128 * 1024;

/// The kind of TLS handshake that a client may start in a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedTls<'a> {
    /// A ClientHello for this host, in lower case.
    Name(&'a str),
    /// A ClientHello for this host or without a server name.
    NameIfPresent(&'a str),
    /// A ClientHello for `host`, or for the `ExternalName` Service that leads to it, by its full or single-label name.
    /// Other forms, such as `<service>.<namespace>`, could be the name of another site on the same server.
    NameOrService { host: &'a str, service: &'a str, is_optional: bool },
    /// None, because the callee's supervisor parses the stream as HTTP, or the rule adds TLS with a client certificate.
    NoTls,
    /// Any, because the rule grants an IP address, a Service or a workload's `tcp` port.
    Any,
}

/// The reason a client's bytes must not be forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SniError {
    /// TLS under [`ExpectedTls::NoTls`].
    UnexpectedTls,
    /// Anything but TLS, under [`SniTracker::require_tls`].
    NotTls,
    /// The ClientHello names this other host.
    WrongName(String),
    NoName,
    /// The handshake cannot be parsed, so it may hide a name.
    Malformed,
    /// The ClientHello is longer than 16 KiB.
    TooLong,
}

/// Inspects the start of a tunnel until the client can send no further ClientHello.
pub struct SniTracker<'a> {
    expected: ExpectedTls<'a>,
    requires_tls: bool,
    state: State,
    /// Client bytes that have not been taken yet.
    pending: Vec<u8>,
    client: RecordReader,
    server: RecordReader,
    /// Number of ClientHellos that passed the check.
    hellos: usize,
    retry_requested: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Before the first record.
    Start,
    /// Within records that may turn out not to be TLS.
    Undecided,
    Tls,
    Done,
}

impl<'a> SniTracker<'a> {
    /// Creates a tracker for a tunnel in which nothing has been sent.
    pub fn new(expected: ExpectedTls<'a>) -> Self {
        let state = if expected == ExpectedTls::Any { State::Done } else { State::Start };
        Self {
            expected,
            requires_tls: false,
            state,
            pending: Vec::new(),
            client: RecordReader::default(),
            server: RecordReader::default(),
            hellos: 0,
            retry_requested: false,
        }
    }

    /// Makes a new tracker reject a client that sends anything before a ClientHello.
    #[must_use]
    pub fn require_tls(self) -> Self {
        Self { requires_tls: true, state: State::Start, ..self }
    }

    /// Consumes bytes from the client.
    ///
    /// # Errors
    /// Returns the violation. The tunnel must then be closed without forwarding anything more.
    pub fn client_sent(&mut self, mut bytes: &[u8]) -> Result<(), SniError> {
        self.pending.extend_from_slice(bytes);
        while let ([first, rest @ ..], false) = (bytes, self.is_done()) {
            if self.state == State::Start {
                self.client.header.push(*first);
                bytes = rest;
                self.read_start()?;
            } else if self.client.advance(&mut bytes) {
                self.read_client_messages()?;
            } else if self.state == State::Tls {
                return Err(SniError::Malformed);
            } else {
                self.state = State::Done;
            }
        }

        if self.lacks_required_tls() && self.is_done() {
            return Err(SniError::NotTls);
        }

        if self.is_withholding() && self.pending.len() > MAX_PENDING { Err(SniError::TooLong) } else { Ok(()) }
    }

    /// Notes that the client has finished sending.
    ///
    /// # Errors
    /// Fails if it stopped within a ClientHello, or within what had to become one.
    pub fn client_closed(&mut self) -> Result<(), SniError> {
        if self.is_withholding() {
            return Err(if self.state == State::Tls { SniError::Malformed } else { SniError::NotTls });
        }
        self.state = State::Done;
        Ok(())
    }

    /// Observes bytes from the server, which the caller forwards unchanged. An empty slice means end of stream.
    pub fn server_sent(&mut self, mut bytes: &[u8]) {
        if self.hellos == 0 {
            return;
        }
        if bytes.is_empty() {
            self.state = State::Done;
        }

        while let ([first, rest @ ..], false) = (bytes, self.is_done() || self.retry_requested) {
            // PostgreSQL's reply to a request that the client pipelined with its ClientHello.
            if self.server.is_at_boundary() && matches!(first, b'S' | b'N') {
                bytes = rest;
                continue;
            }

            let is_record = self.server.advance(&mut bytes);
            match self.server.handshake[..] {
                _ if !is_record => self.state = State::Done,
                [] | [0] | [0, 0] | [0, 0, 0] => {}
                [SERVER_HELLO, ..] => {
                    match self.server.handshake.get(SESSION_ID_OFFSET - HELLO_RETRY_RANDOM.len()..SESSION_ID_OFFSET) {
                        None => {}
                        Some(random) if random == HELLO_RETRY_RANDOM && self.hellos < 2 => self.retry_requested = true,
                        Some(_) => self.state = State::Done,
                    }
                }
                _ => self.state = State::Done,
            }
        }
    }

    /// Takes the client bytes that may be forwarded now.
    pub fn take_checked(&mut self) -> Vec<u8> {
        if self.is_withholding() { Vec::new() } else { std::mem::take(&mut self.pending) }
    }

    /// Returns whether [`Self::take_checked`] would yield what is probably the first part of a ClientHello.
    pub(crate) fn has_likely_hello_prefix(&self) -> bool {
        matches!(self.state, State::Start | State::Undecided)
            && matches!(self.pending[..], [HANDSHAKE] | [HANDSHAKE, 3, ..])
            && self.pending.len() < MAX_HELLO_LEN
    }

    /// Returns whether a ClientHello has passed the check.
    pub(crate) fn has_client_hello(&self) -> bool {
        self.hellos > 0
    }

    /// Returns whether the rest of the tunnel needs no checks.
    pub fn is_done(&self) -> bool {
        self.state == State::Done
    }

    fn is_withholding(&self) -> bool {
        let is_within_hello = self.state == State::Tls && !self.client.handshake.is_empty();
        let has_only_requests = self.state == State::Start && self.client.header.is_empty();

        is_within_hello || (self.lacks_required_tls() && !has_only_requests)
    }

    fn lacks_required_tls(&self) -> bool {
        self.requires_tls && self.hellos == 0
    }

    /// Classifies the first bytes of the stream, or those after a PostgreSQL request.
    fn read_start(&mut self) -> Result<(), SniError> {
        let start = &self.client.header[..];
        let may_be_request = POSTGRES_REQUESTS.iter().any(|request| request.starts_with(start));
        if self.requires_tls && start != [HANDSHAKE] && !may_be_request {
            return Err(SniError::NotTls);
        }

        match *start {
            [CHANGE_CIPHER_SPEC..=HEARTBEAT] => self.state = State::Undecided,
            [_, _, _, _, _, _, _, _] if may_be_request => self.client.header.clear(),
            // Servers disagree on where a request with another length ends.
            [0, _, _, _, 0x04, 0xd2, 0x16, 0x2f | 0x30] => return Err(SniError::Malformed),
            [0, ..] if self.client.header.len() < 8 => {}
            // An SSL 2.0 hello (RFC 5246, appendix E.2), recognized by its lengths. It can start TLS and has no extensions.
            [0x80..=0xff] | [0x80..=0xff, _] | [0x80..=0xff, _, CLIENT_HELLO, ..] if self.client.header.len() < 11 => {}
            [0x80..=0xff, _, CLIENT_HELLO, ..] => {
                let read_u16 = |offset: usize| {
                    u32::from(self.client.header[offset]) << 8 | u32::from(self.client.header[offset + 1])
                };
                if read_u16(0) & 0x7fff == 9 + read_u16(5) + read_u16(7) + read_u16(9) {
                    self.check_name(None)?;
                }
                self.state = State::Done;
            }
            _ => self.state = State::Done,
        }
        Ok(())
    }

    fn read_client_messages(&mut self) -> Result<(), SniError> {
        while let (Some(&[kind, high, middle, low]), false) = (self.client.handshake.first_chunk(), self.is_done()) {
            if kind != CLIENT_HELLO {
                // Either this is not TLS, or the handshake has moved past the hellos.
                self.state = State::Done;
                break;
            }

            if self.state == State::Undecided && after_fixed_fields(&self.client.handshake).is_none() {
                break;
            }

            self.state = State::Tls;
            if self.expected == ExpectedTls::NoTls {
                return Err(SniError::UnexpectedTls);
            }

            let length = 4 + (usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low));
            if length > MAX_HELLO_LEN {
                return Err(SniError::TooLong);
            }

            let Some(hello) = self.client.handshake.get(..length) else { break };
            self.check_name(server_name(hello).ok_or(SniError::Malformed)?)?;
            self.client.consume(length);
            self.hellos += 1;

            if self.retry_requested {
                self.state = State::Done;
            }
        }
        Ok(())
    }

    fn check_name(&self, name: Option<String>) -> Result<(), SniError> {
        match (self.expected, name) {
            (ExpectedTls::NoTls, _) => Err(SniError::UnexpectedTls),
            (ExpectedTls::Name(_) | ExpectedTls::NameOrService { is_optional: false, .. }, None) => {
                Err(SniError::NoName)
            }
            (ExpectedTls::NameOrService { host, service, .. }, Some(name))
                if ![host, service, service.split('.').next().unwrap_or(service)].contains(&name.as_str()) =>
            {
                Err(SniError::WrongName(name))
            }
            (ExpectedTls::Name(host) | ExpectedTls::NameIfPresent(host), Some(name)) if name != host => {
                Err(SniError::WrongName(name))
            }
            _ => Ok(()),
        }
    }
}

/// Reassembles the handshake stream from the TLS records of one direction.
#[derive(Default)]
struct RecordReader {
    /// The part of the next record header that has arrived.
    header: Vec<u8>,
    is_handshake: bool,
    /// Payload bytes left in the current record.
    remaining: usize,
    /// Handshake bytes that have not been consumed.
    handshake: Vec<u8>,
}

impl RecordReader {
    /// Consumes one header byte or a run of payload. Returns false if the bytes are not TLS records.
    fn advance(&mut self, bytes: &mut &[u8]) -> bool {
        let (taken, rest) = bytes.split_at(self.remaining.max(1).min(bytes.len()));
        *bytes = rest;

        if self.remaining > 0 {
            self.remaining -= taken.len();
            if self.is_handshake {
                self.handshake.extend_from_slice(taken);
                self.consume(0);
            }
            return true;
        }

        self.header.extend_from_slice(taken);
        if let [kind, _, _, high, low] = self.header[..] {
            self.is_handshake = kind == HANDSHAKE;
            self.remaining = u16::from_be_bytes([high, low]).into();
            self.header.clear();
        }

        matches!(self.header.first(), None | Some(CHANGE_CIPHER_SPEC..=HEARTBEAT))
    }

    /// Drops `length` handshake bytes and any HelloRequests after them.
    fn consume(&mut self, length: usize) {
        let ignored = self.handshake[length..].chunks(4).take_while(|message| **message == HELLO_REQUEST).count();
        self.handshake.drain(..length + 4 * ignored);
    }

    fn is_at_boundary(&self) -> bool {
        self.remaining == 0 && self.header.is_empty()
    }
}

/// Returns what follows the session ID, cipher suites and compression methods of `hello`, if it includes them.
fn after_fixed_fields(hello: &[u8]) -> Option<&[u8]> {
    let fields = hello.get(SESSION_ID_OFFSET..)?;
    [1, 2, 1].into_iter().try_fold(fields, |fields, width| Some(split_vector(fields, width)?.1))
}

/// Returns the server name of a complete ClientHello, if it has one, or `None` if two parsers could find different names.
///
/// rustls is not used: it reports an IP address as no name, stops at an unknown name type, and rejects TLS 1.1.
fn server_name(hello: &[u8]) -> Option<Option<String>> {
    let mut extensions = match after_fixed_fields(hello)? {
        [] => &[],
        block => only_vector(block)?,
    };

    let mut name = None;
    while !extensions.is_empty() {
        let (kind, rest) = extensions.split_first_chunk()?;
        let data;
        (data, extensions) = split_vector(rest, 2)?;
        // One `server_name` extension with one `host_name` (RFC 6066, section 3).
        if *kind == [0, 0] && name.replace(only_vector(only_vector(data)?.strip_prefix(&[0])?)?).is_some() {
            return None;
        }
    }

    let Some(name) = name else { return Some(None) };
    let name = str::from_utf8(name).ok().filter(|name| name.len() <= 255)?;
    Some(Some(name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()))
}

/// Splits off a vector whose length prefix has `width` bytes.
fn split_vector(bytes: &[u8], width: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(width)?;
    rest.split_at_checked(length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

/// Returns the contents of a vector with a two-byte length, if nothing follows it.
fn only_vector(bytes: &[u8]) -> Option<&[u8]> {
    split_vector(bytes, 2).filter(|(_, rest)| rest.is_empty()).map(|(contents, _)| contents)
}

#[cfg(test)]
mod tests;
