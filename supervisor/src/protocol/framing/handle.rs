//! What the services behind a gate may know about it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};
use std::sync::{Arc, OnceLock};

use super::{Fault, Refusal};

#[derive(Debug, Default)]
struct Shared {
    refusal: AtomicU8,
    sent: AtomicU8,
    spent: AtomicBool,
    awaits_rest: AtomicBool,
    writes: AtomicU32,
    fault: OnceLock<Fault>,
    told: OnceLock<String>,
}

/// A view of a [`super::io::GatedIo`] that is cheap to clone. It gives information, and changes nothing in the gate.
#[derive(Debug, Clone, Default)]
pub struct GateHandle(Arc<Shared>);

impl GateHandle {
    /// Why bytes of the peer were refused, if they were.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        Refusal::from_number(self.0.refusal.load(Relaxed))
    }

    /// The refusal in words, if the bytes came from a client.
    #[must_use]
    pub fn fault(&self) -> Option<&Fault> {
        self.0.fault.get()
    }

    /// The decision id that the client was told with the refusal, if it was.
    #[must_use]
    pub fn told(&self) -> Option<&str> {
        self.0.told.get().map(String::as_str)
    }

    /// Why the gate refused bytes that this side wanted to send, if it did.
    #[must_use]
    pub fn sent_refusal(&self) -> Option<Refusal> {
        Refusal::from_number(self.0.sent.load(Relaxed))
    }

    /// Whether the connection may carry another request: nothing was refused, no answer ended with the connection, and
    /// HTTP still goes on.
    #[must_use]
    pub fn is_reusable(&self) -> bool {
        !self.0.spent.load(Relaxed)
    }

    /// Whether the rest of a request is still to come, and none follows it. An answer that begins now is the last one: what would
    /// come behind it may be of that request.
    #[must_use]
    pub fn awaits_rest(&self) -> bool {
        self.0.awaits_rest.load(Relaxed)
    }

    /// How often something was written to the peer. While it is the same, nothing more has left.
    #[must_use]
    pub fn writes(&self) -> u32 {
        self.0.writes.load(Relaxed)
    }

    /// Only the one writer of the connection calls this, so the count needs no atomic addition.
    pub(super) fn count_write(&self) {
        self.0.writes.store(self.writes().wrapping_add(1), Relaxed);
    }

    pub(super) fn set_refusal(&self, refusal: Refusal) {
        self.0.refusal.store(refusal as u8, Relaxed);
        self.set_spent();
    }

    /// The first one stays.
    pub(super) fn set_fault(&self, fault: Fault) {
        self.0.fault.get_or_init(|| fault);
    }

    pub(super) fn set_told(&self, id: String) {
        self.0.told.get_or_init(|| id);
    }

    pub(super) fn set_sent_refusal(&self, refusal: Refusal) {
        self.0.sent.store(refusal as u8, Relaxed);
        self.set_spent();
    }

    pub(super) fn set_spent(&self) {
        self.0.spent.store(true, Relaxed);
    }

    pub(super) fn set_awaits_rest(&self, awaits_rest: bool) {
        self.0.awaits_rest.store(awaits_rest, Relaxed);
    }
}
