//! The endpoints of this node, from the file that the node agent writes.

use std::path::Path;

use nova_daemon::{file_watch, report};
use nova_model::{Backend, Guest, Placement};
use nova_proto::ids::{ImageDigest, PodUid, TenantId, WorkloadId};
use serde::{Deserialize, Serialize};

/// Most bytes of the file; 20,000 endpoints have less.
const MAX_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// What a profile is for, as audit lines say it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppIdentity {
    /// Whose it is.
    pub tenant: TenantId,
    /// Its workload.
    pub workload: WorkloadId,
    /// What it runs; none: the file does not say it, so no profile fits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageDigest>,
}

/// What is known here of one pod.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Endpoint {
    /// What runs in it.
    pub(crate) app: AppIdentity,
    /// Key of the endpoint.
    pub(crate) pod_uid: PodUid,
    /// Grows with every restart of the pod.
    pub(crate) generation: u64,
    /// How its guest is reached and recognised.
    pub(crate) guest: Guest,
}

/// The endpoints of `node`, and what is wrong with rows that cannot be served.
///
/// # Errors
/// When the file cannot be used at all.
pub(crate) fn read(path: &Path, node: &str) -> Result<(Vec<Endpoint>, Vec<String>), String> {
    let bytes = file_watch::read(path, MAX_FILE_BYTES).map_err(|error| error.to_string())?;
    let name = path.display().to_string();
    let table = report::decode_utf8(&name, &bytes).and_then(|text| nova_model::parse(&name, text));
    let placements = table.map_err(|report| report.to_string())?.endpoints.into_iter();
    let (mut endpoints, mut diagnostics) = (Vec::new(), Vec::new());
    // An app without a guest has nobody who would ask about its system calls.
    let has_guest = |placement: &Placement| !matches!(placement.backend, Some(Backend::Uds { .. }));
    for placement in placements.filter(|placement| placement.node.as_deref().is_none_or(|other| other == node) && has_guest(placement)) {
        match to_endpoint(placement) {
            Ok(endpoint) => endpoints.push(endpoint),
            Err(diagnostic) => diagnostics.push(format!("{name}: {diagnostic}")),
        }
    }
    Ok((endpoints, diagnostics))
}

fn to_endpoint(placement: Placement) -> Result<Endpoint, String> {
    let Placement { endpoint, backend, boot_token, .. } = placement;
    let (workload, pod_uid) = (endpoint.workload, endpoint.pod_uid);
    let guest = backend.zip(boot_token).map(|(backend, boot_token)| Guest { backend, boot_token });
    let guest = guest.ok_or_else(|| format!("endpoint {}: write backend and boot_token of its guest", workload.id))?;
    let app = AppIdentity { tenant: workload.tenant, workload: workload.id, image: endpoint.image };
    Ok(Endpoint { app, pod_uid, generation: endpoint.generation, guest })
}
