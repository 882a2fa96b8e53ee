//! Messages exchanged on an ICMP connection between the relay and the supervisor. Both directions use the same layout:
//!
//! ```text
//! offset 0    1            5       7
//!        type destination  id      sequence     type: 1 request (guest to host), 2 reply (host to guest)
//!        u8   IPv4 address u16     u16          numbers are big endian
//! ```
//!
//! Echo payloads are never forwarded: the relay keeps the app's payload and the supervisor sends its own. The ID and
//! sequence number are the app's. They only match replies to requests and do not leave the supervisor. A ping that is
//! denied or times out produces no message, so the app cannot tell the two apart; the audit log records which it was.

use std::net::Ipv4Addr;

/// Length of a message, in bytes.
pub const MESSAGE_LEN: usize = 9;

/// The fields that identify one of the app's echo requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Echo {
    /// The address being pinged.
    pub destination: Ipv4Addr,
    /// The app's identifier.
    pub id: u16,
    /// The app's sequence number.
    pub sequence: u16,
}

/// An ICMP relay message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// Guest to host: send an echo request.
    Request(Echo),
    /// Host to guest: the destination replied.
    Reply(Echo),
}

/// A message of unknown type. The stream cannot be resynchronized and must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown ICMP message type")]
pub struct UnknownMessageError;

impl Message {
    /// Encodes the message.
    pub fn encode(self) -> [u8; MESSAGE_LEN] {
        let (kind, echo) = match self {
            Self::Request(echo) => (1, echo),
            Self::Reply(echo) => (2, echo),
        };

        let [a, b, c, d] = echo.destination.octets();
        let [id_high, id_low] = echo.id.to_be_bytes();
        let [high, low] = echo.sequence.to_be_bytes();
        [kind, a, b, c, d, id_high, id_low, high, low]
    }

    /// Parses a message.
    ///
    /// # Errors
    /// Fails only if the type is unknown; the other fields accept any value.
    pub fn parse(bytes: [u8; MESSAGE_LEN]) -> Result<Self, UnknownMessageError> {
        let [kind, a, b, c, d, id_high, id_low, high, low] = bytes;
        let echo = Echo {
            destination: Ipv4Addr::new(a, b, c, d),
            id: u16::from_be_bytes([id_high, id_low]),
            sequence: u16::from_be_bytes([high, low]),
        };

        match kind {
            1 => Ok(Self::Request(echo)),
            2 => Ok(Self::Reply(echo)),
            _ => Err(UnknownMessageError),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encodes_documented_layout() {
        let echo = Echo { destination: Ipv4Addr::new(10, 64, 3, 1), id: 0x1234, sequence: 7 };
        assert_eq!(Message::Request(echo).encode(), [1, 10, 64, 3, 1, 0x12, 0x34, 0, 7]);
        assert_eq!(Message::Reply(echo).encode()[0], 2);
    }

    proptest! {
        #[test]
        fn fuzz_smoke_round_trips_parsed_input(bytes in any::<[u8; MESSAGE_LEN]>()) {
            match Message::parse(bytes) {
                Ok(message) => prop_assert_eq!(message.encode(), bytes),
                Err(UnknownMessageError) => prop_assert!(!(1..=2).contains(&bytes[0])),
            }
        }
    }
}
