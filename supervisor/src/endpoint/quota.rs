//! Limits how many connections to the other side (the app, or destinations) one caller may cause.
//!
//! A caller's connection takes one place in the budget, which pays for two descriptors: its own, and that of one
//! connection to the other side. An HTTP/2 caller may need more connections, and one that waits in a pool belongs to no
//! caller. So each connection to the other side has a [`Lease`], which says what pays for its descriptor:
//!
//! ```text
//! a caller's first connection ------> the caller's own place; when it waits in a pool: one of the endpoint's spares
//! all others, and shared (HTTP/2) --> one of the endpoint's spares, or else a place of the budget, or else refused
//! ```

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use super::{Endpoint, NoRoom};
use crate::limits::budget::Place;

/// What one caller's connection may open to the other side.
pub struct Quota {
    endpoint: Arc<Endpoint>,
    own_in_use: Cell<bool>,
}

/// The right to one connection to the other side; given back when dropped.
pub struct Lease(ChargedTo);

/// One lease with two holders: the user of the connection, and the task that runs it. It is given back when both are
/// gone, since only then is the descriptor closed. What pays for it may change before that ([`SharedLease::idle`]).
#[derive(Clone)]
pub struct SharedLease(Rc<RefCell<Option<Lease>>>);

/// One of an endpoint's spare descriptors; given back when dropped.
pub(super) struct Spare(Arc<Endpoint>);

enum ChargedTo {
    Caller(Rc<Quota>),
    Spare(#[allow(dead_code, reason = "held for its Drop")] Spare),
    Place(Arc<Endpoint>, Place),
}

impl Quota {
    /// For a caller's connection that has its place in the budget.
    #[must_use]
    pub fn new(endpoint: &Arc<Endpoint>) -> Rc<Self> {
        Rc::new(Self { endpoint: Arc::clone(endpoint), own_in_use: Cell::new(false) })
    }

    /// Takes a lease for a connection that ends with its exchange, unless a pool takes it.
    ///
    /// # Errors
    /// When both the endpoint's part of the budget and the part that all endpoints share are used up.
    pub fn take(self: &Rc<Self>) -> Result<Lease, NoRoom> {
        if self.own_in_use.replace(true) {
            return self.take_shared();
        }
        Ok(Lease(ChargedTo::Caller(Rc::clone(self))))
    }

    /// Takes a lease for a connection that may outlast the caller's connection.
    ///
    /// # Errors
    /// As [`Quota::take`].
    pub fn take_shared(&self) -> Result<Lease, NoRoom> {
        if let Some(spare) = Spare::take(&self.endpoint) {
            return Ok(Lease(ChargedTo::Spare(spare)));
        }
        let place = self.endpoint.share.take().ok_or(NoRoom::Process)?;
        Ok(Lease(ChargedTo::Place(Arc::clone(&self.endpoint), place)))
    }
}

impl Lease {
    /// Charges the lease to the endpoint's spares: the connection is idle from now on.
    ///
    /// # Errors
    /// The unchanged lease, when no spare is left: the connection must be closed.
    pub fn idle(self) -> Result<Self, Self> {
        let spare = match &self.0 {
            ChargedTo::Spare(_) => return Ok(self),
            ChargedTo::Caller(quota) => Spare::take(&quota.endpoint),
            ChargedTo::Place(endpoint, _) => Spare::take(endpoint),
        };
        spare.map(|spare| Self(ChargedTo::Spare(spare))).ok_or(self)
    }

    /// Charges the lease to the endpoint: the connection turned out to be shared, and may outlast the caller's.
    ///
    /// # Errors
    /// As [`Quota::take`].
    pub fn into_shared(self) -> Result<Self, NoRoom> {
        match &self.0 {
            ChargedTo::Caller(quota) => quota.take_shared(),
            ChargedTo::Spare(_) | ChargedTo::Place(..) => Ok(self),
        }
    }
}

impl SharedLease {
    /// Shares a lease; each clone is one more holder.
    #[must_use]
    pub fn new(lease: Lease) -> Self {
        Self(Rc::new(RefCell::new(Some(lease))))
    }

