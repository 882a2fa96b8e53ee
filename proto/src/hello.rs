//! The hello that opens every connection between the supervisor and the relay, in either direction.
//!
//! ```text
//! offset 0   4        5      6       7            8          24           24+n
//!        magic version kind  flags   target len n token (16) target (n bytes)
//! ```
//!
//! The header has a fixed layout and the target is at most 255 bytes, so a receiver reads [`HEADER_LEN`] bytes and then
//! `n` more. A hello carries no identity: the guest is identified by its CID or socket path, which the host controls.
//! The token only proves that the guest belongs to the endpoint's current boot.
//!
//! The relay replies to a host-to-guest hello with one [`HelloStatus`] byte. A guest-to-host hello gets no reply: the
//! supervisor either serves the connection or closes it. See [`crate::trust`] for the data sent on a
//! [`HelloKind::Trust`] connection.

use std::fmt;
use std::net::Ipv4Addr;

use crate::frame::Framing;

/// The first four bytes of every hello.
const MAGIC: [u8; 4] = *b"NOVR";
/// The only supported protocol version.
pub const VERSION: u8 = 1;
/// Length of the fixed header, in bytes.
pub const HEADER_LEN: usize = 24;
/// Maximum target length, in bytes.
pub const MAX_TARGET_LEN: usize = 255;

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum HelloKind {
    /// Guest to host: the app's HTTP proxy or SOCKS5 connection; the target is empty.
    Proxy = 1,
    /// Guest to host: a fixed dependency; the target is `name:port`.
    Dependency = 2,
    /// Guest to host: [`crate::icmp`] messages; the target is empty.
    Icmp = 3,
    /// Guest to host: a connection to the guest's egress socket, served like [`HelloKind::Proxy`]; the target is the
    /// socket's file name. Sockets of fixed dependencies use [`HelloKind::Dependency`].
    Unix = 4,
    /// Guest to host: held open for the lifetime of the guest; the target is empty.
    Presence = 5,
    /// Guest to host: subscribes to the CA certificates that the guest should trust; the target is empty. See
    /// [`crate::trust`].
    Trust = 6,
    /// Guest to host, on a dedicated port: [`crate::syscalls`] messages; the target is empty.
    Syscalls = 7,
    /// Guest to host: one UDP flow; the target is `host:port`. The supervisor replies with a [`HelloStatus`] byte. If it
    /// is `Ok`, datagrams follow in both directions, each prefixed with its length as a big-endian `u16`.
    Udp = 8,
    /// Guest to host: one DNS query for A, PTR, SRV or TXT records, and its response, both prefixed with their length
    /// as in RFC 1035, section 4.2.2; the target is empty.
    Dns = 9,
    /// Host to guest: a TCP port of the app; the target is a [`TcpTarget`].
    Tcp = 16,
    /// Host to guest: a Unix socket of the app; the target is one path segment.
    Socket = 17,
    /// Host to guest, on a dedicated port: stops the app and then the guest; the target is empty.
    Stop = 18,
    /// Host to guest, on a dedicated port: a [`crate::container`] console session; the target is empty.
    Console = 19,
}

impl HelloKind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Proxy,
            2 => Self::Dependency,
            3 => Self::Icmp,
            4 => Self::Unix,
            5 => Self::Presence,
            6 => Self::Trust,
            7 => Self::Syscalls,
            8 => Self::Udp,
            9 => Self::Dns,
            16 => Self::Tcp,
            17 => Self::Socket,
            18 => Self::Stop,
            19 => Self::Console,
            _ => return None,
        })
    }

    /// Returns `true` if a guest may send this kind.
    pub fn is_from_guest(self) -> bool {
        (self as u8) < 16
    }

    fn requires_target(self) -> bool {
        matches!(self, Self::Dependency | Self::Unix | Self::Udp | Self::Tcp | Self::Socket)
    }
}

/// The values of the flags byte. Bit 0 means that records follow the hello and status byte, and bit 1 that they are
/// padded.
const FLAGS_RAW: u8 = 0b00;
const FLAGS_RECORDS: u8 = 0b01;
const FLAGS_PADDED: u8 = 0b11;

