//! The dev identity source: an embedded CA that issues an SVID to any endpoint. Available only in dev mode.
//!
//! Its trust domain ends in `.invalid` and is rejected by all other sources, so its certificates are useless on a
//! production node.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::error_chain;
use nova_model::{DEV_TRUST_DOMAIN, spiffe_id};
use tokio::sync::watch;

use crate::subscription::Subscribers;
use crate::{
    DevCa, IdentityError, IdentityRequest, IdentitySource, RootSet, Subscription, Svid, SvidState, TrustBundles,
    TrustDomain,
};

/// Matches SPIRE's default.
const SVID_LIFETIME: Duration = Duration::from_secs(3600);
/// Interval between checks for SVIDs that are due for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// An identity source backed by an embedded CA.
pub struct DevSource {
    ca: DevCa,
    roots: Arc<RootSet>,
    bundles: watch::Sender<Arc<TrustBundles>>,
    subscribers: Subscribers,
}

impl DevSource {
    /// Creates the source and logs a warning.
    ///
    /// # Errors
    /// Always fails outside dev mode.
    pub fn new(is_dev: bool, ca: DevCa) -> Result<Self, IdentityError> {
        if !is_dev {
            return Err(IdentityError::DevOutsideDevMode);
        }

        let roots = Arc::new(ca.roots()?);
        let bundles = TrustBundles::new(TrustDomain::new(DEV_TRUST_DOMAIN)?, Arc::clone(&roots));

        tracing::warn!(
            trust_domain = DEV_TRUST_DOMAIN,
            "identities come from the embedded dev CA: anyone who controls this process can impersonate any \
             workload; never use it outside a lab"
        );

        Ok(Self { ca, roots, bundles: watch::Sender::new(Arc::new(bundles)), subscribers: Subscribers::default() })
    }

    /// Issues a new SVID for a workload.
    ///
    /// # Errors
    /// Fails if the requested SPIFFE ID is not the one derived from the tenant and workload.
    pub fn issue(&self, request: &IdentityRequest) -> Result<Svid, IdentityError> {
        let expected =
            spiffe_id(DEV_TRUST_DOMAIN, &request.tenant, &request.workload).map_err(IdentityError::TrustDomain)?;
        if request.spiffe_id != expected {
            return Err(IdentityError::NotDevIdentity { requested: request.spiffe_id.clone(), issued: expected });
        }
        let issued = self.ca.issue(&request.spiffe_id, &request.dns_name(), SVID_LIFETIME)?;
        Svid::load("the dev CA's certificate", issued.chain.clone(), issued.key_der(), &request.spiffe_id, &self.roots)
    }

    fn issue_state(&self, request: &IdentityRequest) -> SvidState {
        match self.issue(request) {
            Ok(svid) => SvidState::Ready { svid, update_error: None },
            Err(error) => SvidState::Pending(error_chain::format_error_chain(&error)),
        }
    }
}

impl IdentitySource for DevSource {
    fn subscribe(&self, request: IdentityRequest) -> Subscription {
        let state = self.issue_state(&request);
        self.subscribers.add(request, state)
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.bundles.subscribe()
    }

    fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        let renew = async move {
            loop {
                tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
                let now = SystemTime::now();
                let needs_renewal =
                    |state: &SvidState| matches!(state, SvidState::Ready { svid, .. } if is_due(svid, now));
                self.subscribers.update_all(|request, state| needs_renewal(state).then(|| self.issue_state(request)));
            }
        };
        renew.boxed()
    }
}

/// Returns whether `svid` is past half of its lifetime, or not yet valid because it was issued while the clock was
/// ahead.
fn is_due(svid: &Svid, now: SystemTime) -> bool {
    svid.renew_after <= now || svid.renew_after > now + SVID_LIFETIME / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renews_at_half_life_or_clock_rollback() {
        let source = DevSource::new(true, DevCa::generate().unwrap()).unwrap();
        let request = IdentityRequest {
            spiffe_id: "spiffe://dev.invalid/t/t/w/x".parse().unwrap(),
            workload: "x".parse().unwrap(),
            tenant: "t".parse().unwrap(),
            pod_uid: "pod-x".parse().unwrap(),
        };

        let svid = source.issue(&request).unwrap();
        let now = SystemTime::now();
        assert!(!is_due(&svid, now));
        assert!(is_due(&svid, now + SVID_LIFETIME / 2) && is_due(&svid, now - Duration::from_mins(10)));
    }
}