    /// Whether the caller's own place pays for the lease.
    #[must_use]
    pub fn is_callers(&self) -> bool {
        matches!(&*self.0.borrow(), Some(Lease(ChargedTo::Caller(_))))
    }

    /// As [`Lease::idle`]; false when the connection must be closed.
    #[must_use]
    pub fn idle(&self) -> bool {
        let idle = self.0.take().map(Lease::idle);
        let is_idle = matches!(idle, Some(Ok(_)));
        self.0.replace(idle.map(|idle| idle.unwrap_or_else(|lease| lease)));
        is_idle
    }
}

impl Spare {
    /// A spare descriptor, if the endpoint has any left.
    pub(super) fn take(endpoint: &Arc<Endpoint>) -> Option<Self> {
        endpoint.share.take_spare().then(|| Self(Arc::clone(endpoint)))
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        self.0.share.give_back_spare();
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        match &self.0 {
            ChargedTo::Caller(quota) => quota.own_in_use.set(false),
            ChargedTo::Spare(_) => {}
            ChargedTo::Place(endpoint, place) => endpoint.share.give_back(*place),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::EndpointSpec;
    use crate::endpoint::table::tests::endpoint;
    use crate::limits::budget::Budget;

    /// An endpoint with 12 places and 4 spares.
    fn alone() -> Arc<Endpoint> {
        let budget = Budget::of(32, usize::MAX);
        Endpoint::within(&budget, EndpointSpec::clone(&endpoint("a", "10.0.0.1", 3).spec()))
    }

    fn all(quota: &Rc<Quota>) -> Vec<Lease> {
        std::iter::from_fn(|| quota.take().ok()).collect()
    }

    #[test]
    fn what_one_caller_opens_is_bounded_by_its_endpoints_part_and_comes_back() {
        let endpoint = alone();
        let quota = Quota::new(&endpoint);
        let held = all(&quota);
        assert_eq!(held.len(), 1 + 4 + 12);
        assert!(endpoint.take_connection().is_err(), "the places are used up");
        assert_eq!(all(&Quota::new(&endpoint)).len(), 1, "what comes with a caller's own place");
        drop(held);
        assert!(endpoint.take_connection().is_ok());
        assert_eq!(all(&quota).len(), 17);
    }

    #[test]
    fn what_is_kept_with_a_connection_is_given_back_with_it_whoever_used_it() {
        let endpoint = alone();
        let quota = Quota::new(&endpoint);
        let (used, connection) = {
            let kept = SharedLease::new(quota.take().expect("its own"));
            (kept.clone(), kept)
        };
        drop(used);
        assert!(quota.own_in_use.get(), "the connection is not closed yet");
        assert!(connection.idle() && !quota.own_in_use.get(), "a spare now");
        let others: Vec<_> = (0..3).map(|_| Spare::take(&endpoint).expect("a spare")).collect();
        assert!(Spare::take(&endpoint).is_none());
        let second = SharedLease::new(quota.take().expect("its own"));
        assert!(!second.idle() && quota.own_in_use.get(), "no spare is left: closed, and counted until then");
        drop((others, connection, second));
        assert!(Spare::take(&endpoint).is_some() && !quota.own_in_use.get());
    }

    #[test]
    fn what_waits_in_a_pool_takes_no_place_of_a_caller() {
        let endpoint = alone();
        let idle: Vec<_> = all(&Quota::new(&endpoint)).into_iter().filter_map(|held| held.idle().ok()).collect();
        assert_eq!(idle.len(), 4, "the spares");
        let callers: Vec<_> = std::iter::from_fn(|| endpoint.take_connection().ok()).collect();
        assert_eq!(callers.len(), 12);
        assert!(Quota::new(&endpoint).take().is_ok_and(|held| held.into_shared().is_err()));
    }
}
