//! Request bodies that are still being sent when the response begins.
//!
//! ```text
//! response head --> both directions --> response complete --> trailing upload --> sent: `done`
//!                          |                                         '----------> closed, reset or stalled: `upload_cut`
//!                          '--> response fails: the upload is cancelled
//! ```
//!
//! The client connection's task polls the upload, because that task also watches for revocation.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nova_audit::Reason;
use nova_framing::deadline::LazyTimer;
use tokio::time::Instant;

use super::ReturnToPool;
use crate::conn::Exchange;

/// For how long a rejected upload continues. Servers such as those with NTLM read it, to keep the connection.
const REJECTED_UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// For how long a rejected upload may pause. Many clients stop sending it, and many servers stop reading it.
const REJECTED_PAUSE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_REJECTED_HTTP2_BYTES: u64 = 8 * 1024 * 1024;

/// The unsent rest of a request, on any kind of upstream connection.
pub(crate) trait Upload {
    /// Continues the upload, and resolves to whether all of it has been written.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<bool>;

    /// Resolves if the server has gone and [`Self::poll_sent`] would not notice. Call this only after the response.
    fn poll_abandoned(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    /// Returns whether the response's head has left the connection open for further requests.
    fn is_persistent(&self) -> bool {
        true
    }
}

/// Bounds an upload from the end of its response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UploadLimits {
    pause: Duration,
    duration: Duration,
    bytes: u64,
}

/// The way in which an upload has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadEnd {
    Sent,
    /// The client may still be sending.
    Cut,
    /// Likewise, but it has used up its time or its bytes.
    OverLimit,
}

/// An upload, shared by its response's body and its client's connection.
#[derive(Clone)]
pub(crate) struct EarlyUpload(Rc<RefCell<State>>);

struct State {
    /// `None` once the upload has ended.
    upload: Option<Box<dyn Upload>>,
    end: UploadEnd,
    limits: UploadLimits,
    trailing: Option<Trailing>,
}

/// The part of an exchange that outlasts its response.
struct Trailing {
    exchange: Exchange,
    upstream: Option<Box<dyn ReturnToPool>>,
    started_at: Instant,
    bytes_before: u64,
    timer: LazyTimer,
}

impl UploadLimits {
    /// The limits for a body that the server has declined to ask for, which end the upload with its response.
    pub(crate) const DECLINED: Self = Self::accepted(Duration::ZERO);

    /// Returns the limits after a 2xx, where only a `pause` of this length ends the upload.
    pub(crate) const fn accepted(pause: Duration) -> Self {
        Self { pause, duration: Duration::MAX, bytes: u64::MAX }
    }

    /// Returns the limits after any other status. A login survives pauses, since it ends with its connection.
    pub(crate) fn rejected(is_http2_client: bool, is_login: bool) -> Self {
        Self {
            pause: if is_login { REJECTED_UPLOAD_TIMEOUT } else { REJECTED_PAUSE_TIMEOUT },
            duration: REJECTED_UPLOAD_TIMEOUT,
            bytes: if is_http2_client { MAX_REJECTED_HTTP2_BYTES } else { u64::MAX },
        }
    }
}

impl EarlyUpload {
    pub(crate) fn new(upload: Box<dyn Upload>, limits: UploadLimits) -> Self {
        Self(Rc::new(RefCell::new(State { upload: Some(upload), end: UploadEnd::Cut, limits, trailing: None })))
    }

    /// Continues the upload. Poll this after each poll of the response's body, and then until it is ready.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<UploadEnd> {
        let state = &mut *self.0.borrow_mut();
        if let Some(upload) = &mut state.upload {
            state.end = ready!(match &mut state.trailing {
                Some(trailing) => trailing.poll(cx, upload.as_mut(), &state.limits),
                None => poll_end(cx, upload.as_mut()),
            });
            state.finish();
        }

        Poll::Ready(state.end)
    }

    /// Takes over an exchange whose response is complete, and ends it with the upload.
    pub(super) fn outlast(self, exchange: Exchange, upstream: Option<Box<dyn ReturnToPool>>) {
        let bytes_before = exchange.request().bytes();
        let timer = LazyTimer::default();

        let state = &mut *self.0.borrow_mut();
        state.trailing = Some(Trailing { exchange, upstream, started_at: Instant::now(), bytes_before, timer });
        if state.upload.is_none() {
            state.finish();
        }
    }

    /// Ends the upload at once.
    pub(crate) fn cancel(self) {
        self.0.borrow_mut().finish();
    }
}

impl State {
    /// Drops the upload, and ends the exchange if its response is complete.
    fn finish(&mut self) {
        // Together with its connection, so that the upstream sees if its request is incomplete.
        self.upload = None;
        let Some(Trailing { exchange, upstream, .. }) = self.trailing.take() else { return };

        if self.end != UploadEnd::Sent {
            // curl gives up a rejected upload by ending its HTTP/2 stream short of the declared length.
            let reason = exchange.in_flight().aborted_by().filter(|reason| *reason != Reason::Malformed);
            return exchange.end().set_close_reason(reason.unwrap_or(Reason::UploadCut));
        }

        exchange.end().set_close_reason(Reason::Done);
        if let Some(upstream) = upstream {
            upstream.return_to_pool();
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.finish();
    }
}

impl Trailing {
    fn poll(&mut self, cx: &mut Context<'_>, upload: &mut dyn Upload, limits: &UploadLimits) -> Poll<UploadEnd> {
        // Checked first, because a write to a closed connection can succeed.
        if self.exchange.in_flight().aborted_by().is_some() || upload.poll_abandoned(cx).is_ready() {
            return Poll::Ready(UploadEnd::Cut);
        }
        if let Poll::Ready(end) = poll_end(cx, upload) {
            return Poll::Ready(end);
        }

        let request = self.exchange.request();
        loop {
            let time_left = limits.duration.saturating_sub(self.started_at.elapsed());
            if time_left.is_zero() || request.bytes() - self.bytes_before > limits.bytes {
                return Poll::Ready(UploadEnd::OverLimit);
            }

            let pause_left = limits.pause.saturating_sub(request.last_progress().max(self.started_at).elapsed());
            if pause_left.is_zero() {
                return Poll::Ready(UploadEnd::Cut);
            }

            self.timer.start(time_left.min(pause_left));
            ready!(self.timer.poll_finished(cx));
        }
    }
}

fn poll_end(cx: &mut Context<'_>, upload: &mut dyn Upload) -> Poll<UploadEnd> {
    upload.poll_sent(cx).map(|is_sent| if is_sent { UploadEnd::Sent } else { UploadEnd::Cut })
}
