//! An instance that starts while the credential store is away has no values, and the other one may still have them. Then it leaves the calls
//! of the app to that one. When neither has them, both serve what needs none.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::task::ScopedTask;
use crate::credentials::Credentials;
use crate::endpoint::Endpoint;
use crate::net::pair::InstancePair;
use crate::policy::active::PolicyCell;

/// How often the values and the other instance are looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the other instance while this one can serve all calls of the endpoint's app, and the endpoint while only the other one can.
pub(super) async fn watch(
    endpoint: Arc<Endpoint>,
    credentials: Arc<Credentials>,
    policy: Arc<PolicyCell>,
    pair: InstancePair,
) {
    let (mut stage, mut advertisement) = (endpoint.watch_stage(), None);
    loop {
        let spec = endpoint.spec();
        let is_stale = credentials.any_stale(&spec);
        if is_stale || spec.credentials.is_empty() || !policy.serves_new_calls(&endpoint) {
            advertisement = None;
        } else {
            advertisement.get_or_insert_with(|| ScopedTask::spawn(pair.clone().advertise_credentials(spec.ip).map(drop)));
        }
        let only_on_peer = is_stale && pair.peer_has_credentials(spec.ip).await;
        endpoint.peer_has_credentials.send_if_modified(|current| std::mem::replace(current, only_on_peer) != only_on_peer);
        let _ = tokio::time::timeout(POLL_INTERVAL, stage.changed()).await;
    }
}
