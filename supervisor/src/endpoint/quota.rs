//! Limits the upstream connections (to the app or to destinations) that one client can cause.
//!
//! Admitting a client connection pays for two file descriptors: its own and one upstream connection's. An HTTP/2 client
//! may need more, and a pooled connection belongs to no client. Each upstream connection therefore holds a [`Lease`]
//! that records where its descriptor is charged:
//!
//! | Upstream connection | Charged to |
//! |---|---|
//! | A client's first | The client's admission |
//! | Any other, or shared (HTTP/2) | A spare descriptor, else the connection budget, else denied |
//! | Pooled | A spare descriptor, else the shared budget while half of it is free, else closed |

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::{AdmissionError, Endpoint};
use crate::limits::budget::BudgetPool;

/// Issues upstream connection leases for one client connection.
pub struct UpstreamQuota {
    endpoint: Arc<Endpoint>,
    admission_in_use: Cell<bool>,
}

/// A reservation for one upstream connection, released on drop.
pub(crate) struct Lease(ChargedTo);

/// A lease held jointly by a connection's user and the task that drives it.
///
/// It is released when both are gone, since only then is the descriptor closed. It may be charged elsewhere in the
/// meantime ([`SharedLease::mark_idle`]).
#[derive(Clone)]
pub(crate) struct SharedLease(Rc<RefCell<Option<Lease>>>);

/// One of an endpoint's spare descriptors, released on drop.
pub(super) struct SpareDescriptor(Arc<Endpoint>);

enum ChargedTo {
    Client(Rc<UpstreamQuota>),
    Spare(SpareDescriptor),
    Budget(Arc<Endpoint>, BudgetPool),
}

impl UpstreamQuota {
    pub fn new(endpoint: &Arc<Endpoint>) -> Rc<Self> {
        Rc::new(Self { endpoint: Arc::clone(endpoint), admission_in_use: Cell::new(false) })
    }

    /// Acquires a lease for a connection that closes with its exchange unless it is pooled.
    ///
    /// # Errors
    /// Fails if both the endpoint's share of the budget and the shared pool are exhausted.
    pub(crate) fn acquire(self: &Rc<Self>) -> Result<Lease, AdmissionError> {
        if self.admission_in_use.replace(true) {
            return self.acquire_shared();
        }
        Ok(Lease(ChargedTo::Client(Rc::clone(self))))
    }

    /// Like [`UpstreamQuota::acquire`], for a connection that may outlive the client's.
    pub(crate) fn acquire_shared(&self) -> Result<Lease, AdmissionError> {
        if let Some(spare) = SpareDescriptor::try_acquire(&self.endpoint) {
            return Ok(Lease(ChargedTo::Spare(spare)));
        }
        let pool = self.endpoint.share.try_acquire().ok_or(AdmissionError::Process)?;
        Ok(Lease(ChargedTo::Budget(Arc::clone(&self.endpoint), pool)))
    }
}

impl Lease {
    /// Returns how long the connection's peer may accept no data: the `response_timeout` of the endpoint.
    pub(crate) fn write_timeout(&self) -> Duration {
        let endpoint = match &self.0 {
            ChargedTo::Client(quota) => &quota.endpoint,
            ChargedTo::Spare(SpareDescriptor(endpoint)) | ChargedTo::Budget(endpoint, _) => endpoint,
        };
        endpoint.spec().limits.response_timeout
    }

    /// Moves the charge to a spare descriptor or the shared budget, because the connection has become idle.
    ///
    /// # Errors
    /// Returns the lease unchanged if neither has room. The connection must then be closed.
    pub(crate) fn into_idle(self) -> Result<Self, Self> {
        let endpoint = match &self.0 {
            ChargedTo::Spare(_) => return Ok(self),
            ChargedTo::Budget(endpoint, BudgetPool::Shared) if endpoint.share.may_keep_borrowing() => return Ok(self),
            ChargedTo::Client(quota) => &quota.endpoint,
            ChargedTo::Budget(endpoint, _) => endpoint,
        };

        if let Some(spare) = SpareDescriptor::try_acquire(endpoint) {
            return Ok(Self(ChargedTo::Spare(spare)));
        }
        if endpoint.share.try_borrow() {
            return Ok(Self(ChargedTo::Budget(Arc::clone(endpoint), BudgetPool::Shared)));
        }
        Err(self)
    }