/// A complete hello message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The purpose of the connection.
    pub kind: HelloKind,
    /// The encoding of the rest of the connection. The host never sends [`Framing::Padded`], which an older relay
    /// would reject. It waits for [`HelloStatus::OkPadded`] instead.
    pub framing: Framing,
    /// The endpoint's boot token.
    pub token: [u8; 16],
    /// A printable ASCII string whose meaning depends on `kind`.
    pub target: String,
}

/// An error encoding or parsing a hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The message does not start with the magic number.
    #[error("not a nova hello")]
    Magic,
    /// The version is not [`VERSION`].
    #[error("hello version is not supported")]
    Version,
    /// The kind byte is not a known [`HelloKind`].
    #[error("unknown hello kind")]
    Kind,
    /// Reserved flag bits are set.
    #[error("reserved flag bits are set")]
    Flags,
    /// The target is missing, unexpected for this kind, too long, or not printable ASCII.
    #[error("invalid target for this hello kind")]
    Target,
}

/// The parsed fixed header of a hello. `target_len` more bytes complete the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HelloHeader {
    /// The purpose of the connection.
    pub kind: HelloKind,
    framing: Framing,
    token: [u8; 16],
    /// Length of the target that follows, in bytes.
    pub target_len: usize,
}

/// Parses and validates the fixed header.
pub fn parse_header(bytes: &[u8; HEADER_LEN]) -> Result<HelloHeader, HelloError> {
    if bytes[..4] != MAGIC {
        return Err(HelloError::Magic);
    }
    if bytes[4] != VERSION {
        return Err(HelloError::Version);
    }

    let kind = HelloKind::from_byte(bytes[5]).ok_or(HelloError::Kind)?;
    let framing = match bytes[6] {
        FLAGS_RAW => Framing::Raw,
        FLAGS_RECORDS => Framing::Records,
        FLAGS_PADDED => Framing::Padded,
        _ => return Err(HelloError::Flags),
    };

    let target_len = usize::from(bytes[7]);
    if kind.requires_target() != (target_len > 0) {
        return Err(HelloError::Target);
    }

    let mut token = [0; 16];
    token.copy_from_slice(&bytes[8..24]);
    Ok(HelloHeader { kind, framing, token, target_len })
}

impl HelloHeader {
    /// Completes the hello with the target bytes that followed the header.
    ///
    /// # Errors
    /// Returns [`HelloError::Target`] if `target` is not `target_len` bytes of printable ASCII.
    pub fn with_target(self, target: &[u8]) -> Result<Hello, HelloError> {
        if target.len() != self.target_len || !target.iter().all(u8::is_ascii_graphic) {
            return Err(HelloError::Target);
        }
        let target = String::from_utf8(target.to_vec()).map_err(|_| HelloError::Target)?;
        Ok(Hello { kind: self.kind, framing: self.framing, token: self.token, target })
    }
}

impl Hello {
    /// Reads one hello, and nothing beyond it. The caller must apply a timeout.
    #[cfg(feature = "io")]
    pub async fn read(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> std::io::Result<Self> {
        use tokio::io::AsyncReadExt;
        let mut header = [0; HEADER_LEN];
        stream.read_exact(&mut header).await?;
        let header = parse_header(&header).map_err(std::io::Error::other)?;
        let mut target = vec![0; header.target_len];
        stream.read_exact(&mut target).await?;
        header.with_target(&target).map_err(std::io::Error::other)
    }

    /// Encodes the hello.
    ///
    /// # Errors
    /// Returns [`HelloError::Target`] if the target is invalid for the kind.
    pub fn encode(&self) -> Result<Vec<u8>, HelloError> {
        let target = self.target.as_bytes();
        let is_valid = target.len() <= MAX_TARGET_LEN && target.iter().all(u8::is_ascii_graphic);
        if !is_valid || self.kind.requires_target() == target.is_empty() {
            return Err(HelloError::Target);
        }

        let flags = match self.framing {
            Framing::Raw => FLAGS_RAW,
            Framing::Records => FLAGS_RECORDS,
            Framing::Padded => FLAGS_PADDED,
        };
        let target_len = u8::try_from(target.len()).map_err(|_| HelloError::Target)?;
        Ok([&MAGIC[..], &[VERSION, self.kind as u8, flags, target_len], &self.token, target].concat())
    }
}

/// The target of a [`HelloKind::Tcp`] hello: `PORT` or `PORT@CLIENT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpTarget {
    /// The app's port.
    pub port: u16,
    /// The address that the app should see as its peer.
    pub client: Option<Ipv4Addr>,
}

