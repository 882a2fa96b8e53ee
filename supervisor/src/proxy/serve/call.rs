//! The state of an exchange while it goes on.

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

use http::StatusCode;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::Notify;

use super::{Refused, Side};
use crate::audit::{Sent, Tried};
use crate::authz::Permit;
use crate::conn::body::{InFlight, Meter};
use crate::credentials;
use crate::net::stream::Prefixed;
use crate::protocol::framing::io::GatedIo;
use crate::protocol::framing::{Fault, GateHandle};
use crate::reason::Reason;

/// The request ends without an answer: its caller has gone in the middle of it, or reads the end itself. A connection of HTTP/1 ends
/// with it, and a stream of HTTP/2 is reset.
#[derive(Debug, thiserror::Error)]
#[error("the request ends without an answer")]
pub struct NoAnswer;

/// The exchange of an HTTP/2 stream, or one exchange after the other of an HTTP/1 connection.
#[derive(Default)]
pub struct Call {
    permit: RefCell<Option<Permit>>,
    /// Whether an answer is on its way.
    pub(super) in_flight: Rc<InFlight>,
    /// The connection must end: each answer from now on is its last.
    is_leaving: Cell<bool>,
    /// Knows why bytes were refused; `None` for HTTP/2.
    gate: Option<GateHandle>,
    /// The gate refused the body of a request, and that request's record says so.
    refusal_recorded: Cell<bool>,
    /// Tells a stream of HTTP/2 to end.
    pub(super) cut: Notify,
    /// Set when the other side has left HTTP: what goes on once the caller has its 101.
    pub(super) switched: RefCell<Option<Switched>>,
    /// The caller's connection, when its last request asked to leave HTTP and may not.
    unwanted: RefCell<Option<OnUpgrade>>,
}

/// The other side has switched; the caller's side comes when hyper has written the 101.
pub(super) struct Switched {
    pub(super) caller: OnUpgrade,
    pub(super) callee: Prefixed,
    pub(super) permit: Permit,
    pub(super) record: Sent,
}

impl Switched {
    /// Gives the WebSocket up before its caller could use it.
    pub(super) async fn give_up(mut self, reason: Reason) {
        self.record.close(reason);
        self.callee.abort().await;
    }
}

impl Call {
    pub(super) fn new(side: &impl Side, gate: Option<GateHandle>) -> Self {
        Self { in_flight: Rc::new(InFlight::with_answers(side.bounds().answers.clone())), gate, ..Self::default() }
    }

    /// A request was granted: it rests on this permit while it goes on.
    pub fn granted(&self, permit: &Permit) {
        self.permit.replace(Some(permit.clone()));
    }

    /// The next answer shall be the last one of its connection.
    pub(super) fn leave(&self) {
        self.is_leaving.set(true);
    }

    /// Whether an answer that begins now shall say that it is the last one of its connection. A caller who reads that stops sending, so one
    /// that says yes does not say it while the rest of its request is still to come.
    pub(super) fn is_at_its_last(&self, status: StatusCode) -> bool {
        self.is_leaving.get() || !status.is_success() && self.gate.as_ref().is_some_and(GateHandle::awaits_rest)
    }

    /// A request asked to leave HTTP and may not: hyper hands its connection out instead of closing it.
    pub fn keep_unwanted(&self, handed_out: OnUpgrade) {
        self.unwanted.replace(Some(handed_out));
    }

    /// Ends a connection that hyper handed out although its caller may not leave HTTP: a plain drop could reset the last answer
    /// away. Part of the connection's own task, which keeps its place until the descriptor is gone.
    pub(super) async fn end_gently(&self) {
        let Some(handed_out) = self.unwanted.take() else { return };
        let Ok(upgraded) = handed_out.await else { return };
        if let Ok(parts) = upgraded.downcast::<TokioIo<GatedIo<Prefixed>>>() {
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
    pub(super) fn permit_in_use(&self) -> Option<Ref<'_, Permit>> {
        let permit = self.in_flight.is_active().then(|| self.permit.borrow())?;
        Ref::filter_map(permit, Option::as_ref).ok()
    }

    /// Ends the exchange now, for this reason.
    pub(super) fn cut(&self, reason: Reason) {
        self.in_flight.cut(reason);
        self.cut.notify_one();
    }

    /// Why a request did not go: its body broke off while it was read here, or it was refused.
    pub(super) fn unsent(&self, record: &mut Tried, reason: Reason, meter: &Meter) -> Result<Reason, NoAnswer> {
        if meter.broke_off() {
            return self.blame(record, reason, meter);
        }
        record.refuse(reason);
        record.close(reason);
        Ok(reason)
    }

    /// Whose fault a failed exchange is: a request whose body was refused or broke off on its way did not fail at the other
    /// side. It is a denial only if nothing of it has got there.
    pub(super) fn blame(&self, record: &mut Tried, reason: Reason, meter: &Meter) -> Result<Reason, NoAnswer> {
        // The gate reads ahead: what it refused may belong to a request that comes after this one.
        let by_gate = self.gate.as_ref().and_then(GateHandle::fault).filter(|_| meter.broke_off()).cloned();
        let Some(refused) = by_gate.or_else(|| meter.refusal().map(Fault::of_trailers)) else {
            match reason {
                Reason::BodyTimeout => record.refuse(reason),
                Reason::CredentialUnavailable => {
                    record.refuse(reason);
                    record.detail(credentials::Fault::ChunkSignatures.as_str());
                }
                _ if meter.broke_off() => {
                    record.close(Reason::Aborted);
                    return Err(NoAnswer);
                }
                _ => record.fail(reason),
            }
            return Ok(reason);
        };
        self.refusal_recorded.set(true);
        record.refuse(Reason::Malformed);
        record.detail(refused.refusal.as_str());
        record.fault(refused.text);
        record.close(Reason::Malformed);
        Ok(Reason::Malformed)
    }

    /// What the gate refused and no request's record says yet.
    pub(super) fn unrecorded_refusal(&self) -> Option<Refused> {
        let gate = self.gate.as_ref().filter(|_| !self.refusal_recorded.get())?;
        let fault = gate.fault()?.clone();
        Some(Refused { detail: fault.refusal.as_str(), fault: Some(fault), told: gate.told().map(str::to_owned) })
    }
}