    /// Moves the charge from the client to the endpoint, because the connection is multiplexed and may outlive the
    /// client's.
    ///
    /// Fails under the same conditions as [`UpstreamQuota::acquire`].
    pub(crate) fn into_shared(self) -> Result<Self, AdmissionError> {
        match &self.0 {
            ChargedTo::Client(quota) => quota.acquire_shared(),
            ChargedTo::Spare(_) | ChargedTo::Budget(..) => Ok(self),
        }
    }
}

impl SharedLease {
    pub(crate) fn new(lease: Lease) -> Self {
        Self(Rc::new(RefCell::new(Some(lease))))
    }

    /// Returns whether the lease is charged to the client's admission.
    pub(crate) fn is_charged_to_client(&self) -> bool {
        matches!(&*self.0.borrow(), Some(Lease(ChargedTo::Client(_))))
    }

    /// Applies [`Lease::into_idle`] in place. Returns `false` if the connection must be closed.
    pub(crate) fn mark_idle(&self) -> bool {
        let result = self.0.take().map(Lease::into_idle);
        let is_idle = matches!(result, Some(Ok(_)));
        self.0.replace(result.map(|result| result.unwrap_or_else(|lease| lease)));
        is_idle
    }
}

impl SpareDescriptor {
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
    use crate::endpoint::table::tests::spec;
    use crate::limits::budget::ConnectionBudget;

    /// Returns an endpoint with a budget of 12 connections and 4 spare descriptors.
    fn small_endpoint() -> Arc<Endpoint> {
        Endpoint::with_budget(&ConnectionBudget::from_limits(32, usize::MAX), spec())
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
        assert!(endpoint.try_admit().is_err(), "the budget should be exhausted");
        assert_eq!(acquire_all(&UpstreamQuota::new(&endpoint)).len(), 1, "each client's admission covers one lease");

        drop(held);
        assert!(endpoint.try_admit().is_ok());
        assert_eq!(acquire_all(&quota).len(), 17);
    }

    #[test]
    fn releases_shared_lease_with_last_holder() {
        let endpoint = small_endpoint();
        let quota = UpstreamQuota::new(&endpoint);
        let connection = SharedLease::new(quota.acquire().unwrap());
        let user = connection.clone();
        drop(user);
        assert!(quota.admission_in_use.get(), "the connection is not closed yet");
        assert!(connection.mark_idle() && !quota.admission_in_use.get(), "the charge should move to a spare");

        let others: Vec<_> = (0..3).map(|_| SpareDescriptor::try_acquire(&endpoint).unwrap()).collect();
        assert!(SpareDescriptor::try_acquire(&endpoint).is_none());

        let _clients: Vec<_> = std::iter::from_fn(|| endpoint.try_admit().ok()).collect();
        let second = SharedLease::new(quota.acquire().unwrap());
        assert!(!second.mark_idle());
        assert!(quota.admission_in_use.get(), "without a spare, the lease stays charged to the client");

        drop((others, connection, second));
        assert!(SpareDescriptor::try_acquire(&endpoint).is_some() && !quota.admission_in_use.get());
    }

    #[test]
    fn idle_leases_leave_budget_for_clients() {
        let endpoint = small_endpoint();
        let leases = acquire_all(&UpstreamQuota::new(&endpoint));
        let idle: Vec<_> = leases.into_iter().filter_map(|lease| lease.into_idle().ok()).collect();
        assert_eq!(idle.len(), 4 + 3, "the spare descriptors and half of the shared pool");
        let clients: Vec<_> = std::iter::from_fn(|| endpoint.try_admit().ok()).collect();
        assert_eq!(clients.len(), 12 - 3);
        assert!(UpstreamQuota::new(&endpoint).acquire().is_ok_and(|lease| lease.into_shared().is_err()));

        let kept: Vec<_> = idle.into_iter().filter_map(|lease| lease.into_idle().ok()).collect();
        assert_eq!(kept.len(), 4, "borrowed leases should be returned once clients need them");
    }
}
