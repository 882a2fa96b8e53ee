//! Validator state that is visible to the services behind it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};
use std::sync::{Arc, OnceLock};

use crate::{RejectReason, RejectionDiagnostic};

#[derive(Debug, Default)]
struct HandleState {
    rejection: AtomicU8,
    outbound_rejection: AtomicU8,
    unusable: AtomicBool,
    awaits_request_body: AtomicBool,
    is_idle: AtomicBool,
    lingers_long: AtomicBool,
    is_request_sent: AtomicBool,
    has_peer_stopped_reading: AtomicBool,
    write_count: AtomicU32,
    diagnostic: OnceLock<RejectionDiagnostic>,
    decision_id: OnceLock<String>,
}

/// A cheaply cloneable view of a [`super::io::ValidatedIo`].
#[derive(Debug, Clone, Default)]
pub struct ValidatorHandle(Arc<HandleState>);

impl ValidatorHandle {
    /// Returns why the peer's input was rejected, if it was.
    #[inline]
    pub fn rejection(&self) -> Option<RejectReason> {
        RejectReason::from_repr(self.0.rejection.load(Relaxed))
    }

    /// Returns the diagnostic for rejected client input.
    pub fn diagnostic(&self) -> Option<&RejectionDiagnostic> {
        self.0.diagnostic.get()
    }

    /// Returns the decision ID sent to the client in the rejection response, if one was sent.
    pub fn decision_id(&self) -> Option<&str> {
        self.0.decision_id.get().map(String::as_str)
    }

    /// Returns why our own output was rejected, if it was.
    #[inline]
    pub fn outbound_rejection(&self) -> Option<RejectReason> {
        RejectReason::from_repr(self.0.outbound_rejection.load(Relaxed))
    }

    /// Returns whether the connection can carry another request: nothing was rejected, no response was close-delimited,
    /// and the protocol has not been switched.
    #[inline]
    pub fn is_reusable(&self) -> bool {
        !self.0.unusable.load(Relaxed)
    }

    /// Returns whether the only outstanding request is still being received.
    ///
    /// Unless the rest of that request is going to be read, a response that starts now must be the connection's last.
    #[inline]
    pub fn awaits_request_body(&self) -> bool {
        self.0.awaits_request_body.load(Relaxed)
    }

    /// Returns whether every exchange is complete and flushed, and the reader is waiting for the next message.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.0.is_idle.load(Relaxed)
    }

    #[inline]
    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.0.is_idle.store(is_idle, Relaxed);
    }

    /// Returns whether the last request to a server has been written and flushed to its end.
    #[inline]
    pub fn is_request_sent(&self) -> bool {
        self.0.is_request_sent.load(Relaxed)
    }

    #[inline]
    pub(crate) fn set_request_sent(&self, is_sent: bool) {
        self.0.is_request_sent.store(is_sent, Relaxed);
    }

    /// Returns whether a write to a server has failed, so that further output is discarded.
    #[inline]
    pub fn has_peer_stopped_reading(&self) -> bool {
        self.0.has_peer_stopped_reading.load(Relaxed)
    }

    pub(crate) fn mark_peer_stopped_reading(&self) {
        self.0.has_peer_stopped_reading.store(true, Relaxed);
        self.mark_unusable();
    }

    /// Sets whether a client may finish sending its body before the connection closes, as it could without a proxy.
    /// Many clients read no response before that. Enable this only for a request that was allowed.
    pub fn set_long_lingering_close(&self, is_long: bool) {
        self.0.lingers_long.store(is_long, Relaxed);
    }

    pub(crate) fn lingers_long(&self) -> bool {
        self.0.lingers_long.load(Relaxed)
    }

    /// Returns the number of writes to the peer. If it is unchanged, nothing new has been sent.
    #[inline]
    pub fn write_count(&self) -> u32 {
        self.0.write_count.load(Relaxed)
    }

    /// Called only by the connection's single writer, so no atomic increment is needed.
    #[inline]
    pub(crate) fn count_write(&self) {
        self.0.write_count.store(self.write_count().wrapping_add(1), Relaxed);
    }

    pub(crate) fn set_rejection(&self, reason: RejectReason) {
        self.0.rejection.store(reason as u8, Relaxed);
        self.mark_unusable();
    }

    /// Stores `diagnostic` unless one is already set.
    pub(crate) fn set_diagnostic(&self, diagnostic: RejectionDiagnostic) {
        self.0.diagnostic.get_or_init(|| diagnostic);
    }

    pub(crate) fn set_decision_id(&self, id: String) {
        self.0.decision_id.get_or_init(|| id);
    }

    pub(crate) fn set_outbound_rejection(&self, reason: RejectReason) {
        self.0.outbound_rejection.store(reason as u8, Relaxed);
        self.mark_unusable();
    }

    pub(crate) fn mark_unusable(&self) {
        self.0.unusable.store(true, Relaxed);
    }

    #[inline]
    pub(crate) fn set_awaits_request_body(&self, awaits_request_body: bool) {
        self.0.awaits_request_body.store(awaits_request_body, Relaxed);
    }
}
