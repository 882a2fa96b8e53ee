//! What a caller still sends on a stream of HTTP/2 whose body nobody reads any more.
//!
//! A stream that is dropped before its end is reset. A server may do that once its answer is whole (RFC 9113 section 8.1), but
//! clients that are still sending then lose the answer, among them Java's HttpClient and curl before version 8. So what they
//! send is read and forgotten: while they are answered, and for a moment after that.

use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};
use h2::RecvStream;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long the rest is read after the answer.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Most bytes of the rest that are read.
const MAX_DRAIN_BYTES: usize = 8 * 1024 * 1024;

/// The receiving half of a stream, shared by the body and by the code that reads what the body leaves.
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

    /// Whether h2 has reset the stream by itself, for a fault of the caller such as another length than announced. Only
    /// to be called for a stream that is reset: what is left of its body is lost.
    #[must_use]
    pub fn is_protocol_error(&self) -> bool {
        // No waker is needed: on a stream that is over everything is ready.
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            match self.stream().poll_data(&mut cx) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(error))) => return error.is_library() && error.is_reset(),
                Poll::Ready(None) | Poll::Pending => return false,
            }
        }
    }

    /// The body is gone: from here on the rest is read and forgotten.
    pub(super) fn release(&self) {
        self.released.notify_one();
    }

    /// Reads and forgets the rest beside `answering`, which says whether the caller got a whole answer.
    pub async fn drain_during(&self, respond: impl Future<Output = bool>) {
        let (respond, discard) = (pin!(respond), pin!(self.discard_remaining()));
        match select(respond, discard).await {
            Either::Left((true, discard)) if !self.stream().is_end_stream() => {
                // After that a reset is all that is left to say.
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
            // Fails only on a stream that is over, which has no window any more.
            let _ = self.stream().flow_control().release_capacity(data.len());
        }
    }
}
