//! The lifetime of a forwarded HTTP request, for both directions and every pair of HTTP versions.
//!
//! An [`Exchange`] starts before the first byte is sent, and ends once both the request and the response have, or
//! either has failed. While it exists, its connection re-authorizes it on each policy change and its record is
//! unwritten. Once it has ended, its request body yields nothing more, whichever task holds it.
//!
//! A peer decides how long an exchange lasts, and whether its task is polled at all. The thread's tick therefore logs
//! those that are still in progress after [`OPEN_DELAY`].

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_audit::Reason;
use slab::Slab;

use super::interim::InterimResponses;
use super::limits::BodyRules;
use super::meter::RequestBodyMeter;
use super::registry::{ConnectionInfo, ConnectionRegistry, RegistrationGuard};
use super::timer::ConnectionTimer;
use crate::audit::{AuditEvent, Record};
use crate::limits::memory::uncharged;

/// The age at which a request gets an `open` record. Faster requests, which are most, have only their final record.
const OPEN_DELAY: Duration = Duration::from_secs(1);
/// Maximum characters of a path in the list of connections.
const MAX_LISTED_PATH_LEN: usize = 100;

thread_local! {
    static ACTIVE: RefCell<Slab<ActiveExchange>> = const { RefCell::new(Slab::new()) };
}

/// The owner of a forwarded request. Dropping it ends the upload and writes the record.
pub(crate) struct Exchange {
    scope: Scope,
    record: Rc<RefCell<Record>>,
}

/// The part of an [`Exchange`] that ends it on drop.
struct Scope {
    in_flight: Rc<InFlight>,
    request: Rc<RequestBodyMeter>,
    /// The exchange's position in [`ACTIVE`].
    key: usize,
}

struct ActiveExchange {
    record: Rc<RefCell<Record>>,
    /// Set once the exchange has reached [`OPEN_DELAY`].
    registration: Option<RegistrationGuard>,
}

/// The state that a client connection or stream shares with its current exchange.
#[derive(Default)]
pub(crate) struct InFlight {
    is_active: Cell<bool>,
    abort_reason: Cell<Option<Reason>>,
    response_rules: Option<BodyRules>,
    interims: InterimResponses,
    pub(crate) timer: ConnectionTimer,
}

impl Exchange {
    /// Starts the exchange whose request body reports to `request`.
    pub(crate) fn start(in_flight: Rc<InFlight>, request: Rc<RequestBodyMeter>, record: Record) -> Self {
        in_flight.is_active.set(true);
        in_flight.interims.reset();

        let record = Rc::new(RefCell::new(record));
        let active = ActiveExchange { record: Rc::clone(&record), registration: None };
        let key = ACTIVE.with_borrow_mut(|exchanges| uncharged(|| exchanges.insert(active)));

        Self { scope: Scope { in_flight, request, key }, record }
    }

    pub(crate) fn record(&self) -> RefMut<'_, Record> {
        self.record.borrow_mut()
    }

    pub(crate) fn request(&self) -> &RequestBodyMeter {
        &self.scope.request
    }

    pub(crate) fn in_flight(&self) -> &InFlight {
        &self.scope.in_flight
    }

    /// Ends the exchange, and returns its record for the caller to complete.
    pub(crate) fn end(self) -> Record {
        let Self { scope, record } = self;
        drop(scope);

        Rc::into_inner(record).expect("the scope has released the only other reference").into_inner()
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        let uploaded = self.request.close();
        self.in_flight.is_active.set(false);

        let active = ACTIVE.with_borrow_mut(|exchanges| exchanges.remove(self.key));
        active.record.borrow_mut().add_bytes(uploaded, 0);
    }
}

/// Writes an `open` record for each exchange of this thread that has reached [`OPEN_DELAY`], and lists it in `registry`.
pub(crate) fn log_slow_exchanges(registry: &Arc<ConnectionRegistry>) {
    let now = Instant::now();

    ACTIVE.with_borrow_mut(|exchanges| {
        for (_, exchange) in exchanges.iter_mut().filter(|(_, exchange)| exchange.registration.is_none()) {
            // A dial borrows the record. That request has not been sent, or was logged before its retry.
            let Ok(mut record) = exchange.record.try_borrow_mut() else { continue };
            if now < record.start_time() + OPEN_DELAY {
                continue;
            }

            record.write_in_progress();
            exchange.registration = Some(registry.register(describe(record.event(), record.start_time())));
        }

        if exchanges.is_empty() {
            *exchanges = Slab::new();
        }
    });
}

fn describe(event: &AuditEvent, opened_at: Instant) -> ConnectionInfo {
    let peer = match (&event.peer, event.src) {
        (Some(identity), _) => identity.to_string(),
        (None, Some(addr)) => addr.to_string(),
        (None, None) => "guest".to_owned(),
    };

    let AuditEvent { method, dest, path, .. } = event;
    ConnectionInfo {
        decision_id: event.decision_id.to_string(),
        direction: event.direction,
        workload: event.endpoint.workload.key(),
        peer,
        target: format!("{method} {}:{}{path:.MAX_LISTED_PATH_LEN$}", dest.host, dest.port),
        opened_at,
    }
}

impl InFlight {
    /// Creates the state for a connection whose response bodies are subject to `rules`.
    pub(crate) fn with_response_rules(rules: BodyRules) -> Self {
        Self { response_rules: Some(rules), ..Self::default() }
    }

    pub(super) fn response_rules(&self) -> Option<&BodyRules> {
        self.response_rules.as_ref()
    }

    /// Returns how long the upstream may take to send response headers.
    pub(crate) fn response_timeout(&self) -> Duration {
        self.response_rules().and_then(BodyRules::timeout).unwrap_or(Duration::MAX)
    }

    /// Returns the interim (1xx) responses of the current exchange.
    pub(crate) fn interims(&self) -> &InterimResponses {
        &self.interims
    }

    /// Returns whether an [`Exchange`] exists.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// Records that the connection is about to be aborted for `reason`.
    pub(crate) fn abort(&self, reason: Reason) {
        self.abort_reason.set(Some(reason));
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.abort_reason.get().is_some()
    }

    /// Returns why the exchange was aborted, unless its own connection closed or was reset.
    pub(crate) fn aborted_by(&self) -> Option<Reason> {
        self.abort_reason.get().filter(|reason| !matches!(reason, Reason::Done | Reason::Reset))
    }

    /// Returns the close reason of an incomplete response, which counts as aborted even if the connection closed cleanly.
    pub(super) fn incomplete_reason(&self) -> Reason {
        self.abort_reason.get().filter(|reason| *reason != Reason::Done).unwrap_or(Reason::Aborted)
    }

    #[cfg(test)]
    pub(crate) fn set_active(&self, is_active: bool) {
        self.is_active.set(is_active);
    }
}
