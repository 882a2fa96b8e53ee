//! Fails egress over to the peer instance when only the peer has credentials.
//!
//! An instance that starts while the credential store is unavailable has no values, but its peer may still have them
//! cached. If neither has them, both serve the calls that need none.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::task::ScopedTask;
use crate::credentials::Credentials;
use crate::endpoint::Endpoint;
use crate::net::pair::InstancePair;
use crate::policy::active::PolicyCell;

/// Interval at which the credentials and the peer instance are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Advertises to the peer instance while this one can serve all of the endpoint's egress, and flags the endpoint while
/// only the peer can.
pub(super) async fn watch(
    endpoint: Arc<Endpoint>,
    credentials: Arc<Credentials>,
    policy: Arc<PolicyCell>,
    pair: InstancePair,
) {
    let mut stage = endpoint.watch_stage();
    let mut advertisement = None;
    loop {
        let spec = endpoint.spec();
        let is_stale = credentials.any_stale(&spec);
        if is_stale || spec.credentials.is_empty() || !policy.serves_new_calls(&endpoint) {
            advertisement = None;
        } else {
            advertisement
                .get_or_insert_with(|| ScopedTask::spawn(pair.clone().advertise_credentials(spec.ip).map(drop)));
        }

        let only_on_peer = is_stale && pair.peer_has_credentials(spec.ip).await;
        let update = |current: &mut bool| std::mem::replace(current, only_on_peer) != only_on_peer;
        endpoint.peer_has_credentials.send_if_modified(update);
        let _ = tokio::time::timeout(POLL_INTERVAL, stage.changed()).await;
    }
}