impl TcpTarget {
    /// Parses a target, which must be in its canonical form.
    pub fn parse(text: &str) -> Option<Self> {
        let target = match text.split_once('@') {
            Some((port, client)) => Self { port: port.parse().ok()?, client: Some(client.parse().ok()?) },
            None => Self { port: text.parse().ok()?, client: None },
        };
        (target.to_string() == text).then_some(target)
    }
}

impl fmt::Display for TcpTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.client {
            Some(client) => write!(f, "{}@{client}", self.port),
            None => write!(f, "{}", self.port),
        }
    }
}

/// The relay's one-byte response to a host-to-guest hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum HelloStatus {
    /// The app accepted the connection; its data follows.
    Ok = 0,
    /// The app refused the connection.
    Refused = 1,
    /// No such port or socket is declared.
    Absent = 2,
    /// The token, peer or kind is wrong, or the relay lacks permission to open the app's socket.
    Denied = 3,
    /// The app did not accept the connection in time.
    Timeout = 4,
    /// Like `Ok`, and the connection changes from [`Framing::Records`] to [`Framing::Padded`].
    OkPadded = 5,
}

impl HelloStatus {
    /// Parses a status byte, returning `None` for unknown values.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            0 => Self::Ok,
            1 => Self::Refused,
            2 => Self::Absent,
            3 => Self::Denied,
            4 => Self::Timeout,
            5 => Self::OkPadded,
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(bytes: &[u8]) -> Result<Hello, HelloError> {
        let header = parse_header(bytes[..HEADER_LEN].try_into().unwrap())?;
        header.with_target(&bytes[HEADER_LEN..])
    }

    fn proxy() -> Vec<u8> {
        Hello { kind: HelloKind::Proxy, framing: Framing::Records, token: [9; 16], target: String::new() }
            .encode()
            .unwrap()
    }

    #[test]
    fn rejects_reserved_values() {
        for (offset, value, error) in [
            (0, b'X', HelloError::Magic),
            (4, 2, HelloError::Version),
            (5, 0, HelloError::Kind),
            (5, 20, HelloError::Kind),
            (6, 2, HelloError::Flags),
            (7, 1, HelloError::Target),
        ] {
            let mut bytes = proxy();
            bytes[offset] = value;
            assert_eq!(parse(&bytes), Err(error), "byte {offset} = {value}");
        }
    }

    #[test]
    fn requires_printable_ascii_target() {
        let hello = Hello {
            kind: HelloKind::Dependency,
            framing: Framing::Raw,
            token: [0; 16],
            target: "db.t.nova:5432".into(),
        };
        assert_eq!(parse(&hello.encode().unwrap()), Ok(hello.clone()));

        for bad in ["", "a b", "a\n", "é"] {
            assert_eq!(Hello { target: bad.into(), ..hello.clone() }.encode(), Err(HelloError::Target));
        }

        let mut bytes = hello.encode().unwrap();
        for bad in [b' ', b'\n', 0, 0x7f, 0xe9] {
            bytes[HEADER_LEN] = bad;
            assert_eq!(parse(&bytes), Err(HelloError::Target), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn round_trips_any_parsed_input(bytes in proptest::collection::vec(any::<u8>(), HEADER_LEN..HEADER_LEN + 300)) {
            if let Ok(hello) = parse(&bytes) {
                prop_assert_eq!(hello.encode().unwrap(), bytes);
            }
        }
    }
}
