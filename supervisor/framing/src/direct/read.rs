//! Cuts validated input into heads and body parts.

use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::{Connection, Fields, RequestHead, ResponseHead};
use crate::head::BodyFraming;
use crate::index::{IndexedHead, MessageIndex};

/// Bounds of the read buffer. It grows while reads fill it.
const MIN_BUFFER_LEN: usize = 8 * 1024;
const MAX_BUFFER_LEN: usize = 64 * 1024;

/// The result of [`Connection::poll_request`].
#[derive(Debug)]
pub enum NextRequest {
    Head(RequestHead),
    /// The request needs hyper, and is left unread for [`Connection::into_io`].
    Unsupported,
    /// The client has closed the connection, or the validator has rejected its input and responded.
    Closed,
}

/// A part of a body, without its framing.
#[derive(Debug)]
pub enum BodyPart {
    /// Never empty.
    Data(Bytes),
    Trailers(Fields),
}

#[derive(Debug, Default)]
pub(super) struct Input {
    /// Validated bytes that have not been consumed.
    pub(super) buffer: BytesMut,
    /// The size of the next buffer, if it is above [`MIN_BUFFER_LEN`].
    buffer_len: usize,
    /// Whether an unsupported request is at the start of `buffer`.
    is_stopped: bool,
    position: Position,
}

/// The meaning of the next unconsumed byte. Lengths are never zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Head,
    Length(u64),
    ChunkSize,
    ChunkData(u64),
    ChunkEnd,
    Trailers,
    UntilClose,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Polls for the next request. The previous one must have been read to its end.
    ///
    /// # Errors
    /// Fails if the stream does.
    pub fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<NextRequest>> {
        let Some(indexed) = ready!(self.poll_head(cx))? else { return Poll::Ready(Ok(NextRequest::Closed)) };
        let len = indexed.section.len;

        let Some(head) = RequestHead::from_index(indexed, &self.input.buffer) else {
            self.input.is_stopped = true;
            self.input.position = Position::Head;
            return Poll::Ready(Ok(NextRequest::Unsupported));
        };
        self.input.buffer.advance(len);

        self.is_persistent &= !head.fields.has_connection_option("close");
        Poll::Ready(Ok(NextRequest::Head(head)))
    }

    /// Polls for the next response, which may be an interim one.
    ///
    /// # Errors
    /// Fails if the stream fails or ends, or the validator rejects the head.
    pub fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<ResponseHead>> {
        let indexed = ready!(self.poll_head(cx))?.ok_or_else(incomplete)?;
        let len = indexed.section.len;
        let is_http11 = indexed.summary.is_http11;

        let head = ResponseHead::from_index(indexed, &self.input.buffer).ok_or(io::ErrorKind::InvalidData)?;
        self.input.buffer.advance(len);

        self.is_persistent &= !head.fields().has_connection_option("close");
        self.is_persistent &= is_http11 || head.fields().has_connection_option("keep-alive");
        Poll::Ready(Ok(head))
    }

    /// Polls for the next part of the current body, or `None` at its end.
    ///
    /// # Errors
    /// Fails if the stream fails or ends early, or the validator rejects the body.
    pub fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<BodyPart>>> {
        loop {
            let part = self.next_buffered_part();
            if part.is_some() || !self.is_reading_body() {
                return Poll::Ready(Ok(part));
            }

            if ready!(self.poll_fill(cx))? > 0 {
                continue;
            }
            if self.input.position != Position::UntilClose {
                return Poll::Ready(Err(incomplete()));
            }

            self.input.position = Position::Head;
            self.is_persistent = false;
        }
    }

    /// Discards as much of the current body as has been received.
    pub fn discard_buffered_body(&mut self) {
        while self.next_buffered_part().is_some() {}
    }

    /// Returns whether the last head has a body that has not been read to its end.
    pub fn is_reading_body(&self) -> bool {
        self.input.position != Position::Head
    }

    /// Returns the number of bytes left in the current body, unless it is chunked or ends with the connection.
    pub fn remaining_len(&self) -> Option<u64> {
        match self.input.position {
            Position::Head => Some(0),
            Position::Length(remaining) => Some(remaining),
            _ => None,
        }
    }

    /// Resolves if a client disconnects while it waits for a response. Within a body, [`Self::poll_body`] reports that.
    pub fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        // A client that has pipelined another request is not read any further.
        while self.io.exchange().outstanding() == 1 {
            let is_in_body = !self.io.exchange().request_validator().between_messages();
            let has_more = is_in_body || self.io.has_buffered_input();
            if has_more && self.input.buffer.len() >= MIN_BUFFER_LEN {
                break;
            }

            match ready!(self.poll_fill(cx)) {
                // The body's reader may be waiting for these bytes.
                Ok(1..) => cx.waker().wake_by_ref(),
                Ok(0) | Err(_) if is_in_body => break,
                Ok(0) => return Poll::Ready(incomplete()),
                Err(error) => return Poll::Ready(error),
            }
        }

        Poll::Pending
    }

    /// Resolves if a server closes the connection or sends anything, although no response is due.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let _ = ready!(self.poll_fill(cx));
        self.is_persistent = false;
        Poll::Ready(())
    }

    /// Polls until a head is at the start of the buffer. Returns `None` at the end of the stream.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<IndexedHead>>> {
        if self.is_reading_body() || self.input.is_stopped {
            return Poll::Ready(Err(io::Error::other("the previous message has not been read")));
        }

        self.input.buffer_len = 0;
        loop {
            let buffered = self.input.buffer.len();
            if let Some(index) = self.io.inbound_mut().index_mut()
                && index.heads.front().is_some_and(|head| head.section.len <= buffered)
                && let Some(head) = index.heads.pop_front()
            {
                self.input.position = Position::at_start_of(head.framing.body);
                return Poll::Ready(Ok(Some(head)));
            }

            if ready!(self.poll_fill(cx))? == 0 {
                return Poll::Ready(Ok(None));
            }
        }
    }

    fn next_buffered_part(&mut self) -> Option<BodyPart> {
        self.input.next_part(self.io.inbound_mut().index_mut()?)
    }

    /// Reads once, and returns the number of new bytes, which is 0 at the end of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let spare = self.input.reserve();
        let read = ready!(pin!(self.io.read_buf(&mut self.input.buffer)).poll(cx))?;

        if read > spare / 2 {
            self.input.buffer_len = (read * 4).min(MAX_BUFFER_LEN);
        }
        Poll::Ready(Ok(read))
    }
}

