//! The state of an exchange while it goes on.

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

use http::StatusCode;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::Notify;

use super::{ProtocolViolation, ProxySide};
use crate::audit::{SentRecord, AttemptRecord};
use crate::authz::Permit;
use crate::conn::body::{InFlight, RequestBodyMeter};
use crate::credentials;
use crate::net::stream::PrefixedStream;
use crate::protocol::framing::io::GatedIo;
use crate::protocol::framing::{RejectionDiagnostic, GateHandle};
use crate::reason::Reason;

/// The request ends without an answer: its caller has gone in the middle of it, or reads the end itself. A connection of HTTP/1 ends
/// with it, and a stream of HTTP/2 is reset.
#[derive(Debug, thiserror::Error)]
#[error("the request ends without an answer")]
pub struct NoResponse;

/// The exchange of an HTTP/2 stream, or one exchange after the other of an HTTP/1 connection.
#[derive(Default)]
pub struct CallState {
    permit: RefCell<Option<Permit>>,
    /// Whether an answer is on its way.
    pub(super) in_flight: Rc<InFlight>,
    /// The connection must end: each answer from now on is its last.
    is_closing: Cell<bool>,
    /// Knows why bytes were refused; `None` for HTTP/2.
    gate: Option<GateHandle>,
    /// The gate refused the body of a request, and that request's record says so.
    violation_recorded: Cell<bool>,
    /// Tells a stream of HTTP/2 to end.
    pub(super) abort_signal: Notify,
    /// Set when the other side has left HTTP: what goes on once the caller has its 101.
    pub(super) pending_upgrade: RefCell<Option<PendingUpgrade>>,
    /// The caller's connection, when its last request asked to leave HTTP and may not.
    denied_upgrade: RefCell<Option<OnUpgrade>>,
}

/// The other side has switched; the caller's side comes when hyper has written the 101.
pub(super) struct PendingUpgrade {
    pub(super) client: OnUpgrade,
    pub(super) upstream: PrefixedStream,
    pub(super) permit: Permit,
    pub(super) record: SentRecord,
}

impl PendingUpgrade {
    /// Gives the WebSocket up before its caller could use it.
    pub(super) async fn abort(mut self, reason: Reason) {
        self.record.set_close_reason(reason);
        self.upstream.abort().await;
    }
}

impl CallState {
    pub(super) fn new(side: &impl ProxySide, gate: Option<GateHandle>) -> Self {
        Self { in_flight: Rc::new(InFlight::with_response_rules(side.limits().response_body.clone())), gate, ..Self::default() }
    }

    /// A request was granted: it rests on this permit while it goes on.
    pub fn set_permit(&self, permit: &Permit) {
        self.permit.replace(Some(permit.clone()));
    }

    /// The next answer shall be the last one of its connection.
    pub(super) fn close_after_response(&self) {
        self.is_closing.set(true);
    }

    /// Whether an answer that begins now shall say that it is the last one of its connection. A caller who reads that stops sending, so one
    /// that says yes does not say it while the rest of its request is still to come.
    pub(super) fn should_close(&self, status: StatusCode) -> bool {
        self.is_closing.get() || !status.is_success() && self.gate.as_ref().is_some_and(GateHandle::awaits_request_body)
    }

    /// A request asked to leave HTTP and may not: hyper hands its connection out instead of closing it.
    pub fn set_denied_upgrade(&self, on_upgrade: OnUpgrade) {
        self.denied_upgrade.replace(Some(on_upgrade));
    }

    /// Ends a connection that hyper handed out although its caller may not leave HTTP: a plain drop could reset the last answer
    /// away. Part of the connection's own task, which keeps its place until the descriptor is gone.
    pub(super) async fn close_denied_upgrade(&self) {
        let Some(on_upgrade) = self.denied_upgrade.take() else { return };
        let Ok(upgraded) = on_upgrade.await else { return };
        if let Ok(parts) = upgraded.downcast::<TokioIo<GatedIo<PrefixedStream>>>() {
            // An error is the caller's own doing, and the connection ends all the same.
            let _ = parts.io.into_inner().close().await;
        }
    }

    /// What the connection is busy with.
    #[must_use]
    pub fn in_flight(&self) -> Rc<InFlight> {
        Rc::clone(&self.in_flight)
    }

    /// The permit that the current exchange rests on.
    pub(super) fn active_permit(&self) -> Option<Ref<'_, Permit>> {
        let permit = self.in_flight.is_active().then(|| self.permit.borrow())?;
        Ref::filter_map(permit, Option::as_ref).ok()
    }

    /// Ends the exchange now, for this reason.
    pub(super) fn abort(&self, reason: Reason) {
        self.in_flight.abort(reason);
        self.abort_signal.notify_one();
    }

    /// Why a request did not go: its body broke off while it was read here, or it was refused.
    pub(super) fn record_unsent(&self, record: &mut AttemptRecord, reason: Reason, meter: &RequestBodyMeter) -> Result<Reason, NoResponse> {
        if meter.is_aborted() {
            return self.record_failure(record, reason, meter);
        }
        record.reject(reason);
        record.set_close_reason(reason);
        Ok(reason)
    }

    /// Whose fault a failed exchange is: a request whose body was refused or broke off on its way did not fail at the other
    /// side. It is a denial only if nothing of it has got there.
    pub(super) fn record_failure(&self, record: &mut AttemptRecord, reason: Reason, meter: &RequestBodyMeter) -> Result<Reason, NoResponse> {
        // The gate reads ahead: what it refused may belong to a request that comes after this one.
        let gate_error = self.gate.as_ref().and_then(GateHandle::diagnostic).filter(|_| meter.is_aborted()).cloned();
        let Some(error) = gate_error.or_else(|| meter.rejection().map(RejectionDiagnostic::for_trailers)) else {
            match reason {
                Reason::BodyTimeout => record.reject(reason),
                Reason::CredentialUnavailable => {
                    record.reject(reason);
                    record.set_detail(credentials::InjectionError::ChunkSignatures.as_str());
                }
                _ if meter.is_aborted() => {
                    record.set_close_reason(Reason::Aborted);
                    return Err(NoResponse);
                }
                _ => record.fail(reason),
            }
            return Ok(reason);
        };
        self.violation_recorded.set(true);
        record.reject(Reason::Malformed);
        record.set_detail(error.reason.as_str());
        record.set_fault(error.text);
        record.set_close_reason(Reason::Malformed);
        Ok(Reason::Malformed)
    }

    /// What the gate refused and no request's record says yet.
    pub(super) fn unrecorded_violation(&self) -> Option<ProtocolViolation> {
        let gate = self.gate.as_ref().filter(|_| !self.violation_recorded.get())?;
        let error = gate.diagnostic()?.clone();
        Some(ProtocolViolation { detail: error.reason.as_str(), fault: Some(error), decision_id: gate.decision_id().map(str::to_owned) })
    }
}
