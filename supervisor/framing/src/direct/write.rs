//! Serializes heads and frames bodies. Output is queued until it is flushed, so that a small message takes one write.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{Buf as _, Bytes};
use http::{StatusCode, header};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, RequestHead, ResponseHead};

/// Data is copied behind the queued bytes as long as the total stays below this. Larger parts are written in place.
const MAX_COPIED_LEN: usize = 8 * 1024;
/// Enough for most heads.
const INITIAL_BUFFER_LEN: usize = 1000;

thread_local! {
    static DATE: RefCell<CachedDate> = RefCell::default();
}

/// The `Date` line for one second.
#[derive(Default)]
struct CachedDate {
    unix_time: Option<u64>,
    line: String,
}

/// The bytes to write: `buffer[written..]`, `data` and `suffix`, in that order.
#[derive(Debug, Default)]
pub(super) struct Output {
    buffer: Vec<u8>,
    written: usize,
    data: Bytes,
    suffix: &'static [u8],
    needs_flush: bool,
    body: Encoding,
}

/// The framing of the body that is being written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Encoding {
    #[default]
    None,
    Length,
    Chunked,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Queues a request head. A body without `Content-Length` is sent in chunks.
    pub fn queue_request(&mut self, head: &mut RequestHead, has_body: bool) {
        self.is_persistent &= !head.fields.has_connection_option("close");
        head.fields.remove("transfer-encoding");

        head.encode(self.output.buffer());
        self.output.end_head(Encoding::new(has_body, head.fields.contains("content-length")));
    }

    /// Queues an interim (1xx) response.
    pub fn queue_interim(&mut self, head: &ResponseHead) {
        head.encode(self.output.buffer());
        self.output.end_head(Encoding::None);
    }

    /// Queues the head of a final response. `body_len` is `None` if the length is unknown, and `is_head` is whether the
    /// request's method is HEAD. Adds the framing fields and `Date` (RFC 9110, section 6.6.1) if they are missing.
    pub fn queue_response(&mut self, mut head: ResponseHead, body_len: Option<u64>, is_head: bool) {
        let has_body = !is_head && !matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let fields = head.fields_mut();
        self.is_persistent &= !fields.has_connection_option("close");

        fields.remove("transfer-encoding");
        if !has_body {
            fields.remove("trailer");
        }

        let declares_length = fields.contains("content-length");
        if !declares_length && let Some(len) = body_len {
            fields.insert(&header::CONTENT_LENGTH, &len.into());
        }

        head.encode(self.output.buffer());
        if !head.fields().contains("date") {
            DATE.with_borrow_mut(|date| date.encode(self.output.buffer()));
        }
        self.output.end_head(Encoding::new(has_body, declares_length || body_len.is_some()));
    }

    /// Returns whether the last head has a body for which [`Self::queue_end`] has not been called.
    pub fn is_writing_body(&self) -> bool {
        self.output.body != Encoding::None
    }

    /// Returns whether a message is incomplete or has not been flushed.
    pub fn is_writing(&self) -> bool {
        self.is_writing_body() || self.output.needs_flush
    }

    /// Returns whether more should be queued before the next flush. Otherwise the queue would grow without bound.
    pub fn has_capacity(&self) -> bool {
        self.output.data.is_empty() && self.output.suffix.is_empty()
    }

    /// Returns whether output is queued, but at most 8 KiB.
    pub fn has_small_output(&self) -> bool {
        self.output.needs_flush && self.has_capacity() && self.output.buffer.len() <= MAX_COPIED_LEN
    }

    /// Queues a part of the body.
    pub fn queue_data(&mut self, data: Bytes) {
        // An empty chunk would end the body.
        if data.is_empty() {
            return;
        }

        let is_chunked = self.output.body == Encoding::Chunked;
        let suffix: &[u8] = if is_chunked { b"\r\n" } else { b"" };

        let buffer = self.output.buffer();
        if is_chunked {
            encode_chunk_size(data.len(), buffer);
        }

        if buffer.len() + data.len() <= MAX_COPIED_LEN {
            buffer.extend_from_slice(&data);
            buffer.extend_from_slice(suffix);
        } else {
            self.output.data = data;
            self.output.suffix = suffix;
        }
    }

    /// Queues the end of the body.
    pub fn queue_end(&mut self) {
        if std::mem::take(&mut self.output.body) == Encoding::Chunked {
            self.output.buffer().extend_from_slice(b"0\r\n\r\n");
        }
    }

    /// Writes and flushes everything that is queued.
    ///
    /// # Errors
    /// Fails if the stream does, or the validator rejects the output.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.output.needs_flush {
            let io = Pin::new(&mut *self.io);
            let written = match self.output.slices() {
                [[], [], []] => {
                    ready!(io.poll_flush(cx))?;
                    self.output.needs_flush = false;
                    break;
                }
                [only, [], []] | [[], only, []] => ready!(io.poll_write(cx, only))?,
                slices => ready!(io.poll_write_vectored(cx, &slices.map(IoSlice::new)))?,
            };

            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(written);
        }

        Poll::Ready(Ok(()))
    }
}

impl Output {
    /// Returns the buffer for appending behind everything that is queued.
    fn buffer(&mut self) -> &mut Vec<u8> {
        if self.buffer.capacity() == 0 {
            self.buffer.reserve_exact(INITIAL_BUFFER_LEN);
        }

        if !self.data.is_empty() || !self.suffix.is_empty() {
            self.buffer.extend_from_slice(&std::mem::take(&mut self.data));
            self.buffer.extend_from_slice(std::mem::take(&mut self.suffix));
        }

        self.needs_flush = true;
        &mut self.buffer
    }

    fn end_head(&mut self, body: Encoding) {
        if body == Encoding::Chunked {
            self.buffer.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
        }

        self.buffer.extend_from_slice(b"\r\n");
        self.body = body;
    }

    #[inline]
    fn slices(&self) -> [&[u8]; 3] {
        [&self.buffer[self.written..], &self.data, self.suffix]
    }

    fn advance(&mut self, mut len: usize) {
        let from_buffer = len.min(self.buffer.len() - self.written);
        self.written += from_buffer;
        len -= from_buffer;

        if self.written == self.buffer.len() {
            self.buffer.clear();
            self.written = 0;
        }

        if len < self.data.len() {
            self.data.advance(len);
        } else if len > 0 {
            // Dropping the data lets its reader reuse the memory.
            let data = std::mem::take(&mut self.data);
            self.suffix = &self.suffix[len - data.len()..];
        }
    }
}

impl Encoding {
    fn new(has_body: bool, has_length: bool) -> Self {
        match (has_body, has_length) {
            (false, _) => Self::None,
            (true, true) => Self::Length,
            (true, false) => Self::Chunked,
        }
    }
}

impl CachedDate {
    fn encode(&mut self, out: &mut Vec<u8>) {
        let now = SystemTime::now();
        // A sender without a usable clock must omit the field.
        let Ok(since_epoch) = now.duration_since(UNIX_EPOCH) else { return };

        if self.unix_time != Some(since_epoch.as_secs()) {
            self.unix_time = Some(since_epoch.as_secs());
            self.line = format!("date: {}\r\n", httpdate::fmt_http_date(now));
        }
        out.extend_from_slice(self.line.as_bytes());
    }
}

/// Appends the line that starts a chunk of `size` bytes, which must not be 0.
fn encode_chunk_size(size: usize, out: &mut Vec<u8>) {
    for digit in (0..=size.ilog2() / 4).rev() {
        out.push(b"0123456789ABCDEF"[size >> (4 * digit) & 0xf]);
    }
    out.extend_from_slice(b"\r\n");
}
