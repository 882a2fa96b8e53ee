//! The hello: the first bytes of every connection between supervisor and relay, in both directions.
//!
//! ```text
//! offset 0   4        5      6       7            8          24           24+n
//!        magic version kind  flags   target len n token (16) target (n bytes)
//! ```
//!
//! All fields are fixed in place and the target is at most 255 bytes, so a receiver reads [`HEAD_LEN`] bytes, then `n`.
//! A hello never says who is calling: identity is the peer CID or the socket path, set by the host. The token proves that
//! the guest belongs to this boot of the endpoint, nothing more.
//!
//! After a host-to-guest hello the relay answers one [`Status`] byte. A guest-to-host hello gets no answer: the
//! supervisor either serves the connection or closes it. What a [`Kind::Trust`] connection is served is in [`crate::trust`].

/// First four bytes.
pub const MAGIC: [u8; 4] = *b"NOVR";
/// The only version so far.
pub const VERSION: u8 = 1;
/// Length of the fixed part, in bytes.
pub const HEADER_LEN: usize = 24;
/// Longest target, in bytes.
pub const MAX_TARGET_LEN: usize = 255;

/// What the connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum HelloKind {
    /// Guest to host: the app's HTTP proxy or SOCKS5 connection; the target is empty.
    Proxy = 1,
    /// Guest to host: a fixed dependency; the target is `name:port`.
    Dependency = 2,
    /// Guest to host: [`crate::icmp`] messages; the target is empty.
    Icmp = 3,
    /// Guest to host: a connection to the egress socket of the guest, served as [`Kind::Proxy`]; the target is the socket's
    /// file name. Sockets of fixed dependencies are [`Kind::Dependency`].
    Unix = 4,
    /// Guest to host: kept open while the guest lives; the target is empty.
    Presence = 5,
    /// Guest to host: asks for the CAs that the guest shall trust, and is kept open; the target is empty. See
    /// [`crate::trust`].
    Trust = 6,
    /// Guest to host, on a port of its own: [`crate::syscalls`] messages; the target is empty.
    Syscalls = 7,
    /// Host to guest: a TCP port of the app; the target is the port in decimal.
    Tcp = 16,
    /// Host to guest: a Unix socket of the app; the target is one path segment.
    Socket = 17,
    /// Host to guest, on a port of its own: the app shall end, and the guest with it; the target is empty.
    Stop = 18,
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
            16 => Self::Tcp,
            17 => Self::Socket,
            18 => Self::Stop,
            _ => return None,
        })
    }

    /// Whether a guest may send this kind.
    #[must_use]
    pub fn is_from_guest(self) -> bool {
        (self as u8) < 16
    }

    fn requires_target(self) -> bool {
        matches!(self, Self::Dependency | Self::Unix | Self::Tcp | Self::Socket)
    }
}

/// Bit of `flags`: what follows the hello (and the status byte) is [`crate::frame`] records instead of raw bytes, because
/// the muxer in between loses half-close.
pub const FLAG_FRAMED: u8 = 1;

/// A whole hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// What the connection is for.
    pub kind: HelloKind,
    /// Records instead of raw bytes from here on.
    pub framed: bool,
    /// Boot token of the endpoint.
    pub token: [u8; 16],
    /// Meaning depends on the kind; printable ASCII.
    pub target: String,
}

/// Why a hello is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// Does not start with [`MAGIC`].
    #[error("not a nova hello")]
    Magic,
    /// A version that this build does not speak.
    #[error("hello version is not supported")]
    Version,
    /// A kind that this build does not know.
    #[error("unknown kind of hello")]
    Kind,
    /// Reserved flag bits are set.
    #[error("reserved flag bits are set")]
    Flags,
    /// A target is missing, not wanted by the kind, too long or not printable ASCII.
    #[error("the target does not fit the kind of hello")]
    Target,
}

/// The fixed part, parsed: what is left to read is `target_len` bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HelloHeader {
    /// What the connection is for.
    pub kind: HelloKind,
    framed: bool,
    token: [u8; 16],
    /// Bytes of target that follow.
    pub target_len: usize,
}

