//! Queries the supervisors' admin sockets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_agent::Agent;
use nova_agent::control::table::SlotKey;
use nova_agent::pods::Phase;
use nova_daemon::admin::call_async;
use nova_proto::admin::supervisor::{EndpointView, Prerequisite, Request};
use nova_proto::phase::{Phase as EndpointPhase, PhaseReason};
use serde::de::DeserializeOwned;

use crate::paths::{self, INSTANCES};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn query<T: DeserializeOwned>(socket: &Path, request: Request) -> Result<T, String> {
    let result = call_async(socket, &request, QUERY_TIMEOUT).await;
    result.map_err(|error| format!("failed to query a supervisor: {error}; see the log of the nova-node pod"))
}

/// Returns the admin sockets of the connected supervisors of a dedicated workload (`TENANT/NAME`), or of the connected
/// shared ones if `dedicated` is empty. Fails if there are none.
pub(crate) fn connected(agent: &Agent, dedicated: &str) -> Result<Vec<PathBuf>, String> {
    let slots = agent.node().table.slots();
    let live = slots.iter().filter(|(key, info)| key.dedicated == dedicated && info.live);
    let sockets: Vec<PathBuf> = live.filter_map(|(key, _)| socket(key)).collect();
    if sockets.is_empty() {
        return Err("the pod's supervisor is not running; see the log of the nova-node pod".to_owned());
    }
    Ok(sockets)
}

/// Returns the admin socket of the supervisor in a slot.
pub(crate) fn socket(key: &SlotKey) -> Option<PathBuf> {
    let Some((tenant, name)) = key.dedicated.split_once('/') else {
        return INSTANCES.get(key.slot as usize).map(|instance| paths::admin_socket(instance));
    };
    Some(paths::dedicated_state(&paths::dedicated_name(tenant, name)).join("admin.sock"))
}

/// Checks that a pod can serve and call out, whichever supervisor gets the connection.
pub(crate) async fn check_serving(agent: &Agent, pod_uid: &str, identity_credentials: &[String]) -> Result<(), String> {
    let pod = agent.pods().status_of(pod_uid);
    let pod = pod.ok_or("the pod has no endpoint on this node yet")?;
    if !matches!(pod.phase, Phase::Pending | Phase::Ready | Phase::Running) {
        return Err(format!("the pod's guest is not running ({:?}): {}", pod.phase, pod.reason));
    }

    let slots = agent.node().table.statuses(pod_uid, pod.generation);
    let mut views = Vec::new();
    for socket in slots.iter().filter(|slot| slot.live).filter_map(|slot| socket(&slot.slot)) {
        let all: Vec<EndpointView> = query(&socket, Request::Endpoints).await?;
        let view = all.into_iter().find(|view| view.pod_uid == pod_uid && view.generation == pod.generation);
        views.push(view.unwrap_or_default());
    }

    check_views(&views, identity_credentials)
}

/// Checks the views that the connected supervisors have of one endpoint.
///
/// A supervisor that is shutting down, or that the guest has not reached, gets none of the pod's calls. The others
/// must all be able to serve them.
fn check_views(views: &[EndpointView], identity_credentials: &[String]) -> Result<(), String> {
    let is_reached =
        |view: &&EndpointView| view.phase != EndpointPhase::Unknown && !view.lacks.contains(&Prerequisite::Guest);
    let used: Vec<_> = views.iter().filter(is_reached).filter(|view| view.reason != PhaseReason::Shutdown).collect();

    if let Some(view) = used.iter().find(|view| view.phase != EndpointPhase::Serving) {
        return Err(format!("the pod's endpoint is {} ({}): {}", view.phase, view.reason, view.message));
    }

    // Until a rule names a credential, a supervisor cannot know that it has no stored value.
    let is_needed =
        |need: &&Prerequisite| !matches!(need, Prerequisite::Credential(name) if identity_credentials.contains(name));
    if let Some(need) = used.iter().flat_map(|view| &view.lacks).find(is_needed) {
        return Err(format!("the pod's supervisor is waiting for {need}; see `kubectl get credentials`"));
    }

    if used.is_empty() {
        let details: String = views
            .iter()
            .find(|view| !view.message.is_empty())
            .map(|view| format!(": {}", view.message))
            .unwrap_or_default();
        return Err(format!("the pod's guest has not connected to a supervisor yet{details}"));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(phase: &str, reason: &str, lacks: &[&str]) -> EndpointView {
        let lacks = lacks.iter().map(|need| need.to_string().into()).collect();
        EndpointView {
            phase: phase.parse().unwrap(),
            reason: PhaseReason::from_code(reason),
            lacks,
            ..EndpointView::default()
        }
    }

    #[test]
    fn every_reachable_supervisor_must_serve() {
        let serving = || view("SERVING", "", &[]);
        let stopping = view("DRAINING_NOW", "shutdown", &[]);
        let unreached = view("SERVING", "", &["guest"]);
        for other in [serving(), stopping.clone(), unreached.clone()] {
            assert_eq!(check_views(&[serving(), other], &[]), Ok(()));
        }

        for other in [view("SVID_READY", "waiting_for_policy", &[]), view("SERVING", "", &["credential:key"])] {
            assert!(check_views(&[serving(), other], &[]).is_err());
        }

        assert!(check_views(&[stopping, unreached, EndpointView::default()], &[]).is_err());
    }

    #[test]
    fn ignores_identity_credentials() {
        let views = [view("SERVING", "", &["credential:mesh"])];
        assert_eq!(check_views(&views, &["mesh".to_owned()]), Ok(()));
        assert!(check_views(&views, &["other".to_owned()]).is_err());
    }
}
