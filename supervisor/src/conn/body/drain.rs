//! Drains HTTP/2 request bodies that are no longer being read.
//!
//! Dropping an unfinished stream resets it. A server may do so once its response is complete (RFC
//! 9113 section 8.1), but some clients that are still sending then lose the response, including
//! Java's HttpClient and curl before version 8. The remaining data is therefore read and discarded
//! while the response is sent, and afterwards for as long as it keeps arriving, within limits.

use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};
use h2::RecvStream;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Once the response is complete, draining ends with the first interval of this length in which no data arrives.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_DRAIN_INTERVALS: u32 = 30;
const MAX_DRAIN_BYTES: usize = 8 * 1024 * 1024;

/// The receiving half of an HTTP/2 stream, shared between the request body and the future that drains it.
pub(crate) struct StreamDrain {
    stream: RefCell<RecvStream>,
    released: Notify,
    discarded_bytes: Cell<usize>,
}

impl StreamDrain {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self { stream: RefCell::new(stream), released: Notify::new(), discarded_bytes: Cell::new(0) }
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
            Either::Left((true, discard)) if !self.stream().is_end_stream() => self.linger(discard).await,
            Either::Left(_) => {}
            Either::Right(((), respond)) => _ = respond.await,
        }
    }

    /// Drives `discard` while it makes progress. If it does not finish, the stream is reset when it is dropped.
    async fn linger(&self, mut discard: impl Future<Output = ()> + Unpin) {
        for _ in 0..MAX_DRAIN_INTERVALS {
            let before = self.discarded_bytes.get();
            let is_finished = timeout(DRAIN_INTERVAL, &mut discard).await.is_ok();

            if is_finished || self.discarded_bytes.get() == before {
                return;
            }
        }
    }

    async fn discard_remaining(&self) {
        self.released.notified().await;
        while self.discarded_bytes.get() < MAX_DRAIN_BYTES {
            let Some(Ok(data)) = poll_fn(|cx| self.stream().poll_data(cx)).await else { return };
            self.discarded_bytes.set(self.discarded_bytes.get() + data.len());
            // Fails only if the stream is closed, in which case the window no longer matters.
            let _ = self.stream().flow_control().release_capacity(data.len());
            tokio::task::coop::consume_budget().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::Request;
    use tokio::io::{DuplexStream, duplex};
    use tokio::time::sleep;

    use super::*;

    async fn upload(io: DuplexStream, chunks: usize, pause: Duration) {
        let (mut client, connection) = h2::client::handshake(io).await.unwrap();
        let connection = tokio::spawn(connection);

        let request = Request::post("http://app.test/").body(()).unwrap();
        let (_response, mut body) = client.send_request(request, false).unwrap();
        for chunk in 1..=chunks {
            sleep(pause).await;
            body.send_data(Bytes::from_static(b"data"), chunk == chunks).unwrap();
        }

        connection.await.unwrap().unwrap();
    }

    /// Returns whether an upload that pauses before each chunk is read to its end.
    async fn is_drained(chunks: usize, pause: Duration) -> bool {
        let (client_io, server_io) = duplex(4096);
        let client = tokio::spawn(upload(client_io, chunks, pause));

        let mut server = h2::server::handshake(server_io).await.unwrap();
        let (request, _respond) = server.accept().await.unwrap().unwrap();
        tokio::spawn(async move { server.accept().await });

        let drain = StreamDrain::new(request.into_body());
        drain.release();
        drain.drain_during(async { true }).await;

        client.abort();
        drain.stream().is_end_stream()
    }

    #[tokio::test(start_paused = true)]
    async fn drains_slow_upload() {
        assert!(is_drained(20, DRAIN_INTERVAL / 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn abandons_stalled_upload() {
        assert!(!is_drained(1, DRAIN_INTERVAL * 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn abandons_endless_upload() {
        assert!(!is_drained(100, DRAIN_INTERVAL / 2).await);
    }
}
