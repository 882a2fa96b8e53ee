//! State of an in-progress HTTP exchange.

use std::cell::{Cell, Ref, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::task::AtomicWaker;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use nova_audit::Reason;
use nova_framing::io::ValidatedIo;
use nova_framing::{RejectionDiagnostic, ValidatorHandle};

use super::{ProtocolViolation, ProxySide};
use crate::audit::{AttemptRecord, Record};
use crate::authz::Permit;
use crate::conn::body::{EarlyUpload, RequestBodyMeter, UploadEnd};
use crate::conn::{Exchange, InFlight};
use crate::credentials;
use crate::net::stream::PrefixedStream;

/// Ends a request without a response, because the client disconnected mid-request or should observe the abort directly.
///
/// This closes an HTTP/1 connection or resets an HTTP/2 stream.
#[derive(Debug, thiserror::Error)]
#[error("request ended without a response")]
pub(crate) struct NoResponseError;

/// State for one HTTP/2 stream, or for the successive exchanges of an HTTP/1 connection.
#[derive(Default)]
pub(crate) struct CallState {
    permit: RefCell<Option<Permit>>,
    /// Tracks whether an exchange is in progress.
    pub(super) in_flight: Rc<InFlight>,
    /// The current request, if its response began before it had been sent.
    upload: RefCell<Option<EarlyUpload>>,
    /// Whether the connection must close after the next response.
    is_closing: Cell<bool>,
    /// Whether a request for an upgrade must close the connection, without being forwarded.
    pub(super) refuses_upgrade: Cell<bool>,
    /// Source of HTTP/1 parse errors. `None` for HTTP/2.
    validator: Option<ValidatorHandle>,
    /// Whether a rejected request body has already been written to that request's audit record.
    violation_recorded: Cell<bool>,
    /// Wakes an HTTP/2 stream or an upload once it is aborted.
    pub(super) abort_waker: AtomicWaker,
    /// Set once the upstream has switched protocols. Taken after the 101 has been sent to the client.
    pub(super) pending_upgrade: RefCell<Option<Box<PendingUpgrade>>>,
    /// The client's connection, if its last request asked for an upgrade that has not taken place.
    pub(super) client_upgrade: RefCell<Option<OnUpgrade>>,
}

/// An upgrade that the upstream has accepted. The client's half resolves once hyper has written the 101.
pub(super) struct PendingUpgrade {
    pub(super) client: OnUpgrade,
    pub(super) upstream: PrefixedStream,
    pub(super) permit: Permit,
    pub(super) exchange: Exchange,
}

impl PendingUpgrade {
    /// Aborts the WebSocket before the client has received it.
    pub(super) async fn abort(self, reason: Reason) {
        self.exchange.end().set_close_reason(reason);
        self.upstream.abort().await;
    }
}

impl CallState {
    pub(super) fn new(side: &impl ProxySide, validator: Option<ValidatorHandle>) -> Self {
        let in_flight = Rc::new(InFlight::with_response_rules(side.limits().response_body.clone()));
        Self {
            permit: RefCell::default(),
            in_flight,
            upload: RefCell::default(),
            is_closing: Cell::default(),
            refuses_upgrade: Cell::new(false),
            validator,
            violation_recorded: Cell::default(),
            abort_waker: AtomicWaker::default(),
            pending_upgrade: RefCell::default(),
            client_upgrade: RefCell::default(),
        }
    }

    /// Starts an exchange. For as long as it exists, `permit` is re-evaluated on policy changes.
    pub(super) fn start_exchange(&self, permit: &Permit, request: &Rc<RequestBodyMeter>, record: Record) -> Exchange {
        self.permit.replace(Some(permit.clone()));
        Exchange::start(self.in_flight(), Rc::clone(request), record)
    }

    /// Marks the next response as the connection's last.
    pub(super) fn close_after_response(&self) {
        self.is_closing.set(true);
    }

    /// Returns whether the next response should carry `Connection: close`.
    pub(super) fn should_close(&self) -> bool {
        let awaits_body = self.validator.as_ref().is_some_and(ValidatorHandle::awaits_request_body);
        self.is_closing.get() || (awaits_body && !self.is_uploading())
    }

    pub(super) fn is_http2(&self) -> bool {
        self.validator.is_none()
    }

    /// Takes a request whose response has begun. It makes progress only in [`Self::poll_upload`].
    pub(super) fn continue_upload(&self, upload: EarlyUpload) {
        self.upload.replace(Some(upload));
        if let Some(validator) = &self.validator {
            validator.set_long_lingering_close(true);
        }
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.upload.borrow().is_some()
    }

    /// Continues the upload, if there is one. The task is woken when it ends, so it may poll this in several places.
    pub(super) fn poll_upload(&self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(polled) = self.upload.borrow().as_ref().map(|upload| upload.poll(cx)) else { return Poll::Ready(()) };
        let end = ready!(polled);
        self.upload.take();

        match &self.validator {
            Some(validator) => validator.set_long_lingering_close(end == UploadEnd::Cut),
            None if end == UploadEnd::OverLimit => self.abort(Reason::UploadCut),
            None => {}
        }

        cx.waker().wake_by_ref();
        Poll::Ready(())
    }

    /// Waits for the end of the upload, if there is one.
    pub(super) fn finish_upload(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            self.abort_waker.register(cx.waker());
            self.poll_upload(cx)
        })
    }

    pub(super) fn cancel_upload(&self) {
        if let Some(upload) = self.upload.take() {
            upload.cancel();
        }
    }

    /// Stores the handle for an upgrade. Even if that is denied, hyper hands the connection over instead of closing it.
    pub(crate) fn set_client_upgrade(&self, on_upgrade: OnUpgrade) {
        self.client_upgrade.replace(Some(on_upgrade));
    }

    /// Gracefully closes a connection that hyper handed over for a denied upgrade.
    ///
    /// Simply dropping it could send a reset that discards the last response. This runs on the connection's own task,
    /// which keeps its reservation until the file descriptor is closed.
    pub(super) async fn close_denied_upgrade(&self) {
        let Some(on_upgrade) = self.client_upgrade.take() else { return };
        let Ok(upgraded) = on_upgrade.await else { return };
        if let Ok(parts) = upgraded.downcast::<TokioIo<ValidatedIo<PrefixedStream>>>() {
            // Errors are caused by the client, and the connection is closing anyway.
            let _ = parts.io.into_inner().close().await;
        }
    }

    pub(super) fn in_flight(&self) -> Rc<InFlight> {
        Rc::clone(&self.in_flight)
    }

    /// Returns the permit of the in-progress exchange, if any.
    pub(super) fn active_permit(&self) -> Option<Ref<'_, Permit>> {
        if !self.in_flight.is_active() {
            return None;
        }

        Ref::filter_map(self.permit.borrow(), Option::as_ref).ok()
    }

    /// Aborts the exchange immediately.
    pub(super) fn abort(&self, reason: Reason) {
        self.in_flight.abort(reason);
        self.abort_waker.wake();
    }

    /// Records why a request was not forwarded: either its body failed while being buffered, or it was denied.
    pub(super) fn record_unsent(
        &self,
        record: &mut AttemptRecord,
        reason: Reason,
        meter: &RequestBodyMeter,
    ) -> Result<Reason, NoResponseError> {
        if meter.is_aborted() {
            return self.record_failure(record, reason, meter);
        }
        record.reject(reason);
        record.set_close_reason(reason);
        Ok(reason)
    }

    /// Attributes a failed exchange to the client or the upstream, and records the result.
    ///
    /// A rejected or aborted request body is not an upstream failure. It counts as a denial only if no part of the
    /// request reached the upstream.
    pub(super) fn record_failure(
        &self,
        record: &mut AttemptRecord,
        reason: Reason,
        meter: &RequestBodyMeter,
    ) -> Result<Reason, NoResponseError> {
        // The validator reads ahead, so its error may belong to a later pipelined request.
        let framing_error = match &self.validator {
            Some(validator) if meter.is_aborted() => validator.diagnostic().cloned(),
            _ => None,
        };
        let Some(error) = framing_error.or_else(|| meter.rejection().map(RejectionDiagnostic::for_trailers)) else {
            match reason {
                Reason::BodyTimeout => record.reject(reason),
                Reason::CredentialUnavailable => {
                    record.reject(reason);
                    let error = credentials::InjectionError::ChunkSignatures;
                    record.set_detail(error.detail());
                    record.set_fault(error.to_string());
                }
                _ if meter.is_aborted() => {
                    record.set_close_reason(Reason::Aborted);
                    return Err(NoResponseError);
                }
                _ => record.fail(reason),
            }
            return Ok(reason);
        };

        self.violation_recorded.set(true);
        record.reject(Reason::Malformed);
        record.set_detail(error.reason.detail());
        record.set_fault(error.text);
        record.set_close_reason(Reason::Malformed);
        Ok(Reason::Malformed)
    }

    /// Returns the validator's error, unless a request's audit record already has it.
    pub(super) fn unrecorded_violation(&self) -> Option<ProtocolViolation> {
        if self.violation_recorded.get() {
            return None;
        }

        let validator = self.validator.as_ref()?;
        let error = validator.diagnostic()?.clone();
        let decision_id = validator.decision_id().map(str::to_owned);
        Some(ProtocolViolation { detail: error.reason.detail(), fault: Some(error), decision_id })
    }
}
