//! Configuration delivery for guests that boot without one. The node agent pushes it once and the guest reports the
//! outcome.
//!
//! ```text
//! agent --> guest    offset 0                4
//!                           length n (u32)   configuration as JSON (n bytes)
//! guest --> agent    offset 0       1                4
//!                           outcome length m (u24)   text (m bytes)
//!                           0 ready, 1 rejected (the text is the reason), 2 already configured
//! ```
//!
//! Lengths are big endian. A configuration is 1 to [`MAX_CONFIG_LEN`] bytes. Only a rejection has a text, of at most
//! [`MAX_TEXT_LEN`] bytes. The guest responds once all its services are up, which may take as long as the configuration
//! allows. A connection that closes before its first byte is ignored, because the kernel also delivers connections that
//! the client has abandoned.
//!
//! The sender is not identified: a guest accepts connections only from its host.

/// Length of the header that precedes a configuration, in bytes.
pub const HEADER_LEN: usize = 4;
/// Length of a response header, in bytes.
pub const RESPONSE_HEADER_LEN: usize = 4;
/// Maximum configuration length, in bytes.
pub const MAX_CONFIG_LEN: usize = 1 << 20;
/// Maximum length of a rejection message, in bytes. Longer messages are truncated.
pub const MAX_TEXT_LEN: usize = 16 * 1024;

/// The error returned for an empty or oversized configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("configuration must be 1 to {MAX_CONFIG_LEN} bytes long")]
pub struct InvalidLengthError;

/// The error returned for a malformed response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed response to configuration push")]
pub struct InvalidResponseError;

/// The guest's response to a pushed configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushResponse {
    /// All guest services are up, so containers may start.
    Ready,
    /// The configuration is invalid or could not be applied.
    Rejected(String),
    /// The guest has already received a configuration.
    AlreadyConfigured,
}

/// The parsed header of a [`PushResponse`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PushResponseHeader {
    outcome: u8,
    /// Length of the text that follows, in bytes.
    pub text_len: usize,
}

/// Encodes the header for a configuration of `length` bytes.
///
/// # Errors
/// Fails if `length` is zero or exceeds [`MAX_CONFIG_LEN`].
pub fn encode_header(length: usize) -> Result<[u8; HEADER_LEN], InvalidLengthError> {
    if !(1..=MAX_CONFIG_LEN).contains(&length) {
        return Err(InvalidLengthError);
    }

    let length = u32::try_from(length).map_err(|_| InvalidLengthError)?;
    Ok(length.to_be_bytes())
}

/// Parses a header and returns the length of the configuration that follows.
///
/// # Errors
/// Fails if the length is zero or exceeds [`MAX_CONFIG_LEN`].
pub fn parse_header(header: [u8; HEADER_LEN]) -> Result<usize, InvalidLengthError> {
    let length = usize::try_from(u32::from_be_bytes(header)).ok();
    length.filter(|length| (1..=MAX_CONFIG_LEN).contains(length)).ok_or(InvalidLengthError)
}

impl PushResponse {
    /// Encodes the response, truncating a long message at a character boundary.
    pub fn encode(&self) -> Vec<u8> {
        let (outcome, text) = match self {
            Self::Ready => (0, ""),
            Self::Rejected(text) => (1, &text[..text.floor_char_boundary(MAX_TEXT_LEN)]),
            Self::AlreadyConfigured => (2, ""),
        };

        // The length is at most `MAX_TEXT_LEN`, so its high byte is free to hold the outcome.
        let length = u32::try_from(text.len()).unwrap_or_default().to_be_bytes();
        [&[outcome], &length[1..], text.as_bytes()].concat()
    }

    /// Parses a response header.
    ///
    /// # Errors
    /// Fails on an unknown outcome, an oversized text, or a text on an outcome that has none.
    pub fn parse_header(header: [u8; RESPONSE_HEADER_LEN]) -> Result<PushResponseHeader, InvalidResponseError> {
        let [outcome, rest @ ..] = header;
        let text_len =
            usize::try_from(u32::from_be_bytes([0, rest[0], rest[1], rest[2]])).map_err(|_| InvalidResponseError)?;
        match outcome {
            0 | 2 if text_len == 0 => Ok(PushResponseHeader { outcome, text_len }),
            1 if text_len <= MAX_TEXT_LEN => Ok(PushResponseHeader { outcome, text_len }),
            _ => Err(InvalidResponseError),
        }
    }
}

impl PushResponseHeader {
    /// Completes the response with its text. Invalid UTF-8 is replaced.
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
        for response in
            [PushResponse::Ready, PushResponse::Rejected("relay_uid is 0".into()), PushResponse::AlreadyConfigured]
        {
            let bytes = response.encode();
            let (header, text) = bytes.split_first_chunk().unwrap();
            let header = PushResponse::parse_header(*header).unwrap();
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
