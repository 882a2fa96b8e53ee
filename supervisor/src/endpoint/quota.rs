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

use super::{Endpoint, AdmissionError};
use crate::limits::budget::BudgetPool;

/// What one caller's connection may open to the other side.
pub struct UpstreamQuota {
    endpoint: Arc<Endpoint>,
    admission_in_use: Cell<bool>,
}

/// The right to one connection to the other side; given back when dropped.
pub struct Lease(ChargedTo);

/// One lease with two holders: the user of the connection, and the task that runs it. It is given back when both are
/// gone, since only then is the descriptor closed. What pays for it may change before that ([`SharedLease::idle`]).
#[derive(Clone)]
pub struct SharedLease(Rc<RefCell<Option<Lease>>>);

/// One of an endpoint's spare descriptors; given back when dropped.
pub(super) struct SpareDescriptor(Arc<Endpoint>);

enum ChargedTo {
    Client(Rc<UpstreamQuota>),
    Spare(#[allow(dead_code, reason = "held for its Drop")] SpareDescriptor),
    Budget(Arc<Endpoint>, BudgetPool),
}

impl UpstreamQuota {
    /// For a caller's connection that has its place in the budget.
    #[must_use]
    pub fn new(endpoint: &Arc<Endpoint>) -> Rc<Self> {
        Rc::new(Self { endpoint: Arc::clone(endpoint), admission_in_use: Cell::new(false) })
    }

    /// Takes a lease for a connection that ends with its exchange, unless a pool takes it.
    ///
    /// # Errors
    /// When both the endpoint's part of the budget and the part that all endpoints share are used up.
    pub fn acquire(self: &Rc<Self>) -> Result<Lease, AdmissionError> {
        if self.admission_in_use.replace(true) {
            return self.acquire_shared();
        }
        Ok(Lease(ChargedTo::Client(Rc::clone(self))))
    }

    /// Takes a lease for a connection that may outlast the caller's connection.
    ///
    /// # Errors
    /// As [`Quota::take`].
    pub fn acquire_shared(&self) -> Result<Lease, AdmissionError> {
        if let Some(spare) = SpareDescriptor::try_acquire(&self.endpoint) {
            return Ok(Lease(ChargedTo::Spare(spare)));
        }
        let pool = self.endpoint.share.try_acquire().ok_or(AdmissionError::Process)?;
        Ok(Lease(ChargedTo::Budget(Arc::clone(&self.endpoint), pool)))
    }
}

impl Lease {
    /// Charges the lease to the endpoint's spares: the connection is idle from now on.
    ///
    /// # Errors
    /// The unchanged lease, when no spare is left: the connection must be closed.
    pub fn into_idle(self) -> Result<Self, Self> {
        let spare = match &self.0 {
            ChargedTo::Spare(_) => return Ok(self),
            ChargedTo::Client(quota) => SpareDescriptor::try_acquire(&quota.endpoint),
            ChargedTo::Budget(endpoint, _) => SpareDescriptor::try_acquire(endpoint),
        };
        spare.map(|spare| Self(ChargedTo::Spare(spare))).ok_or(self)
    }

    /// Charges the lease to the endpoint: the connection turned out to be shared, and may outlast the caller's.
    ///
    /// # Errors
    /// As [`Quota::take`].
    pub fn into_shared(self) -> Result<Self, AdmissionError> {
        match &self.0 {
            ChargedTo::Client(quota) => quota.acquire_shared(),
            ChargedTo::Spare(_) | ChargedTo::Budget(..) => Ok(self),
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
    pub fn is_charged_to_client(&self) -> bool {
        matches!(&*self.0.borrow(), Some(Lease(ChargedTo::Client(_))))
    }

    /// As [`Lease::idle`]; false when the connection must be closed.
    #[must_use]
    pub fn mark_idle(&self) -> bool {
        let result = self.0.take().map(Lease::into_idle);
        let is_idle = matches!(result, Some(Ok(_)));
        self.0.replace(result.map(|result| result.unwrap_or_else(|lease| lease)));
        is_idle
    }
}

impl SpareDescriptor {
    /// A spare descriptor, if the endpoint has any left.
    pub(super) fn try_acquire(endpoint: &Arc<Endpoint>) -> Option<Self> {
        endpoint.share.try_acquire_spare().then(|| Self(Arc::clone(endpoint)))
    }
}

impl Drop for SpareDescriptor {
    fn drop(&mut self) {
        self.0.share.release_spare();
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        match &self.0 {
            ChargedTo::Client(quota) => quota.admission_in_use.set(false),
            ChargedTo::Spare(_) => {}
            ChargedTo::Budget(endpoint, pool) => endpoint.share.release(*pool),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::EndpointSpec;
    use crate::endpoint::table::tests::endpoint;
    use crate::limits::budget::ConnectionBudget;

    /// An endpoint with 12 places and 4 spares.
    fn small_endpoint() -> Arc<Endpoint> {
        let budget = ConnectionBudget::from_limits(32, usize::MAX);
        Endpoint::with_budget(&budget, EndpointSpec::clone(&endpoint("a", "10.0.0.1", 3).spec()))
    }

    fn acquire_all(quota: &Rc<UpstreamQuota>) -> Vec<Lease> {
        std::iter::from_fn(|| quota.acquire().ok()).collect()
    }

    #[test]
    fn bounds_and_releases_leases() {
        let endpoint = small_endpoint();
        let quota = UpstreamQuota::new(&endpoint);
        let held = acquire_all(&quota);
        assert_eq!(held.len(), 1 + 4 + 12);
        assert!(endpoint.try_admit().is_err(), "the places are used up");
        assert_eq!(acquire_all(&UpstreamQuota::new(&endpoint)).len(), 1, "what comes with a caller's own place");
        drop(held);
        assert!(endpoint.try_admit().is_ok());
        assert_eq!(acquire_all(&quota).len(), 17);
    }

    #[test]
    fn releases_shared_lease_with_last_holder() {
        let endpoint = small_endpoint();
        let quota = UpstreamQuota::new(&endpoint);
        let (user, connection) = {
            let lease = SharedLease::new(quota.acquire().expect("its own"));
            (lease.clone(), lease)
        };
        drop(user);
        assert!(quota.admission_in_use.get(), "the connection is not closed yet");
        assert!(connection.mark_idle() && !quota.admission_in_use.get(), "a spare now");
        let others: Vec<_> = (0..3).map(|_| SpareDescriptor::try_acquire(&endpoint).expect("a spare")).collect();
        assert!(SpareDescriptor::try_acquire(&endpoint).is_none());
        let second = SharedLease::new(quota.acquire().expect("its own"));
        assert!(!second.mark_idle() && quota.admission_in_use.get(), "no spare is left: closed, and counted until then");
        drop((others, connection, second));
        assert!(SpareDescriptor::try_acquire(&endpoint).is_some() && !quota.admission_in_use.get());
    }

    #[test]
    fn idle_leases_leave_budget_for_clients() {
        let endpoint = small_endpoint();
        let idle: Vec<_> = acquire_all(&UpstreamQuota::new(&endpoint)).into_iter().filter_map(|lease| lease.into_idle().ok()).collect();
        assert_eq!(idle.len(), 4, "the spares");
        let clients: Vec<_> = std::iter::from_fn(|| endpoint.try_admit().ok()).collect();
        assert_eq!(clients.len(), 12);
        assert!(UpstreamQuota::new(&endpoint).acquire().is_ok_and(|lease| lease.into_shared().is_err()));
    }
}
