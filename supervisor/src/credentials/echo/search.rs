//! Looks for a secret in a body, piece by piece. Bytes that may be the begin of the secret wait for the next piece.

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use zeroize::Zeroizing;

use super::Secret;
use super::unescape::{self, Unescaped};

/// So many first bytes of a secret are not held, at most a quarter of it: pieces end in so few by chance, and whoever
/// waits for that piece would wait for ever.
const MAX_RELEASED_PREFIX: usize = 4;
/// Most bytes that one escaped letter takes: `\\u0041`.
const MAX_ESCAPED_CHAR_LEN: usize = 8;

/// The body contains the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the body says the credential of its request")]
pub struct EchoError;

/// The search of one body.
pub struct EchoScanner {
    secret: Arc<Secret>,
    /// The last bytes that came, as many as a spelling whose end is missing may have.
    window: Zeroizing<Vec<u8>>,
    /// How many bytes at the end of `last` were not passed on yet.
    withheld: usize,
}

impl EchoScanner {
    /// For the body of the answer to a request with the secret `sent`.
    #[must_use]
    pub fn new(secret: Arc<Secret>) -> Self {
        Self { secret, window: Zeroizing::default(), withheld: 0 }
    }

    /// Whether trailers contain the secret.
    #[must_use]
    pub fn appears_in_headers(&self, trailers: &HeaderMap) -> bool {
        self.secret.appears_in_headers(trailers)
    }

    /// Whether bytes are held until more has come.
    #[must_use]
    pub fn is_withholding(&self) -> bool {
        self.withheld > 0
    }

    /// The bytes that may be passed on now that `piece` has come. If it is the last one, nothing is held.
    ///
    /// # Errors
    /// When the secret is in `piece`, or ends in it.
    pub fn scan(&mut self, chunk: &Bytes, is_last: bool) -> Result<Bytes, EchoError> {
        self.window.extend_from_slice(chunk);
        if self.secret.appears_in(&self.window) {
            self.withheld = 0;
            return Err(EchoError);
        }
        let previously_withheld = self.withheld;
        self.withheld = if is_last { 0 } else { self.secret.partial_match_len(&self.window).min(previously_withheld + chunk.len()) };
        let end = self.window.len() - self.withheld;
        let output = if previously_withheld == 0 {
            chunk.slice(..chunk.len() - self.withheld)
        } else {
            Bytes::copy_from_slice(&self.window[self.window.len() - previously_withheld - chunk.len()..end])
        };
        let retain = self.secret.max_partial_match_len().max(self.withheld);
        let discard = self.window.len().saturating_sub(retain);
        self.window.drain(..discard);
        Ok(output)
    }

    /// The bytes that were held, when nothing follows any more.
    pub fn finish(&mut self) -> Bytes {
        let remaining = Bytes::copy_from_slice(&self.window[self.window.len() - self.withheld..]);
        self.withheld = 0;
        remaining
    }
}

impl Secret {
    /// How many bytes at the end of `text` may be the begin of a spelling.
    fn partial_match_len(&self, text: &[u8]) -> usize {
        let from = text.len().saturating_sub(self.max_partial_match_len());
        let tail = &text[from..];
        let plain = self.partial_match_start(tail);
        let escaped = Unescaped::layers_with_offsets(tail).filter_map(|inner| self.partial_match_start(inner.bytes()).map(|offset| inner.source_offset(offset)));
        plain.into_iter().chain(escaped).min().map_or(0, |offset| tail.len() - offset)
    }

    /// Where a spelling begins that `text` ends in the middle of.
    fn partial_match_start(&self, text: &[u8]) -> Option<usize> {
        let offsets = self.encodings.iter().filter_map(|encoding| {
            let released = MAX_RELEASED_PREFIX.min(encoding.len() / 4);
            let from = text.len().saturating_sub(encoding.len() - 1);
            let mut starts = memchr::memchr_iter(encoding[0], &text[from..]).map(|offset| from + offset);
            starts.find(|offset| text.len() - *offset > released && encoding.starts_with(&text[*offset..]))
        });
        offsets.min()
    }

    /// The longest text that may be the begin of a spelling.
    fn max_partial_match_len(&self) -> usize {
        self.max_len() * MAX_ESCAPED_CHAR_LEN + unescape::MAX_ESCAPE_LEN
    }
}
