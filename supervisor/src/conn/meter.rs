//! The state that a request body shares with its exchange.

use std::cell::{Cell, OnceCell};

use nova_framing::RejectReason;
use tokio::time::Instant;

use super::expect::ContinueSignal;

/// Progress of a request body, shared with the task that awaits the response.
#[derive(Default)]
pub(crate) struct RequestBodyMeter {
    pub(super) bytes: Cell<u64>,
    pub(super) done: Cell<bool>,
    pub(super) aborted: Cell<bool>,
    pub(super) timed_out: Cell<bool>,
    pub(super) bad_chunks: Cell<bool>,
    pub(super) last_progress: Cell<Option<Instant>>,
    pub(super) rejection: Cell<Option<RejectReason>>,
    pub(super) continue_signal: OnceCell<ContinueSignal>,
    /// Whether the exchange has ended.
    pub(super) is_closed: Cell<bool>,
}

impl RequestBodyMeter {
    /// Records that the final response head has arrived. `rejected` is true if the upstream rejected the request.
    ///
    /// Returns whether the body was still waiting for `100 Continue`.
    pub(crate) fn on_response(&self, rejected: bool) -> bool {
        self.continue_signal.get().is_some_and(|signal| signal.on_final_response(rejected))
    }

    /// Returns the handle that releases the body, if the client sent `Expect: 100-continue`.
    pub(crate) fn continue_signal(&self) -> Option<ContinueSignal> {
        self.continue_signal.get().cloned()
    }

    /// Makes the body fail instead of yielding more, and returns the final value of [`Self::bytes`].
    pub(super) fn close(&self) -> u64 {
        self.is_closed.set(true);
        self.bytes()
    }

    /// Returns whether the entire body has been read from the client.
    pub(crate) fn is_done(&self) -> bool {
        self.done.get()
    }

    /// Returns the number of payload and trailer bytes forwarded so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Returns whether the body ended with an error.
    pub(crate) fn is_aborted(&self) -> bool {
        self.aborted.get()
    }

    /// Returns whether the body was aborted because the client stalled.
    pub(crate) fn is_timed_out(&self) -> bool {
        self.timed_out.get()
    }

    /// Returns whether the body was aborted because its `aws-chunked` framing is invalid.
    pub(crate) fn has_bad_chunks(&self) -> bool {
        self.bad_chunks.get()
    }

    pub(crate) fn touch(&self) {
        self.last_progress.set(Some(Instant::now()));
    }

    /// Returns the time at which the request last made progress.
    pub(crate) fn last_progress(&self) -> Instant {
        self.last_progress.get().unwrap_or_else(Instant::now)
    }

    /// Returns the validation error that aborted an HTTP/2 body, if any. For HTTP/1, the validator records the error
    /// instead.
    pub(crate) fn rejection(&self) -> Option<RejectReason> {
        self.rejection.get()
    }
}
