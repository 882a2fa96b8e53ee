//! The dev identity source: an embedded CA that issues an SVID to whatever endpoint asks. It exists in dev mode only.
//!
//! Its trust domain ends in `.invalid` and every other source refuses it, so that nothing issued here is ever worth anything
//! on a real node.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::causes;
use nova_model::spiffe_id;
use tokio::sync::watch;

use crate::identity::subscription::Subscribers;
use crate::identity::{
    DEV_TRUST_DOMAIN, DevCa, IdentityError, IdentityRequest, IdentitySource, RootSet, Subscription, Svid, SvidState,
    TrustBundles, TrustDomain,
};

/// As SPIRE's default.
const SVID_LIFE: Duration = Duration::from_secs(3600);
/// Time between two looks for SVIDs whose life is half over.
const LOOK_EVERY: Duration = Duration::from_mins(1);

/// An embedded CA as identity source.
pub struct DevSource {
    ca: DevCa,
    roots: Arc<RootSet>,
    bundles: watch::Sender<Arc<TrustBundles>>,
    subscribers: Subscribers,
}

impl DevSource {
    /// Starts the source, with a warning in the log.
    ///
    /// # Errors
    /// Outside dev mode, always.
    pub fn new(is_dev: bool, ca: DevCa) -> Result<Self, IdentityError> {
        if !is_dev {
            return Err(IdentityError::DevOutsideDevMode);
        }
        let roots = Arc::new(ca.roots()?);
        let bundles = TrustBundles::new(TrustDomain::new(DEV_TRUST_DOMAIN)?, Arc::clone(&roots));
        tracing::warn!(
            trust_domain = DEV_TRUST_DOMAIN,
            "identities come from the embedded dev CA: anybody who controls this process can be any workload; \
             never use it outside a lab"
        );
        Ok(Self { ca, roots, bundles: watch::Sender::new(Arc::new(bundles)), subscribers: Subscribers::default() })
    }

    /// A new SVID of one workload.
    ///
    /// # Errors
    /// When it asks for any identity but the one that this source issues to it.
    pub fn issue(&self, who: &IdentityRequest) -> Result<Svid, IdentityError> {
        let issues = spiffe_id(DEV_TRUST_DOMAIN, &who.tenant, &who.workload).map_err(IdentityError::TrustDomain)?;
        if who.spiffe_id != issues {
            return Err(IdentityError::NotDevIdentity { asked: who.spiffe_id.clone(), issues });
        }
        let issued = self.ca.issue(&who.spiffe_id, &who.dns_name(), SVID_LIFE)?;
        Svid::load("the dev CA's certificate", issued.chain.clone(), issued.key_der(), &who.spiffe_id, &self.roots)
    }

    fn state(&self, who: &IdentityRequest) -> SvidState {
        match self.issue(who) {
            Ok(svid) => SvidState::Ready { svid, refused: None },
            Err(error) => SvidState::Pending(causes::on_one_line(&error)),
        }
    }
}

impl IdentitySource for DevSource {
    fn subscribe(&self, who: IdentityRequest) -> Subscription {
        let state = self.state(&who);
        self.subscribers.add(who, state)
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.bundles.subscribe()
    }

    fn follow(self: Arc<Self>) -> BoxFuture<'static, ()> {
        let renew = async move {
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                let now = SystemTime::now();
                let is_spent = |state: &SvidState| matches!(state, SvidState::Ready { svid, .. } if is_due(svid, now));
                self.subscribers.tell(|who, state| is_spent(state).then(|| self.state(who)));
            }
        };
        renew.boxed()
    }
}

/// Whether half of its life is over, or it was made while the clock was ahead: such a one is not valid yet.
fn is_due(svid: &Svid, now: SystemTime) -> bool {
    svid.renew_after <= now || svid.renew_after > now + SVID_LIFE / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_svid_is_made_anew_at_half_of_its_life_and_when_the_clock_went_back() {
        let source = DevSource::new(true, DevCa::generate().expect("a CA")).expect("dev mode");
        let who = IdentityRequest {
            spiffe_id: "spiffe://dev.invalid/t/t/w/x".parse().expect("an id"),
            workload: "x".parse().expect("an id"),
            tenant: "t".parse().expect("an id"),
            pod_uid: "pod-x".parse().expect("a uid"),
        };
        let (svid, now) = (source.issue(&who).expect("an SVID"), SystemTime::now());
        assert!(!is_due(&svid, now));
        assert!(is_due(&svid, now + SVID_LIFE / 2) && is_due(&svid, now - Duration::from_mins(10)));
    }
}
