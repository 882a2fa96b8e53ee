//! Drains HTTP/2 request bodies that are no longer being read.
//!
//! Dropping an unfinished stream resets it. A server may do so once its response is complete (RFC
//! 9113 section 8.1), but some clients that are still sending then lose the response, including
//! Java's HttpClient and curl before version 8. The remaining data is therefore read and discarded
//! while the response is sent, and briefly afterwards.

use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};
use h2::RecvStream;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long to keep draining after the response is complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DRAIN_BYTES: usize = 8 * 1024 * 1024;

/// The receiving half of an HTTP/2 stream, shared between the request body and the future that drains it.
pub struct StreamDrain {
    stream: RefCell<RecvStream>,
    released: Notify,
}

impl StreamDrain {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self { stream: RefCell::new(stream), released: Notify::new() }
    }

    pub(super) fn stream(&self) -> RefMut<'_, RecvStream> {
        self.stream.borrow_mut()
    }

    /// Returns whether h2 itself reset the stream because of a client protocol error, such as a `Content-Length`
    /// mismatch.
    ///
    /// Discards any buffered data, so call this only on a stream that has been reset.
    pub(crate) fn is_protocol_error(&self) -> bool {
        // A closed stream is always ready, so no waker is needed.
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            match self.stream().poll_data(&mut cx) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(error))) => return error.is_library() && error.is_reset(),
                Poll::Ready(None) | Poll::Pending => return false,
            }
        }
    }

    /// Signals that the body was dropped and draining may start.
    pub(super) fn release(&self) {
        if !self.stream().is_end_stream() {
            self.released.notify_one();
        }
    }

    /// Drains the stream while driving `respond`, which resolves to whether a complete response was sent.
    pub(crate) async fn drain_during(&self, respond: impl Future<Output = bool>) {
        let respond = pin!(respond);
        let discard = pin!(self.discard_remaining());
        match select(respond, discard).await {
            Either::Left((true, discard)) if !self.stream().is_end_stream() => {
                // On timeout the stream is dropped, which resets it.
                let _ = timeout(DRAIN_TIMEOUT, discard).await;
            }
            Either::Left(_) => {}
            Either::Right(((), respond)) => _ = respond.await,
        }
    }

    async fn discard_remaining(&self) {
        self.released.notified().await;
        let mut discarded = 0;
        while discarded < MAX_DRAIN_BYTES {
            let Some(Ok(data)) = poll_fn(|cx| self.stream().poll_data(cx)).await else { return };
            discarded += data.len();
            // Fails only if the stream is closed, in which case the window no longer matters.
            let _ = self.stream().flow_control().release_capacity(data.len());
        }
    }
}
