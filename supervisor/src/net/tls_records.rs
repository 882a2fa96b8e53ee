//! A TLS stream that yields after a number of records.
//!
//! tokio-rustls fills the caller's buffer from as many records as it takes, and a peer can send one for every byte.

use std::io;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead, ReadBuf};

use crate::limits::turn::Turn;

/// Wraps a client or server stream of tokio-rustls.
pub struct RecordReader<S> {
    inner: S,
    turn: Turn,
    /// An error that followed the data of the previous read.
    error: Option<io::Error>,
}

impl<S: AsyncBufRead + Unpin> RecordReader<S> {
    pub(crate) fn boxed(inner: S) -> Box<Self> {
        Box::new(Self { inner, turn: Turn::default(), error: None })
    }

    /// Reads records until `buf` is full or the turn is over.
    pub(super) fn poll_read_records(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(error) = self.error.take() {
            return Poll::Ready(Err(error));
        }

        let mut len = ready!(self.poll_read_record(cx, buf))?;
        while len > 0 && buf.remaining() > 0 && self.turn.has_room() {
            match self.poll_read_record(cx, buf) {
                Poll::Ready(Ok(next_len)) => len = next_len,
                Poll::Ready(Err(error)) => {
                    self.error = Some(error);
                    break;
                }
                Poll::Pending => break,
            }
        }

        Poll::Ready(Ok(()))
    }

    /// Returns the number of bytes read, which is 0 at the end of the stream.
    fn poll_read_record(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        let Poll::Ready(record) = Pin::new(&mut self.inner).poll_fill_buf(cx)? else {
            self.turn.end();
            return Poll::Pending;
        };

        // The end of the stream is never delayed, because pools poll only once to see whether a connection is open.
        if !record.is_empty() {
            ready!(self.turn.poll_unit(cx));
        }

        let len = record.len().min(buf.remaining());
        buf.put_slice(&record[..len]);
        Pin::new(&mut self.inner).consume(len);
        Poll::Ready(Ok(len))
    }
}

impl<S> Deref for RecordReader<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.inner
    }
}

impl<S> DerefMut for RecordReader<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.inner
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::BufReader;

    use super::*;
    use crate::limits::turn::MAX_UNITS_PER_TURN;

    #[tokio::test]
    async fn yields_between_tiny_records() {
        let mut stream = RecordReader::boxed(BufReader::with_capacity(1, &[0; 10 * MAX_UNITS_PER_TURN as usize][..]));
        let mut bytes = [0; 10 * MAX_UNITS_PER_TURN as usize];
        let mut buf = ReadBuf::new(&mut bytes);

        let mut turns = 0;
        poll_fn(|cx| {
            turns += 1;
            while buf.remaining() > 0 {
                ready!(stream.poll_read_records(cx, &mut buf)).unwrap();
                assert!(tokio::task::coop::has_budget_remaining(), "the opposite direction must be able to run");
            }
            Poll::Ready(())
        })
        .await;

        assert_eq!(turns, 10);
    }
}