impl Input {
    /// Makes room for a read, and returns how much there is.
    fn reserve(&mut self) -> usize {
        let wanted = self.buffer_len.max(MIN_BUFFER_LEN);

        // Starting over keeps small messages in the same cache lines. It fails while a body part is still in use.
        let is_reclaimed = self.buffer.is_empty() && self.buffer.try_reclaim(wanted);
        if !is_reclaimed && self.spare_len() < wanted / 2 {
            self.buffer.reserve(wanted);
        }

        self.spare_len()
    }

    fn spare_len(&self) -> usize {
        self.buffer.capacity() - self.buffer.len()
    }

    /// Returns the next part of the body, or `None` if the body has ended or more input is needed.
    fn next_part(&mut self, index: &mut MessageIndex) -> Option<BodyPart> {
        loop {
            match self.position {
                Position::Head => return None,
                Position::Length(remaining) => return self.take_data(remaining, Position::Length, Position::Head),
                Position::ChunkData(remaining) => {
                    return self.take_data(remaining, Position::ChunkData, Position::ChunkEnd);
                }
                Position::UntilClose if self.buffer.is_empty() => return None,
                Position::UntilClose => return Some(BodyPart::Data(self.buffer.split().freeze())),
                Position::ChunkSize => {
                    let line = *index.chunks.front()?;
                    self.skip(line.length)?;
                    index.chunks.pop_front();
                    self.position = if line.size == 0 { Position::Trailers } else { Position::ChunkData(line.size) };
                }
                Position::ChunkEnd => {
                    self.skip("\r\n".len())?;
                    self.position = Position::ChunkSize;
                }
                Position::Trailers => return self.take_trailers(index),
            }
        }
    }

    /// Takes up to `remaining` bytes. The next position is `after` if those were all, and otherwise `within` the rest.
    fn take_data(&mut self, remaining: u64, within: fn(u64) -> Position, after: Position) -> Option<BodyPart> {
        let len = usize::try_from(remaining).unwrap_or(usize::MAX).min(self.buffer.len());
        if len == 0 {
            return None;
        }

        let remaining = remaining - len as u64;
        self.position = if remaining == 0 { after } else { within(remaining) };
        Some(BodyPart::Data(self.buffer.split_to(len).freeze()))
    }

    fn take_trailers(&mut self, index: &mut MessageIndex) -> Option<BodyPart> {
        let text = self.buffer.get(..index.trailers.front()?.len)?;
        let section = index.trailers.pop_front()?;
        let trailers = if section.fields.is_empty() { None } else { Some(Fields::from_section(text, section.fields)) };

        self.buffer.advance(section.len);
        self.position = Position::Head;
        trailers.map(BodyPart::Trailers)
    }

    /// Discards `len` bytes of framing, or returns `None` if they have not all been read.
    fn skip(&mut self, len: usize) -> Option<()> {
        (len <= self.buffer.len()).then(|| self.buffer.advance(len))
    }
}

impl Position {
    fn at_start_of(body: BodyFraming) -> Self {
        match body {
            BodyFraming::None | BodyFraming::Raw => Self::Head,
            BodyFraming::Length(length) => Self::Length(length),
            BodyFraming::Chunked => Self::ChunkSize,
            BodyFraming::UntilClose => Self::UntilClose,
        }
    }
}

fn incomplete() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "connection closed before message completed")
}
