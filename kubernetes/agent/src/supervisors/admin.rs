//! Queries the supervisors' admin sockets. The types list only the fields in use, so that they can read the responses
//! of other releases.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use nova_agent::Agent;
use nova_agent::pods::Phase;
use nova_agent::table::SlotKey;
use nova_daemon::admin::AdminResponse;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::paths::{self, INSTANCES};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A dedicated supervisor may be compromised, so responses are bounded. A full node needs about 100 kB.
const MAX_RESPONSE_LEN: u64 = 8 << 20;

/// An endpoint as one supervisor sees it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointView {
    pub(crate) pod_uid: String,
    pub(crate) generation: u64,
    pub(crate) phase: String,
    pub(crate) reason: String,
    pub(crate) message: String,
    /// Missing prerequisites for outbound calls: `guest` and `credential:<name>`.
    pub(crate) lacks: Vec<String>,
}

/// Sends a request without arguments.
pub(crate) async fn query<T: DeserializeOwned>(socket: &Path, op: &str) -> Result<T, String> {
    let result = match tokio::time::timeout(QUERY_TIMEOUT, exchange(socket, op)).await {
        Ok(result) => result,
        Err(elapsed) => Err(elapsed.into()),
    };
    result.map_err(|error| format!("failed to query {}: {error}; see the log of the nova-node pod", socket.display()))
}

async fn exchange<T: DeserializeOwned>(socket: &Path, op: &str) -> anyhow::Result<T> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(format!("{{\"op\":\"{op}\"}}\n").as_bytes()).await?;

    let mut line = String::new();
    BufReader::new(stream.take(MAX_RESPONSE_LEN)).read_line(&mut line).await?;

    match serde_json::from_str(&line)? {
        AdminResponse::Result(value) => Ok(serde_json::from_value(value)?),
        AdminResponse::Error(error) => bail!("{}", error.message),
    }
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
pub(crate) async fn check_serving(agent: &Agent, pod_uid: &str) -> Result<(), String> {
    let pod = agent.pods().status_of(pod_uid);
    let pod = pod.ok_or("the pod has no endpoint on this node yet")?;
    if !matches!(pod.phase, Phase::Pending | Phase::Ready | Phase::Running) {
        return Err(format!("the pod's guest is not running ({:?}): {}", pod.phase, pod.reason));
    }

    let slots = agent.node().table.statuses(pod_uid, pod.generation);
    let mut views = Vec::new();
    for socket in slots.iter().filter(|slot| slot.live).filter_map(|slot| socket(&slot.slot)) {
        let all: Vec<EndpointView> = query(&socket, "endpoints").await?;
        let view = all.into_iter().find(|view| view.pod_uid == pod_uid && view.generation == pod.generation);
        views.push(view.unwrap_or_default());
    }

    check_views(&views)
}

/// Checks the views that the connected supervisors have of one endpoint.
///
/// A supervisor that is shutting down, or that the guest has not reached, gets none of the pod's calls. The others
/// must all be able to serve them.
fn check_views(views: &[EndpointView]) -> Result<(), String> {
    let is_reached = |view: &&EndpointView| !view.phase.is_empty() && !view.lacks.iter().any(|need| need == "guest");
    let used: Vec<_> = views.iter().filter(is_reached).filter(|view| view.reason != "shutdown").collect();

    if let Some(view) = used.iter().find(|view| view.phase != "SERVING") {
        return Err(format!("the pod's endpoint is {} ({}): {}", view.phase, view.reason, view.message));
    }
    if let Some(need) = used.iter().flat_map(|view| &view.lacks).next() {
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
        let lacks = lacks.iter().map(ToString::to_string).collect();
        EndpointView { phase: phase.into(), reason: reason.into(), lacks, ..EndpointView::default() }
    }

    #[test]
    fn every_reachable_supervisor_must_serve() {
        let serving = || view("SERVING", "", &[]);
        let stopping = view("DRAINING_NOW", "shutdown", &[]);
        let unreached = view("SERVING", "", &["guest"]);
        for other in [serving(), stopping.clone(), unreached.clone()] {
            assert_eq!(check_views(&[serving(), other]), Ok(()));
        }

        for other in [view("SVID_READY", "waiting_for_policy", &[]), view("SERVING", "", &["credential:key"])] {
            assert!(check_views(&[serving(), other]).is_err());
        }

        assert!(check_views(&[stopping, unreached, EndpointView::default()]).is_err());
    }
}