/// Parses the fixed part.
///
/// # Errors
/// When a field is not exactly what the layout allows.
pub fn parse_header(bytes: &[u8; HEADER_LEN]) -> Result<HelloHeader, HelloError> {
    if bytes[..4] != MAGIC {
        return Err(HelloError::Magic);
    }
    if bytes[4] != VERSION {
        return Err(HelloError::Version);
    }
    let kind = HelloKind::from_byte(bytes[5]).ok_or(HelloError::Kind)?;
    if bytes[6] & !FLAG_FRAMED != 0 {
        return Err(HelloError::Flags);
    }
    let target_len = usize::from(bytes[7]);
    if kind.requires_target() != (target_len > 0) {
        return Err(HelloError::Target);
    }
    let mut token = [0; 16];
    token.copy_from_slice(&bytes[8..24]);
    Ok(HelloHeader { kind, framed: bytes[6] & FLAG_FRAMED != 0, token, target_len })
}

impl HelloHeader {
    /// Joins the fixed part and the target bytes.
    ///
    /// # Errors
    /// When the length differs from the head's or a byte is not printable ASCII.
    pub fn with_target(self, target: &[u8]) -> Result<Hello, HelloError> {
        if target.len() != self.target_len || !target.iter().all(u8::is_ascii_graphic) {
            return Err(HelloError::Target);
        }
        let target = String::from_utf8(target.to_vec()).map_err(|_| HelloError::Target)?;
        Ok(Hello { kind: self.kind, framed: self.framed, token: self.token, target })
    }
}

impl Hello {
    /// The bytes on the wire.
    ///
    /// # Errors
    /// When the target does not fit the kind.
    pub fn encode(&self) -> Result<Vec<u8>, HelloError> {
        let target = self.target.as_bytes();
        let is_valid = target.len() <= MAX_TARGET_LEN && target.iter().all(u8::is_ascii_graphic);
        if !is_valid || self.kind.requires_target() == target.is_empty() {
            return Err(HelloError::Target);
        }
        let mut out = Vec::with_capacity(HEADER_LEN + target.len());
        out.extend_from_slice(&MAGIC);
        out.push(VERSION);
        out.push(self.kind as u8);
        out.push(if self.framed { FLAG_FRAMED } else { 0 });
        out.push(u8::try_from(target.len()).map_err(|_| HelloError::Target)?);
        out.extend_from_slice(&self.token);
        out.extend_from_slice(target);
        Ok(out)
    }
}

/// The relay's one-byte answer to a host-to-guest hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum HelloStatus {
    /// The app accepted; its bytes follow.
    Ok = 0,
    /// The app refused the connection.
    Refused = 1,
    /// Nothing is there: no such port or socket is declared.
    Absent = 2,
    /// The relay will not: wrong token, wrong peer, wrong kind. Or it may not: the app's socket is closed to it.
    Denied = 3,
    /// The app did not accept in time.
    Timeout = 4,
}

impl HelloStatus {
    /// Reads the status byte.
    #[must_use]
    pub fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            0 => Self::Ok,
            1 => Self::Refused,
            2 => Self::Absent,
            3 => Self::Denied,
            4 => Self::Timeout,
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(bytes: &[u8]) -> Result<Hello, HelloError> {
        let header = parse_header(bytes[..HEADER_LEN].try_into().expect("24 bytes"))?;
        header.with_target(&bytes[HEADER_LEN..])
    }

    fn proxy() -> Vec<u8> {
        Hello { kind: HelloKind::Proxy, framed: true, token: [9; 16], target: String::new() }.encode().expect("valid")
    }

    #[test]
    fn rejects_reserved_values() {
        for (offset, value, error) in [
            (0, b'X', HelloError::Magic),
            (4, 2, HelloError::Version),
            (5, 0, HelloError::Kind),
            (5, 19, HelloError::Kind),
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
        let hello = Hello { kind: HelloKind::Dependency, framed: false, token: [0; 16], target: "db.t.nova:5432".into() };
        assert_eq!(parse(&hello.encode().expect("valid")), Ok(hello.clone()));
        for bad in ["", "a b", "a\n", "é"] {
            assert_eq!(Hello { target: bad.into(), ..hello.clone() }.encode(), Err(HelloError::Target));
        }
        let mut bytes = hello.encode().expect("valid");
        for bad in [b' ', b'\n', 0, 0x7f, 0xe9] {
            bytes[HEADER_LEN] = bad;
            assert_eq!(parse(&bytes), Err(HelloError::Target), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn round_trips_any_parsed_input(bytes in proptest::collection::vec(any::<u8>(), HEADER_LEN..HEADER_LEN + 300)) {
            if let Ok(hello) = parse(&bytes) {
                prop_assert_eq!(hello.encode().expect("a parsed hello encodes"), bytes);
            }
        }
    }
}
