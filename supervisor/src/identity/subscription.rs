//! What a source of SVIDs offers, and what it knows of one workload's SVID from moment to moment.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use nova_model::{Endpoint, Workload};
use nova_proto::ids::{PodUid, SpiffeId, TenantId, WorkloadId};
use tokio::sync::watch;
use zeroize::Zeroizing;

use super::{Svid, TrustBundles};

/// For whom an SVID is wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityRequest {
    /// The identity that the endpoint declares.
    pub spiffe_id: SpiffeId,
    /// The workload.
    pub workload: WorkloadId,
    /// Its tenant.
    pub tenant: TenantId,
    /// Its pod.
    pub pod_uid: PodUid,
}

impl IdentityRequest {
    /// For an endpoint.
    #[must_use]
    pub fn for_endpoint<G>(endpoint: &Endpoint<G>) -> Self {
        let Workload { id, tenant, spiffe_id, .. } = endpoint.workload.clone();
        Self { spiffe_id, workload: id, tenant, pod_uid: endpoint.pod_uid.clone() }
    }

    /// The workload's DNS name, `<workload>.<tenant>.nova`.
    #[must_use]
    pub fn dns_name(&self) -> String {
        format!("{}.{}.nova", self.workload, self.tenant)
    }
}

/// Where SVIDs and the own trust domain's roots come from.
pub trait IdentitySource: Send + Sync + 'static {
    /// Follows the SVID of one workload. May block briefly, so it is called from the control runtime.
    fn subscribe(&self, request: IdentityRequest) -> Subscription;

    /// Follows the roots of the own trust domain. External CAs come from the policy: see [`TrustBundles::with_external`].
    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>>;

    /// Follows the source's own input for ever, and updates all SVIDs and roots.
    fn run(self: Arc<Self>) -> BoxFuture<'static, ()>;

    /// What an operator should know of the source and its roots.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// What keeps the source from having any roots, and what to do about it.
    fn readiness_error(&self) -> Option<String> {
        None
    }

    /// How long ago the source last said that the roots are what they are, or began, if it never has.
    fn roots_age(&self) -> Duration {
        Duration::ZERO
    }

    /// Where the keys are that JWT-SVIDs of the own trust domain are signed with, if the source knows any.
    fn token_keys(&self) -> Option<TokenKeys> {
        None
    }

    /// A JWT-SVID of this program itself, for the service `audience`. An error says what to do.
    fn fetch_own_token(&self, _audience: &str) -> BoxFuture<'_, Result<Zeroizing<String>, String>> {
        let remedy =
            "the identity source has no JWT-SVIDs; set [identity] source to \"spire\", or use a token from a file";
        ready(Err(remedy.to_owned())).boxed()
    }
}

/// Keys that JWT-SVIDs are signed with.
pub enum TokenKeys {
    /// A SPIFFE bundle on disk, which need not be there.
    File(PathBuf),
    /// A set of JWKs that the source pushes whenever it hears of it, also if it is the same; empty while there is none.
    Pushed(watch::Receiver<Arc<[u8]>>),
}

/// The state of an SVID at its source. Each text says why, and what to do.
#[derive(Debug, Clone)]
pub enum SvidState {
    /// The source was asked and has not answered yet.
    Requested,
    /// There is none yet.
    Pending(String),
    /// There is a good SVID.
    Ready {
        /// The SVID.
        svid: Svid,
        /// Why a newer one is not in force.
        update_error: Option<String>,
    },
    /// There was one, and the workload has no right to it any more.
    Revoked(String),
}

impl SvidState {
    /// Whether those who follow the SVID have to be told of this state after `before`.
    pub(super) fn differs_from(&self, previous: &Self) -> bool {
        match (previous, self) {
            (Self::Ready { svid: old, update_error: left }, Self::Ready { svid: new, update_error: right }) => {
                old.certified_key.cert != new.certified_key.cert || left != right
            }
            (Self::Pending(left), Self::Pending(right)) | (Self::Revoked(left), Self::Revoked(right)) => left != right,
            _ => true,
        }
    }
}

/// Follows the SVID of one workload. The source forgets the workload when this is dropped.
pub type Subscription = watch::Receiver<SvidState>;

/// Everybody who follows an SVID of a source.
#[derive(Default)]
pub(super) struct Subscribers(Mutex<Vec<(IdentityRequest, watch::Sender<SvidState>)>>);

impl Subscribers {
    pub(super) fn add(&self, request: IdentityRequest, state: SvidState) -> Subscription {
        let (sender, subscription) = watch::channel(state);
        let mut subscribers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Closed subscriptions go when the list is full, so that it grows with the endpoints and not with time.
        if subscribers.len() == subscribers.capacity() {
            subscribers.retain(|(_, sender)| !sender.is_closed());
        }
        subscribers.push((request, sender));
        subscription
    }

    /// Tells each subscriber the state that `now` gives for its SVID; `None`: the state is unchanged.
    pub(super) fn update_all(&self, mut next_state: impl FnMut(&IdentityRequest, &SvidState) -> Option<SvidState>) {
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
