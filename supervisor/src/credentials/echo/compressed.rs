//! Searches a compressed body for a secret, and passes its bytes on unchanged.
//!
//! An app can decompress whatever it receives. A chunk is therefore held until all of its output has been scanned, and
//! for as long as that output ends with what could begin the secret.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use flate2::write::{DeflateDecoder, GzDecoder, ZlibDecoder};
use nova_alloc::with_wipe_on_free;

use super::{EchoScanner, ScanError};

/// Compressed bytes per call of the decoder. Its output is limited separately, to about 64 KiB.
const MAX_STEP_LEN: usize = 1024;
/// Output is scanned once there is this much, since each scan repeats the end of the previous one.
const MIN_SCAN_LEN: usize = 16 * 1024;
/// How long one body may hold its thread. Neither input nor output measures the work, because empty blocks are costly.
const MAX_TURN_DURATION: Duration = Duration::from_micros(500);
/// Compressed bytes that may wait for the rest of a partial match. Only a stream of empty blocks needs more.
const MAX_HELD_LEN: usize = 1024 * 1024;

const GZIP_ID: u8 = 0x1f;
/// The low bits of a zlib stream's first byte (RFC 1950, section 2.2).
const ZLIB_METHOD: u8 = 8;

/// A content coding that can be scanned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Coding {
    Gzip,
    Deflate,
}

pub(super) struct CompressedScanner {
    coding: Coding,
    decoder: Decoder,
    scanner: EchoScanner,
    /// The part of the latest chunk that has not been decoded.
    input: Bytes,
    /// The bytes that have not been passed on.
    held: BytesMut,
    /// For each scanned chunk in `held`, its length and the value of `output_len` after it.
    chunks: VecDeque<(usize, u64)>,
    /// The length of the latest chunk, until it moves to `chunks`.
    latest_len: usize,
    /// Bytes of output scanned so far.
    output_len: u64,
    /// Time spent since the last yield.
    spent: Duration,
}

enum Decoder {
    /// Before a stream. Several may follow each other, as the members of a gzip file do.
    Start,
    Gzip(GzDecoder<Vec<u8>>),
    Zlib(ZlibDecoder<Vec<u8>>),
    /// Some servers omit the zlib wrapper of `deflate`, and clients accept that (RFC 9110, section 8.4.1.2).
    Raw(DeflateDecoder<Vec<u8>>),
    /// The remaining bytes are not compressed data.
    End,
}

impl CompressedScanner {
    pub(super) fn new(coding: Coding, scanner: EchoScanner) -> Self {
        Self {
            coding,
            decoder: Decoder::Start,
            scanner,
            input: Bytes::new(),
            held: BytesMut::new(),
            chunks: VecDeque::new(),
            latest_len: 0,
            output_len: 0,
            spent: Duration::ZERO,
        }
    }

    pub(super) fn is_withholding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Takes the next chunk. [`Self::poll_scan`] must have finished the previous one.
    pub(super) fn push(&mut self, chunk: Bytes) {
        self.held.extend_from_slice(&chunk);
        self.latest_len = chunk.len();
        self.input = chunk;
    }

    /// Scans the latest chunk, and returns the bytes that are safe to forward. Nothing is held if `is_last` is set.
    pub(super) fn poll_scan(&mut self, cx: &mut Context<'_>, is_last: bool) -> Poll<Result<Bytes, ScanError>> {
        while !self.input.is_empty() {
            if self.spent >= MAX_TURN_DURATION {
                self.spent = Duration::ZERO;
                ready!(pin!(tokio::task::yield_now()).poll(cx));
            }

            let started_at = Instant::now();
            with_wipe_on_free(|| self.step())?;
            self.spent += started_at.elapsed();
        }

        Poll::Ready(if is_last { Ok(self.held.split().freeze()) } else { self.release() })
    }

    /// Decodes a little of the input, and scans the output if there is enough of it or no more will follow.
    fn step(&mut self) -> Result<(), ScanError> {
        let input = &self.input[..self.input.len().min(MAX_STEP_LEN)];
        let decoded = match &mut self.decoder {
            Decoder::Gzip(decoder) => decode(decoder, input).map(|len| (len, decoder.get_mut())),
            Decoder::Zlib(decoder) => decode(decoder, input).map(|len| (len, decoder.get_mut())),
            Decoder::Raw(decoder) => decode(decoder, input).map(|len| (len, decoder.get_mut())),
            Decoder::Start | Decoder::End => {
                self.start_stream();
                return Ok(());
            }
        };

        let (consumed, output) = decoded.map_err(|_| ScanError::Undecodable)?;
        self.input.advance(consumed);

        if output.len() >= MIN_SCAN_LEN || self.input.is_empty() || consumed == 0 {
            self.scanner.inspect(output)?;
            self.output_len += output.len() as u64;
            output.clear();
        }

        if consumed == 0 {
            self.decoder = Decoder::Start;
        }
        Ok(())
    }

    /// Chooses the decoder for the input, or skips input that needs none. Like curl, it trusts the first byte over the
    /// coding's name.
    fn start_stream(&mut self) {
        self.decoder = match (&self.decoder, self.coding, self.input[0]) {
            (Decoder::Start, _, GZIP_ID) => Decoder::Gzip(GzDecoder::new(Vec::new())),
            // gzip files may be padded with zeros.
            (Decoder::Start, Coding::Gzip, 0) => {
                return self.input.advance(self.input.iter().take_while(|byte| **byte == 0).count());
            }
            (Decoder::Start, _, first) if first & 0x0f == ZLIB_METHOD => Decoder::Zlib(ZlibDecoder::new(Vec::new())),
            (Decoder::Start, Coding::Deflate, _) => Decoder::Raw(DeflateDecoder::new(Vec::new())),
            _ => {
                self.input.clear();
                Decoder::End
            }
        };
    }

    /// Returns the chunks whose output ends before any partial match.
    fn release(&mut self) -> Result<Bytes, ScanError> {
        // Chunks without output share an entry, so there are no more entries than bytes in a partial match.
        match self.chunks.back_mut() {
            Some((len, end)) if *end == self.output_len => *len += self.latest_len,
            _ => self.chunks.push_back((self.latest_len, self.output_len)),
        }

        let safe_end = self.output_len - self.scanner.withheld_len() as u64;
        let mut safe_len = 0;
        while let Some((len, _)) = self.chunks.pop_front_if(|(_, end)| *end <= safe_end) {
            safe_len += len;
        }

        let safe = self.held.split_to(safe_len).freeze();
        if self.held.len() - self.latest_len.min(self.held.len()) > MAX_HELD_LEN {
            return Err(ScanError::Undecodable);
        }
        Ok(safe)
    }
}

/// Decodes some of `input`, and returns how much. That is nothing only after the end of the stream.
fn decode(decoder: &mut impl Write, input: &[u8]) -> io::Result<usize> {
    let consumed = decoder.write(input)?;
    decoder.flush()?;
    Ok(consumed)
}
