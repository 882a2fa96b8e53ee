//! How a guest that is started without a configuration gets it: the node's agent pushes it once, and is told what became of it.
//!
//! ```text
//! agent --> guest    offset 0                4
//!                           length n (u32)   configuration as JSON (n bytes)
//! guest --> agent    offset 0       1                4
//!                           outcome length m (u24)   text (m bytes)
//!                           0 ready, 1 refused: the text says why, 2 taken: another one came first
//! ```
//!
//! Lengths are big endian. A configuration has 1 to [`MAX`] bytes, a text at most [`MAX_TEXT`]; only a refusal has one. The answer comes
//! when everything serves, which may take as long as the configuration allows. A connection that ends before its first byte is none: the
//! kernel shows the guest also those whose dialler has given up.
//!
//! Who pushes is not said here: a guest takes connections of its host alone.

/// Length of the head of a configuration, in bytes.
pub const HEADER_LEN: usize = 4;
/// Length of the head of an answer, in bytes.
pub const RESPONSE_HEADER_LEN: usize = 4;
/// Longest configuration, in bytes.
pub const MAX_CONFIG_LEN: usize = 1 << 20;
/// Longest text of a refusal, in bytes. What is longer is cut.
pub const MAX_TEXT_LEN: usize = 16 * 1024;

/// A length that no configuration has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a configuration has 1 to {MAX_CONFIG_LEN} bytes")]
pub struct InvalidLengthError;

/// A head that no answer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not the answer of a guest to its configuration")]
pub struct InvalidResponseError;

/// What became of a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushResponse {
    /// Everything serves: containers may start.
    Ready,
    /// There is a mistake in it, or the guest could not do what it says.
    Rejected(String),
    /// The guest had a configuration already.
    AlreadyConfigured,
}

/// The fixed part of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PushResponseHeader {
    outcome: u8,
    /// How many bytes of text follow.
    pub text_len: usize,
}

/// What goes before a configuration of this many bytes.
///
/// # Errors
/// When it is empty or too long.
pub fn encode_header(length: usize) -> Result<[u8; HEADER_LEN], InvalidLengthError> {
    let valid_length = u32::try_from(length).ok().filter(|_| (1..=MAX_CONFIG_LEN).contains(&length));
    valid_length.map(u32::to_be_bytes).ok_or(InvalidLengthError)
}

/// How many bytes of configuration follow.
///
/// # Errors
/// When there would be none, or too many.
pub fn parse_header(header: [u8; HEADER_LEN]) -> Result<usize, InvalidLengthError> {
    usize::try_from(u32::from_be_bytes(header)).ok().filter(|length| (1..=MAX_CONFIG_LEN).contains(length)).ok_or(InvalidLengthError)
}

impl PushResponse {
    /// The answer on the wire.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (outcome, text) = match self {
            Self::Ready => (0, ""),
            Self::Rejected(text) => (1, &text[..text.floor_char_boundary(MAX_TEXT_LEN)]),
            Self::AlreadyConfigured => (2, ""),
        };
        // At most MAX_TEXT, so the first of its bytes is free for the outcome.
        let length = u32::try_from(text.len()).unwrap_or_default().to_be_bytes();
        let mut out = vec![outcome, length[1], length[2], length[3]];
        out.extend_from_slice(text.as_bytes());
        out
    }

    /// Parses the fixed part.
    ///
    /// # Errors
    /// On an unknown outcome, a text that is too long, or one where none belongs.
    pub fn parse_header(header: [u8; RESPONSE_HEADER_LEN]) -> Result<PushResponseHeader, InvalidResponseError> {
        let [outcome, rest @ ..] = header;
        let text_len = usize::try_from(u32::from_be_bytes([0, rest[0], rest[1], rest[2]])).map_err(|_| InvalidResponseError)?;
        match outcome {
            0 | 2 if text_len == 0 => Ok(PushResponseHeader { outcome, text_len }),
            1 if text_len <= MAX_TEXT_LEN => Ok(PushResponseHeader { outcome, text_len }),
            _ => Err(InvalidResponseError),
        }
    }
}

impl PushResponseHeader {
    /// The whole answer. What is not UTF-8 in its text is replaced.
    #[must_use]
    pub fn with_text(self, text: &[u8]) -> PushResponse {
        match self.outcome {
            0 => PushResponse::Ready,
            1 => PushResponse::Rejected(String::from_utf8_lossy(text).into_owned()),
            _ => PushResponse::AlreadyConfigured,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_config_length() {
        for bad in [0, MAX_CONFIG_LEN + 1, usize::MAX] {
            assert_eq!(encode_header(bad), Err(InvalidLengthError), "{bad}");
        }
        for good in [1, MAX_CONFIG_LEN] {
            assert_eq!(encode_header(good).and_then(parse_header), Ok(good));
        }
        for bad in [[0; 4], [0xff; 4], [0, 0x10, 0, 1]] {
            assert_eq!(parse_header(bad), Err(InvalidLengthError), "{bad:?}");
        }
    }

    #[test]
    fn round_trips_and_rejects_bad_responses() {
        for response in [PushResponse::Ready, PushResponse::Rejected("relay_uid is 0".into()), PushResponse::AlreadyConfigured] {
            let bytes = response.encode();
            let (header, text) = bytes.split_first_chunk().expect("a head");
            let header = PushResponse::parse_header(*header).expect("an answer");
            assert_eq!(header.text_len, text.len());
            assert_eq!(header.with_text(text), response);
        }
        for bad in [[0, 0, 0, 1], [2, 0, 0, 1], [3, 0, 0, 0], [1, 0, 0x40, 1], *b"HTTP"] {
            assert_eq!(PushResponse::parse_header(bad), Err(InvalidResponseError), "{bad:?}");
        }
    }

    #[test]
    fn truncates_text_at_char_boundary() {
        let bytes = PushResponse::Rejected("é".repeat(MAX_TEXT_LEN)).encode();
        assert_eq!(bytes.len(), RESPONSE_HEADER_LEN + MAX_TEXT_LEN);
        let unaligned = PushResponse::Rejected(format!("x{}", "é".repeat(MAX_TEXT_LEN))).encode();
        assert_eq!(unaligned.len(), RESPONSE_HEADER_LEN + MAX_TEXT_LEN - 1);
    }
}
