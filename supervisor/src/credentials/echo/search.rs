//! Streaming search for a secret in a response body. Bytes that could begin the secret are withheld until the next
//! chunk.

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use zeroize::Zeroizing;

use super::Secret;
use super::unescape::{self, Unescaped};

/// A matching prefix of up to this many bytes, and at most a quarter of the secret, is not withheld. Chunks end in such
/// short matches by chance, and a client waiting for the whole chunk would hang.
const MAX_RELEASED_PREFIX: usize = 4;
/// Maximum length of one escaped character, as in `\\u0041`.
const MAX_ESCAPED_CHAR_LEN: usize = 8;

/// The response body contains the injected secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("response body contains the injected credential")]
pub(crate) struct EchoError;

/// Scans one response body for a secret.
pub(super) struct EchoScanner {
    secret: Arc<Secret>,
    /// The most recent bytes, enough to hold any incomplete match.
    window: Zeroizing<Vec<u8>>,
    /// Number of bytes at the end of `window` that have not been forwarded.
    withheld: usize,
}

impl EchoScanner {
    pub(super) fn new(secret: Arc<Secret>) -> Self {
        Self { secret, window: Zeroizing::default(), withheld: 0 }
    }

    pub(crate) fn appears_in_headers(&self, trailers: &HeaderMap) -> bool {
        self.secret.appears_in_headers(trailers)
    }

    pub(crate) fn is_withholding(&self) -> bool {
        self.withheld > 0
    }

    /// Returns how many bytes at the end of the text so far could begin the secret.
    pub(super) fn withheld_len(&self) -> usize {
        self.withheld
    }

    /// Scans `chunk` of a text that is not forwarded itself.
    pub(super) fn inspect(&mut self, chunk: &[u8]) -> Result<(), EchoError> {
        self.search(chunk, false)?;
        self.shrink_window();
        Ok(())
    }

    /// Scans `chunk` and returns the bytes that are safe to forward. Nothing is withheld if `is_last` is set.
    ///
    /// # Errors
    /// Fails if the secret occurs in `chunk` or ends in it.
    pub(crate) fn scan(&mut self, chunk: &Bytes, is_last: bool) -> Result<Bytes, EchoError> {
        let previously_withheld = self.withheld;
        self.search(chunk, is_last)?;

        let end = self.window.len() - self.withheld;
        let output = if previously_withheld == 0 {
            chunk.slice(..chunk.len() - self.withheld)
        } else {
            Bytes::copy_from_slice(&self.window[self.window.len() - previously_withheld - chunk.len()..end])
        };

        self.shrink_window();
        Ok(output)
    }

    fn search(&mut self, chunk: &[u8], is_last: bool) -> Result<(), EchoError> {
        self.window.extend_from_slice(chunk);
        if self.secret.appears_in(&self.window) {
            self.withheld = 0;
            return Err(EchoError);
        }

        let unforwarded = self.withheld + chunk.len();
        self.withheld = if is_last { 0 } else { self.secret.partial_match_len(&self.window).min(unforwarded) };
        Ok(())
    }

    fn shrink_window(&mut self) {
        let retain = self.secret.max_partial_match_len().max(self.withheld);
        let discard = self.window.len().saturating_sub(retain);
        self.window.drain(..discard);
    }
}

impl Secret {
    /// Returns the length of the longest suffix of `text` that could begin the secret.
    fn partial_match_len(&self, text: &[u8]) -> usize {
        let from = text.len().saturating_sub(self.max_partial_match_len());
        let tail = &text[from..];
        let plain = self.partial_match_start(tail);
        let escaped = Unescaped::layers_with_offsets(tail)
            .filter_map(|inner| self.partial_match_start(inner.bytes()).map(|offset| inner.source_offset(offset)));
        plain.into_iter().chain(escaped).min().map_or(0, |offset| tail.len() - offset)
    }

    /// Returns the offset of the earliest match that is cut off by the end of `text`.
    fn partial_match_start(&self, text: &[u8]) -> Option<usize> {
        let offsets = self.encodings().filter_map(|encoding| {
            let released = MAX_RELEASED_PREFIX.min(encoding.len() / 4);
            let from = text.len().saturating_sub(encoding.len() - 1);
            let mut starts = memchr::memchr_iter(encoding[0], &text[from..]).map(|offset| from + offset);
            starts.find(|offset| text.len() - *offset > released && encoding.starts_with(&text[*offset..]))
        });
        offsets.min()
    }

    /// Returns the maximum length of an incomplete match, including escapes.
    fn max_partial_match_len(&self) -> usize {
        self.max_len() * MAX_ESCAPED_CHAR_LEN + unescape::MAX_ESCAPE_LEN
    }
}
