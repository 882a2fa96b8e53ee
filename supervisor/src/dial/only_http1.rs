//! Hosts outside whose HTTP/2 does not work: they agree on it, and then answer in a way that no client takes, such as
//! with fields of HTTP/1.1 in their heads. For a while only HTTP/1.1 is offered to them.
//!
//! Each pod finds that out for itself: what one app has a host answer must not change the calls of another.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use nova_proto::ids::PodUid;

/// How long a host is remembered: it may be mended.
const FALLBACK_TTL: Duration = Duration::from_mins(10);

/// What a thread has found out.
#[derive(Default)]
pub(super) struct Http1FallbackCache(RefCell<HashMap<FallbackKey, Http1Fallback>>);

/// Who has found it out, and of which host and port.
type FallbackKey = (PodUid, Box<str>, u16);

/// Until when HTTP/2 is taken as not working with one host.
#[derive(Clone, Default)]
pub(super) struct Http1Fallback(Rc<Cell<Option<Instant>>>);

impl Http1Fallback {
    /// Notes that HTTP/2 does not work with the host.
    pub(super) fn activate(&self) {
        self.0.set(Some(Instant::now() + FALLBACK_TTL));
    }

    /// Forgets it: a host that speaks no HTTP/1.1 either is better asked in the version that it knows.
    pub(super) fn clear(&self) {
        self.0.set(None);
    }

    pub(super) fn is_active(&self) -> bool {
        self.0.get().is_some_and(|until| Instant::now() < until)
    }
}

impl Http1FallbackCache {
    /// The finding of a pod about a host, to be noted or looked at.
    pub(super) fn entry(&self, pod: &PodUid, host: &str, port: u16) -> Http1Fallback {
        self.0.borrow_mut().entry((pod.clone(), host.into(), port)).or_default().clone()
    }

    /// Forgets expired findings about hosts that nobody calls.
    pub(super) fn tick(&self) {
        self.0.borrow_mut().retain(|_, fallback| Rc::strong_count(&fallback.0) > 1 || fallback.is_active());
    }
}
