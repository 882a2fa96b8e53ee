//! The [`IdentitySource`] trait, and subscriptions to a workload's SVID.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use nova_model::{Endpoint, Workload};
use nova_proto::admin::Problem;
use nova_proto::ids::{PodUid, SpiffeId, TenantId, WorkloadId};
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::{JwtSvidError, Svid, TrustBundles};

/// The workload that an SVID is requested for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityRequest {
    /// The SPIFFE ID that the endpoint declares.
    pub spiffe_id: SpiffeId,
    /// The workload's ID within its tenant.
    pub workload: WorkloadId,
    pub tenant: TenantId,
    pub pod_uid: PodUid,
}

impl IdentityRequest {
    /// Creates the request for an endpoint's workload.
    pub fn for_endpoint<G>(endpoint: &Endpoint<G>) -> Self {
        let Workload { id, tenant, spiffe_id, .. } = endpoint.workload.clone();
        Self { spiffe_id, workload: id, tenant, pod_uid: endpoint.pod_uid.clone() }
    }

    /// Returns the workload's DNS name, `<workload>.<tenant>.nova`.
    pub fn dns_name(&self) -> String {
        format!("{}.{}.nova", self.workload, self.tenant)
    }
}

/// A source of SVIDs and of the local trust domain's roots.
pub trait IdentitySource: Send + Sync + 'static {
    /// Subscribes to a workload's SVID. May block briefly, so call it from the control runtime.
    fn subscribe(&self, request: IdentityRequest) -> Subscription;

    /// Subscribes to the source's trust bundles. External CAs come from the policy instead: see
    /// [`TrustBundles::with_external`].
    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>>;

    /// Watches the source's input and keeps all SVIDs and roots up to date. Runs until dropped.
    fn run(self: Arc<Self>) -> BoxFuture<'static, ()>;

    /// Returns operator warnings about the source and its roots.
    fn warnings(&self) -> Vec<Problem> {
        Vec::new()
    }

    /// Returns the cause and a remedy if the source has no roots at all.
    fn readiness_error(&self) -> Option<Problem> {
        None
    }

    /// Returns the time since the source last confirmed its roots, or since it started if it never has.
    fn roots_age(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the local trust domain's JWT-SVID verification keys, if the source provides them.
    fn token_keys(&self) -> Option<TokenKeys> {
        None
    }

    /// Fetches the supervisor's own JWT-SVID for `audience`.
    fn fetch_own_token(&self, _audience: &str) -> BoxFuture<'_, Result<Zeroizing<String>, JwtSvidError>> {
        ready(Err(JwtSvidError::Unsupported)).boxed()
    }

    /// Fetches a workload's JWT-SVID for `audience`.
    fn fetch_workload_token(
        &self,
        _request: IdentityRequest,
        _audience: &str,
    ) -> BoxFuture<'_, Result<JwtSvid, JwtSvidError>> {
        ready(Err(JwtSvidError::Unsupported)).boxed()
    }
}

/// A signed token that proves a workload's SPIFFE ID to one audience.
pub struct JwtSvid {
    /// The token in JWS compact serialization.
    pub token: Zeroizing<String>,
    pub expires_at: SystemTime,
}

/// The location of JWT-SVID verification keys.
pub enum TokenKeys {
    /// A SPIFFE bundle file, which may not exist.
    File(PathBuf),
    /// A JWK set that the source sends on every update, even if unchanged. Empty until keys are available.
    Pushed(watch::Receiver<Arc<[u8]>>),
}

/// The state of a workload's SVID. Each message gives a cause and a remedy.
#[derive(Debug, Clone)]
pub enum SvidState {
    /// The source has not responded yet.
    Requested,
    /// No SVID is available yet.
    Pending(String),
    /// A valid SVID is available. `update_error` is the reason a newer one could not be loaded.
    Ready { svid: Svid, update_error: Option<String> },
    /// The workload had an SVID, but the source has withdrawn it.
    Revoked(String),
}

impl SvidState {
    /// Returns whether subscribers must be notified of a transition from `previous` to this state.
    pub(crate) fn differs_from(&self, previous: &Self) -> bool {
        match (previous, self) {
            (Self::Ready { svid: old, update_error: left }, Self::Ready { svid: new, update_error: right }) => {
                old.certified_key.cert != new.certified_key.cert || left != right
            }
            (Self::Pending(left), Self::Pending(right)) | (Self::Revoked(left), Self::Revoked(right)) => left != right,
            _ => true,
        }
    }
}

/// A subscription to one workload's SVID. Dropping it unsubscribes.
pub type Subscription = watch::Receiver<SvidState>;

/// Sends `bundles` to the subscribers of `sender`, unless they are unchanged.
pub(crate) fn publish_bundles(sender: &watch::Sender<Arc<TrustBundles>>, bundles: TrustBundles) {
    sender.send_if_modified(|previous| {
        let changed = !bundles.same_as(previous);
        if changed {
            *previous = Arc::new(bundles);
        }
        changed
    });
}

/// The SVID subscribers of a source.
#[derive(Default)]
pub(crate) struct Subscribers(Mutex<Vec<(IdentityRequest, watch::Sender<SvidState>)>>);

impl Subscribers {
    pub(crate) fn add(&self, request: IdentityRequest, state: SvidState) -> Subscription {
        let (sender, subscription) = watch::channel(state);
        let mut subscribers = self.0.lock().unwrap_or_else(PoisonError::into_inner);

        // Prune closed subscriptions before the list reallocates, so that its size tracks the number of endpoints.
        if subscribers.len() == subscribers.capacity() {
            subscribers.retain(|(_, sender)| !sender.is_closed());
        }

        subscribers.push((request, sender));
        subscription
    }

    /// Sends each subscriber the state that `next_state` returns, skipping those for which it returns `None`.
    pub(crate) fn update_all(&self, mut next_state: impl FnMut(&IdentityRequest, &SvidState) -> Option<SvidState>) {
        let mut subscribers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        subscribers.retain(|(_, sender)| !sender.is_closed());

        for (request, sender) in subscribers.iter() {
            let state = next_state(request, &sender.borrow());
            if let Some(state) = state {
                sender.send_replace(state);
            }
        }
    }
}
