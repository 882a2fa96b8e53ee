//! An instance that starts while the credential store is away has no values, and the other one may still have them. Then it leaves the calls
//! of the app to that one. When neither has them, both serve what needs none.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::task::Task;
use crate::credentials::Credentials;
use crate::endpoint::Endpoint;
use crate::net::pair::Pair;
use crate::policy::active::PolicyCell;

/// How often the values and the other instance are looked at.
const LOOK: Duration = Duration::from_secs(1);

/// Tells the other instance while this one can serve all calls of the endpoint's app, and the endpoint while only the other one can.
pub(super) async fn follow(
    endpoint: Arc<Endpoint>,
    credentials: Arc<Credentials>,
    policy: Arc<PolicyCell>,
    pair: Pair,
) {
    let (mut stage, mut word) = (endpoint.watch_stage(), None);
    loop {
        let spec = endpoint.spec();
        let is_stale = credentials.any_stale(&spec);
        if is_stale || spec.credentials.is_empty() || !policy.serves_new_calls(&endpoint) {
            word = None;
        } else {
            word.get_or_insert_with(|| Task::start(pair.clone().hold_credentials(spec.ip).map(drop)));
        }
        let elsewhere = is_stale && pair.are_credentials_held(spec.ip).await;
        endpoint.credentials_elsewhere.send_if_modified(|was| std::mem::replace(was, elsewhere) != elsewhere);
        let _ = tokio::time::timeout(LOOK, stage.changed()).await;
    }
}
