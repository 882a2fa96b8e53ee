//! Reads this node's endpoints from the file written by the node agent.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::path::Path;

use nova_daemon::{file_watch, report};
use nova_model::{Backend, Guest, Placement};
use nova_profile::store::AppIdentity;
use nova_proto::ids::{ImageDigest, PodUid, WorkloadId};

/// Maximum file size, enough for more than 20,000 endpoints.
const MAX_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// An error in the endpoints file, or in one of its entries.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EndpointsError {
    #[error(transparent)]
    Read(#[from] file_watch::ReadError),
    #[error(transparent)]
    Invalid(#[from] report::Report),
    #[error("{file}: endpoint {workload}: missing the guest's backend or boot_token; set both")]
    IncompleteGuest { file: String, workload: WorkloadId },
}

/// The parts of an endpoint that this daemon needs.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Endpoint {
    pub(crate) app: AppIdentity,
    pub(crate) pod_uid: PodUid,
    /// Incremented on every restart of the pod.
    pub(crate) generation: u64,
    /// The guest's transport and boot token.
    pub(crate) guest: Guest,
    /// Whether this pod's syscalls are recorded instead of checked against a profile.
    pub(crate) is_recorded: bool,
    /// Whether the guest is a pod whose requests name the image of their container.
    pub(crate) has_containers: bool,
    /// The images whose containers are recorded while they have no profile.
    pub(crate) recorded_images: BTreeSet<ImageDigest>,
}

impl Endpoint {
    /// Returns whether the pod, or any of its containers, asks to be recorded.
    pub(crate) fn has_recording(&self) -> bool {
        self.is_recorded || !self.recorded_images.is_empty()
    }

    /// Returns the app that makes a request for `image`, or `None` if this guest may not name one. The tenant and the
    /// workload never come from the guest.
    pub(crate) fn app_for(&self, image: Option<ImageDigest>) -> Option<AppIdentity> {
        let may_select = self.has_containers || image.is_none();
        may_select.then(|| self.app.with_image(image))
    }
}

/// The contents of the endpoints file.
pub(crate) struct EndpointsFile {
    pub(crate) endpoints: Vec<Endpoint>,
    /// An error for each entry that cannot be served.
    pub(crate) errors: Vec<EndpointsError>,
    /// The addresses of all entries, including those that this daemon does not serve.
    pub(crate) addresses: HashSet<IpAddr>,
}

/// Reads the endpoints of `node`. Fails only if the file as a whole cannot be read or parsed.
pub(crate) fn read(path: &Path, node: &str) -> Result<EndpointsFile, EndpointsError> {
    let bytes = file_watch::read(path, MAX_FILE_BYTES)?;
    let name = path.display().to_string();
    let table = report::decode_utf8(&name, &bytes).and_then(|text| nova_model::parse(&name, text));
    let placements = table?.endpoints.into_iter();
    let addresses = placements.as_slice().iter().flat_map(|placement| placement.endpoint.ips()).collect();
    let mut endpoints = Vec::new();
    let mut errors = Vec::new();

    // An app without a guest has no shim to forward its syscalls.
    let has_guest = |placement: &Placement| !matches!(placement.backend, Some(Backend::Uds { .. }));
    let is_local = |placement: &Placement| placement.node.as_deref().is_none_or(|other| other == node);
    for placement in placements.filter(is_local).filter(has_guest) {
        match to_endpoint(&name, placement) {
            Ok(endpoint) => endpoints.push(endpoint),
            Err(error) => errors.push(error),
        }
    }

    Ok(EndpointsFile { endpoints, errors, addresses })
}

fn to_endpoint(file: &str, placement: Placement) -> Result<Endpoint, EndpointsError> {
    let Placement { endpoint, backend, boot_token, spec, .. } = placement;
    let is_recorded = spec.guest.is_some_and(|guest| guest.record_syscalls);
    let workload = endpoint.workload;
    let pod_uid = endpoint.pod_uid;

    let guest = backend.zip(boot_token).map(|(backend, boot_token)| Guest { backend, boot_token });
    let Some(guest) = guest else {
        return Err(EndpointsError::IncompleteGuest { file: file.to_owned(), workload: workload.id });
    };

    let app = AppIdentity { tenant: workload.tenant, workload: workload.id, image: endpoint.image_digest };
    Ok(Endpoint {
        app,
        pod_uid,
        generation: endpoint.generation,
        guest,
        is_recorded,
        has_containers: spec.container_profiles,
        recorded_images: spec.recorded_images,
    })
}
