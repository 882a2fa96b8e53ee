//! Record format of the framed mode, which carries half-close and reset. No link has resets, and hybrid vsock muxers
//! also drop half-close.
//!
//! ```text
//! type u8  | length u16, big endian | payload
//! DATA   0 | 1..=MAX_PAYLOAD        | bytes
//! FIN    1 | 0                      | the sender has finished writing but still reads
//! RST    2 | 0                      | the sender's peer was reset; nothing follows
//! PADDED 3 | 1..PADDED_LEN          | PADDED_LEN - length zeros, and then the bytes
//! ```
//!
//! EOF without a preceding FIN or RST means that the stream was truncated. The receiver treats it as a reset, never as
//! a clean close.

/// Length of a record header, in bytes.
pub const HEADER_LEN: usize = 3;
/// Maximum payload length of a DATA record, in bytes.
pub const MAX_PAYLOAD: usize = 65_535;
/// Length of a PADDED record after its header, in bytes.
///
/// virtio-vsock grants credit in bytes, but Linux queues each packet in a buffer of its own, which takes 4 KiB in a
/// guest. Kernels with commit 059b7dbd20a6 and without 2a12c05aef21 also reset a connection that has more than one
/// unread packet for each 576 bytes of its buffer. If no write is shorter than this, the credit bounds the packets too.
pub const PADDED_LEN: usize = 2048;

/// The encoding of a stream after its hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// Bytes without records.
    Raw,
    /// Records other than PADDED.
    Records,
    /// Records, of which each short one is PADDED.
    Padded,
}

impl Framing {
    /// Returns [`Self::Records`] if `framed` is set, and otherwise [`Self::Raw`].
    pub fn records_if(framed: bool) -> Self {
        if framed { Self::Records } else { Self::Raw }
    }
}

/// A record header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// A payload of the given length (at least one byte) follows.
    Data(usize),
    /// End of data in this direction.
    Fin,
    /// The stream was reset.
    Rst,
    /// Padding follows, and then a payload of the given length (at least one byte).
    Padded(usize),
}

/// An invalid record header. The stream cannot be resynchronized and must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid record header")]
pub struct InvalidRecordError;

impl Record {
    /// Encodes the header. A `Data` length is clamped to [`MAX_PAYLOAD`]; send the remainder in another record.
    pub fn encode(self) -> [u8; HEADER_LEN] {
        let (kind, len) = match self {
            Self::Data(len) => (0, u16::try_from(len).unwrap_or(u16::MAX)),
            Self::Fin => (1, 0),
            Self::Rst => (2, 0),
            Self::Padded(len) => (3, u16::try_from(len).unwrap_or(u16::MAX)),
        };
        let [high, low] = len.to_be_bytes();
        [kind, high, low]
    }

    /// Returns the number of bytes between the header and the payload.
    pub fn padding_len(self) -> usize {
        match self {
            Self::Padded(len) => PADDED_LEN.saturating_sub(len),
            Self::Data(_) | Self::Fin | Self::Rst => 0,
        }
    }

    /// Parses a record header.
    ///
    /// # Errors
    /// Fails on an unknown type, or a length that the type does not allow.
    pub fn parse(header: [u8; HEADER_LEN]) -> Result<Self, InvalidRecordError> {
        match (header[0], usize::from(u16::from_be_bytes([header[1], header[2]]))) {
            (0, len) if len > 0 => Ok(Self::Data(len)),
            (1, 0) => Ok(Self::Fin),
            (2, 0) => Ok(Self::Rst),
            (3, len @ 1..PADDED_LEN) => Ok(Self::Padded(len)),
            _ => Err(InvalidRecordError),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_invalid_headers() {
        for record in [Record::Data(1), Record::Data(MAX_PAYLOAD), Record::Fin, Record::Rst, Record::Padded(1)] {
            assert_eq!(Record::parse(record.encode()), Ok(record));
        }
        for invalid in [[0, 0, 0], [1, 0, 1], [2, 1, 0], [3, 0, 0], [3, 8, 0], [4, 0, 1], [255, 255, 255]] {
            assert_eq!(Record::parse(invalid), Err(InvalidRecordError));
        }
    }
}
