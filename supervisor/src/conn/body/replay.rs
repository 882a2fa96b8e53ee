//! Keeps what has been sent of a small request body, so that the request can be retried.
//!
//! The body is not delayed: chunks are kept by reference as they pass, and remain charged to the connection that
//! received them. A retry sends them again and then continues with the rest.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use super::BodyError;
use crate::limits::memory;

/// The most that is kept of one body, as in linkerd2-proxy.
const MAX_REPLAY_BYTES: usize = 64 * 1024;
/// A tiny chunk can hold on to a whole read buffer, so their number is limited too.
const MAX_REPLAY_CHUNKS: usize = 64;

/// A body that records the chunks which it yields.
pub(super) struct RecordedBody<B>(Rc<RefCell<Recording<B>>>);

/// The handle that takes a [`RecordedBody`] back from its connection. Dropping it ends the recording.
pub(crate) struct BodyRecorder<B>(Rc<RefCell<Recording<B>>>);

struct Recording<B> {
    /// `None` once the body has been taken back.
    source: Option<B>,
    /// `None` if the body can no longer be replayed.
    sent: Option<VecDeque<Bytes>>,
    /// The task that waits for the next chunk.
    reader: Option<Waker>,
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> RecordedBody<B> {
    pub(super) fn new(source: B) -> (Self, BodyRecorder<B>) {
        let recording = Recording { source: Some(source), sent: Some(VecDeque::new()), reader: None };
        let recording = Rc::new(RefCell::new(recording));
        (Self(Rc::clone(&recording)), BodyRecorder(recording))
    }

    pub(super) fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let recording = &mut *self.0.borrow_mut();
        let Some(source) = &mut recording.source else {
            return Poll::Ready(Some(Err(BodyError::client_aborted(None))));
        };

        let polled = Pin::new(source).poll_frame(cx);
        recording.reader = polled.is_pending().then(|| cx.waker().clone());

        let frame = ready!(polled);
        if let Some(frame) = &frame {
            // Neither trailers nor errors are replayed.
            let data = frame.as_ref().ok().and_then(Frame::data_ref);
            recording.sent = recording.sent.take().zip(data).and_then(|(mut sent, data)| {
                sent.push_back(data.clone());
                let bytes: usize = sent.iter().map(Bytes::len).sum();
                (bytes <= MAX_REPLAY_BYTES && sent.len() <= MAX_REPLAY_CHUNKS && !memory::is_over_budget())
                    .then_some(sent)
            });
        }

        Poll::Ready(frame)
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.0.borrow().source.as_ref().is_some_and(B::is_end_stream)
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        self.0.borrow().source.as_ref().map(B::size_hint).unwrap_or_default()
    }
}

impl<B> BodyRecorder<B> {
    /// Returns the chunks that were sent and the rest of the body, or `None` if too much was sent. The recorded body
    /// then fails, so that the earlier attempt can never complete.
    pub(super) fn take(self) -> Option<(VecDeque<Bytes>, B)> {
        let mut recording = self.0.borrow_mut();
        let sent = recording.sent.take()?;
        if let Some(reader) = recording.reader.take() {
            reader.wake();
        }
        Some((sent, recording.source.take()?))
    }
}

impl<B> Drop for BodyRecorder<B> {
    fn drop(&mut self) {
        self.0.borrow_mut().sent = None;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// Reads `read` of the chunks, then returns how many are kept for a replay.
    fn kept_after(chunks: &[usize], read: usize) -> Option<usize> {
        let frames = chunks.iter().map(|len| Ok(Frame::data(Bytes::from(vec![0; *len]))));
        let (body, recorder) = RecordedBody::new(StreamBody::new(futures_util::stream::iter(frames)));
        let next = || std::future::poll_fn(|cx| body.poll_frame(cx)).now_or_never().unwrap().unwrap();
        (0..read).for_each(|_| assert!(next().is_ok()));
        let (sent, mut rest) = recorder.take()?;
        assert!(next().is_err(), "the earlier attempt must not complete");
        assert_eq!(rest.frame().now_or_never().unwrap().is_some(), read < chunks.len());
        Some(sent.len())
    }

    #[test]
    fn keeps_only_small_bodies() {
        assert_eq!(kept_after(&[1, MAX_REPLAY_BYTES - 1], 2), Some(2));
        assert_eq!(kept_after(&[1, MAX_REPLAY_BYTES], 1), Some(1));
        assert_eq!(kept_after(&[1, MAX_REPLAY_BYTES, 1], 3), None);
        assert_eq!(kept_after(&[1; MAX_REPLAY_CHUNKS + 1], MAX_REPLAY_CHUNKS + 1), None);
    }
}
