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
pub const HEAD_LEN: usize = 4;
/// Length of the head of an answer, in bytes.
pub const ANSWER_HEAD_LEN: usize = 4;
/// Longest configuration, in bytes.
pub const MAX: usize = 1 << 20;
/// Longest text of a refusal, in bytes. What is longer is cut.
pub const MAX_TEXT: usize = 16 * 1024;

/// A length that no configuration has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a configuration has 1 to {MAX} bytes")]
pub struct BadLength;

/// A head that no answer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not the answer of a guest to its configuration")]
pub struct BadAnswer;

/// What became of a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Everything serves: containers may start.
    Ready,
    /// There is a mistake in it, or the guest could not do what it says.
    Refused(String),
    /// The guest had a configuration already.
    Taken,
}

/// The fixed part of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnswerHead {
    outcome: u8,
    /// How many bytes of text follow.
    pub text_len: usize,
}

/// What goes before a configuration of this many bytes.
///
/// # Errors
/// When it is empty or too long.
pub fn encode_head(length: usize) -> Result<[u8; HEAD_LEN], BadLength> {
    let fits = u32::try_from(length).ok().filter(|_| (1..=MAX).contains(&length));
    fits.map(u32::to_be_bytes).ok_or(BadLength)
}

/// How many bytes of configuration follow.
///
/// # Errors
/// When there would be none, or too many.
pub fn parse_head(head: [u8; HEAD_LEN]) -> Result<usize, BadLength> {
    usize::try_from(u32::from_be_bytes(head)).ok().filter(|length| (1..=MAX).contains(length)).ok_or(BadLength)
}

impl Answer {
    /// The answer on the wire.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (outcome, text) = match self {
            Self::Ready => (0, ""),
            Self::Refused(text) => (1, &text[..text.floor_char_boundary(MAX_TEXT)]),
            Self::Taken => (2, ""),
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
    pub fn parse_head(head: [u8; ANSWER_HEAD_LEN]) -> Result<AnswerHead, BadAnswer> {
        let [outcome, rest @ ..] = head;
        let text_len = usize::try_from(u32::from_be_bytes([0, rest[0], rest[1], rest[2]])).map_err(|_| BadAnswer)?;
        match outcome {
            0 | 2 if text_len == 0 => Ok(AnswerHead { outcome, text_len }),
            1 if text_len <= MAX_TEXT => Ok(AnswerHead { outcome, text_len }),
            _ => Err(BadAnswer),
        }
    }
}

impl AnswerHead {
    /// The whole answer. What is not UTF-8 in its text is replaced.
    #[must_use]
    pub fn with_text(self, text: &[u8]) -> Answer {
        match self.outcome {
            0 => Answer::Ready,
            1 => Answer::Refused(String::from_utf8_lossy(text).into_owned()),
            _ => Answer::Taken,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_has_a_length_and_it_is_bounded() {
        for bad in [0, MAX + 1, usize::MAX] {
            assert_eq!(encode_head(bad), Err(BadLength), "{bad}");
        }
        for good in [1, MAX] {
            assert_eq!(encode_head(good).and_then(parse_head), Ok(good));
        }
        for bad in [[0; 4], [0xff; 4], [0, 0x10, 0, 1]] {
            assert_eq!(parse_head(bad), Err(BadLength), "{bad:?}");
        }
    }

    #[test]
    fn answers_round_trip_and_everything_else_is_none() {
        for answer in [Answer::Ready, Answer::Refused("relay_uid is 0".into()), Answer::Taken] {
            let bytes = answer.encode();
            let (head, text) = bytes.split_first_chunk().expect("a head");
            let head = Answer::parse_head(*head).expect("an answer");
            assert_eq!(head.text_len, text.len());
            assert_eq!(head.with_text(text), answer);
        }
        for bad in [[0, 0, 0, 1], [2, 0, 0, 1], [3, 0, 0, 0], [1, 0, 0x40, 1], *b"HTTP"] {
            assert_eq!(Answer::parse_head(bad), Err(BadAnswer), "{bad:?}");
        }
    }

    #[test]
    fn a_long_text_is_cut_between_letters() {
        let bytes = Answer::Refused("é".repeat(MAX_TEXT)).encode();
        assert_eq!(bytes.len(), ANSWER_HEAD_LEN + MAX_TEXT);
        let odd = Answer::Refused(format!("x{}", "é".repeat(MAX_TEXT))).encode();
        assert_eq!(odd.len(), ANSWER_HEAD_LEN + MAX_TEXT - 1);
    }
}
