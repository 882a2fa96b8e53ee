//! Checks that this host can run a draft, and has the node create it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::str::Utf8Error;

use nova_images::store::Image;
use nova_local::client::{Connection, Reply};
use nova_local::home::StateError;
use nova_local::host::{self, HostError, MicrovmTools};
use nova_local::volume::{self, VolumeError};
use nova_local::{compat, shares};
use nova_local_api::{Create, Workload, WorkloadSpec};
use nova_model::spec::MountSpec;
use nova_proto::spec::Runtime;
use nova_registry::PullError;

use crate::draft::Draft;
use crate::emulation::{self, EmulationError};
use crate::limits::{self, LimitError};
use crate::node::LocalNode;
use crate::validate::{InvalidWorkloadError, validate};
use crate::{exposure, network};

/// A workload that the node removes if this is dropped before its start, as when the user presses Ctrl-C.
pub struct NewWorkload {
    /// The workload as the node has saved it.
    pub workload: Workload,
    _connection: Connection,
}

/// A failure to create a workload on this host.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error("cannot run microVMs (--isolation container is a weaker alternative): {cause}")]
    NoMicrovms { cause: HostError },
    #[error("cannot run {image}: {cause}")]
    Image { image: String, cause: InvalidWorkloadError },
    #[error("cannot share {path}: {cause}")]
    Share { path: String, cause: io::Error },
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(transparent)]
    Emulation(#[from] EmulationError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Pull(#[from] PullError),
    #[error(transparent)]
    SecretNotUtf8(#[from] Utf8Error),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Node(#[from] nova_local_api::Error),
}

/// Pulls the image, and has the node create the workload.
pub fn create(node: &LocalNode, draft: Draft) -> Result<NewWorkload, CreateError> {
    let Draft { mut workload, secrets, shared, pull } = draft;

    check_tools(&workload)?;
    limits::check(node, &workload)?;
    volume::check_sharing(node.home(), &workload)?;
    emulation::check(node, &workload)?;

    let image = node.puller().ensure(&shared, &workload.image_name, pull)?;
    workload.guest.image = Some(image.id.to_string());
    apply_image(node, &mut workload, &image)?;

    create_host_paths(&workload.guest.mounts)?;

    let mut secret_values = BTreeMap::new();
    for (credential, value) in secrets {
        secret_values.insert(credential, str::from_utf8(&value)?.to_owned());
    }

    let call = Create { secret_values, is_provisional: true, ..Create::new(workload) };
    let Reply { output: created, connection } = node.client().call_and_hold(call)?;

    node.forward(created.notes);
    exposure::warn(node, &created.workload)?;
    network::warn(node, &created.workload)?;
    Ok(NewWorkload { workload: created.workload, _connection: connection })
}

/// Fails if the host lacks a program that the workload needs.
fn check_tools(workload: &WorkloadSpec) -> Result<(), CreateError> {
    if workload.runtime() != Runtime::Container {
        MicrovmTools::find().map_err(|cause| CreateError::NoMicrovms { cause })?;
        if workload.guest.mounts.iter().any(|mount| mount.workspace || mount.shared || mount.shared_path().is_some()) {
            host::require("virtiofsd")?;
        }
    }

    Ok(())
}

/// Adds the image's `EXPOSE` ports and `VOLUME` mounts.
fn apply_image(node: &LocalNode, workload: &mut WorkloadSpec, image: &Image) -> Result<(), CreateError> {
    node.forward(compat::apply_image(workload, image));
    validate(workload).map_err(|cause| CreateError::Image { image: workload.image_name.clone(), cause })
}

/// Creates missing host directories as Docker does, with the user's umask. They have been checked, so they
/// are not resolved again.
fn create_host_paths(mounts: &[MountSpec]) -> Result<(), CreateError> {
    for path in mounts.iter().filter_map(MountSpec::shared_path) {
        shares::create_missing(Path::new(path)).map_err(|cause| CreateError::Share { path: path.to_owned(), cause })?;
    }

    Ok(())
}
