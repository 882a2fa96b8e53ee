//! Tracks external hosts with broken HTTP/2. These negotiate it but then send responses that no client accepts, for
//! example with HTTP/1.1 connection headers. Only HTTP/1.1 is offered to them for a while.
//!
//! The state is per pod, so that a response provoked by one app cannot affect another app's requests.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use nova_proto::ids::PodUid;

/// How long to avoid HTTP/2 before retrying it, in case the host has been fixed.
const FALLBACK_TTL: Duration = Duration::from_mins(10);

/// The fallback state of one thread.
#[derive(Default)]
pub(super) struct Http1FallbackCache(RefCell<HashMap<FallbackKey, Http1Fallback>>);

/// Pod, host and port.
type FallbackKey = (PodUid, Box<str>, u16);

/// The time until which HTTP/2 is avoided for one host.
#[derive(Clone, Default)]
pub(super) struct Http1Fallback(Rc<Cell<Option<Instant>>>);

impl Http1Fallback {
    /// Records that HTTP/2 does not work with the host.
    pub(super) fn activate(&self) {
        self.0.set(Some(Instant::now() + FALLBACK_TTL));
    }

    /// Ends the fallback. If HTTP/1.1 fails too, the host's preferred version is the better choice.
    pub(super) fn clear(&self) {
        self.0.set(None);
    }

    pub(super) fn is_active(&self) -> bool {
        self.0.get().is_some_and(|until| Instant::now() < until)
    }
}

impl Http1FallbackCache {
    /// Returns the pod's fallback state for a host, creating it if needed.
    pub(super) fn entry(&self, pod: &PodUid, host: &str, port: u16) -> Http1Fallback {
        self.0.borrow_mut().entry((pod.clone(), host.into(), port)).or_default().clone()
    }

    /// Removes expired entries that are no longer referenced.
    pub(super) fn tick(&self) {
        self.0.borrow_mut().retain(|_, fallback| Rc::strong_count(&fallback.0) > 1 || fallback.is_active());
    }
}
