//! The lifetime of a forwarded HTTP request, for both directions and every pair of HTTP versions.
//!
//! An [`Exchange`] starts before the first byte is sent, and ends with the response. While it exists, its connection
//! re-authorizes it on each policy change and its record is unwritten. Once it has ended, its request body yields
//! nothing more, whichever task holds it.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use nova_audit::Reason;

use super::body::RequestBodyMeter;
use super::interim::InterimResponses;
use super::limits::BodyRules;
use super::timer::ConnectionTimer;
use crate::audit::Record;

/// The owner of a forwarded request. Dropping it ends the upload and writes the record.
pub(crate) struct Exchange {
    scope: Scope,
    record: Rc<RefCell<Record>>,
}

/// The part of an [`Exchange`] that ends it on drop.
struct Scope {
    in_flight: Rc<InFlight>,
    request: Rc<RequestBodyMeter>,
    record: Rc<RefCell<Record>>,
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
        Self { scope: Scope { in_flight, request, record: Rc::clone(&record) }, record }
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

        Rc::into_inner(record).expect("only the scope shares the record").into_inner()
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        let uploaded = self.request.close();
        self.record.borrow_mut().add_bytes(uploaded, 0);
        self.in_flight.is_active.set(false);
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
