//! Record format of the framed mode, which carries half-close and reset. No link has resets, and hybrid vsock muxers
//! also drop half-close.
//!
//! ```text
//! type u8 | length u16, big endian | payload
//! DATA 0  | 1..=MAX_PAYLOAD        | bytes
//! FIN  1  | 0                      | the sender has finished writing but still reads
//! RST  2  | 0                      | the sender's peer was reset; nothing follows
//! ```
//!
//! EOF without a preceding FIN or RST means that the stream was truncated. The receiver treats it as a reset, never as
//! a clean close.

/// Length of a record header, in bytes.
pub const HEADER_LEN: usize = 3;
/// Maximum payload length of a DATA record, in bytes.
pub const MAX_PAYLOAD: usize = 65_535;

/// A record header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// A payload of the given length (at least one byte) follows.
    Data(usize),
    /// End of data in this direction.
    Fin,
    /// The stream was reset.
    Rst,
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
        };
        let [high, low] = len.to_be_bytes();
        [kind, high, low]
    }

    /// Parses a record header.
    ///
    /// # Errors
    /// Fails on an unknown type, an empty DATA record, or a FIN or RST with a payload.
    pub fn parse(header: [u8; HEADER_LEN]) -> Result<Self, InvalidRecordError> {
        match (header[0], usize::from(u16::from_be_bytes([header[1], header[2]]))) {
            (0, len) if len > 0 => Ok(Self::Data(len)),
            (1, 0) => Ok(Self::Fin),
            (2, 0) => Ok(Self::Rst),
            _ => Err(InvalidRecordError),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_invalid_headers() {
        for record in [Record::Data(1), Record::Data(MAX_PAYLOAD), Record::Fin, Record::Rst] {
            assert_eq!(Record::parse(record.encode()), Ok(record));
        }
        for invalid in [[0, 0, 0], [1, 0, 1], [2, 1, 0], [3, 0, 0], [255, 255, 255]] {
            assert_eq!(Record::parse(invalid), Err(InvalidRecordError));
        }
    }
}
