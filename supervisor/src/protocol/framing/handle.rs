//! What the services behind a gate may know about it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};
use std::sync::{Arc, OnceLock};

use super::{RejectionDiagnostic, RejectReason};

#[derive(Debug, Default)]
struct HandleState {
    rejection: AtomicU8,
    outbound_rejection: AtomicU8,
    unusable: AtomicBool,
    awaits_request_body: AtomicBool,
    write_count: AtomicU32,
    diagnostic: OnceLock<RejectionDiagnostic>,
    decision_id: OnceLock<String>,
}

/// A view of a [`super::io::GatedIo`] that is cheap to clone. It gives information, and changes nothing in the gate.
#[derive(Debug, Clone, Default)]
pub struct GateHandle(Arc<HandleState>);

impl GateHandle {
    /// Why bytes of the peer were refused, if they were.
    #[must_use]
    pub fn rejection(&self) -> Option<RejectReason> {
        RejectReason::from_u8(self.0.rejection.load(Relaxed))
    }

    /// The refusal in words, if the bytes came from a client.
    #[must_use]
    pub fn diagnostic(&self) -> Option<&RejectionDiagnostic> {
        self.0.diagnostic.get()
    }

    /// The decision id that the client was told with the refusal, if it was.
    #[must_use]
    pub fn decision_id(&self) -> Option<&str> {
        self.0.decision_id.get().map(String::as_str)
    }

    /// Why the gate refused bytes that this side wanted to send, if it did.
    #[must_use]
    pub fn outbound_rejection(&self) -> Option<RejectReason> {
        RejectReason::from_u8(self.0.outbound_rejection.load(Relaxed))
    }

    /// Whether the connection may carry another request: nothing was refused, no answer ended with the connection, and
    /// HTTP still goes on.
    #[must_use]
    pub fn is_reusable(&self) -> bool {
        !self.0.unusable.load(Relaxed)
    }

    /// Whether the rest of a request is still to come, and none follows it. An answer that begins now is the last one: what would
    /// come behind it may be of that request.
    #[must_use]
    pub fn awaits_request_body(&self) -> bool {
        self.0.awaits_request_body.load(Relaxed)
    }

    /// How often something was written to the peer. While it is the same, nothing more has left.
    #[must_use]
    pub fn write_count(&self) -> u32 {
        self.0.write_count.load(Relaxed)
    }

    /// Only the one writer of the connection calls this, so the count needs no atomic addition.
    pub(super) fn count_write(&self) {
        self.0.write_count.store(self.write_count().wrapping_add(1), Relaxed);
    }

    pub(super) fn set_rejection(&self, reason: RejectReason) {
        self.0.rejection.store(reason as u8, Relaxed);
        self.mark_unusable();
    }

    /// The first one stays.
    pub(super) fn set_diagnostic(&self, diagnostic: RejectionDiagnostic) {
        self.0.diagnostic.get_or_init(|| diagnostic);
    }

    pub(super) fn set_decision_id(&self, id: String) {
        self.0.decision_id.get_or_init(|| id);
    }

    pub(super) fn set_outbound_rejection(&self, reason: RejectReason) {
        self.0.outbound_rejection.store(reason as u8, Relaxed);
        self.mark_unusable();
    }

    pub(super) fn mark_unusable(&self) {
        self.0.unusable.store(true, Relaxed);
    }

    pub(super) fn set_awaits_request_body(&self, awaits_request_body: bool) {
        self.0.awaits_request_body.store(awaits_request_body, Relaxed);
    }
}
