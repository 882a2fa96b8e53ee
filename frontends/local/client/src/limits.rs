//! An early check of a workload's limits, before a command stops or removes anything. The node repeats it.

use nova_agent::guest::{UnenforceableLimitError, resource_limits};
use nova_local::host::file_limit::{FileLimit, FileLimitError};
use nova_local::host::unit;
use nova_local::{pid_file, pod};
use nova_local_api::Workload;
use nova_model::spec::{SpecError, Validator};
use nova_proto::spec::Runtime;

use crate::node::LocalNode;

/// A limit that the node cannot enforce.
#[derive(Debug, thiserror::Error)]
pub enum LimitError {
    #[error("{name}: {error}: remove the limit, use a microVM, or run `nova doctor` for the cause")]
    Cgroup { name: String, error: UnenforceableLimitError },
    #[error(transparent)]
    Connections(#[from] FileLimitError),
    #[error(transparent)]
    Invalid(#[from] SpecError),
    #[error(transparent)]
    Node(#[from] nova_local_api::Error),
}

/// Fails with the alternatives if the node cannot enforce one of the workload's limits.
pub fn check(node: &LocalNode, workload: &Workload) -> Result<(), LimitError> {
    check_connections(node, workload)?;
    check_cgroup(node, workload)
}

fn check_connections(node: &LocalNode, workload: &Workload) -> Result<(), LimitError> {
    if workload.max_connections.is_none() {
        return Ok(());
    }

    // Another session, with another limit, may have started the node.
    node.client().ensure_running()?;
    let limit = pid_file::read(node.home().dir()).and_then(FileLimit::of_process);
    limit.map_or(Ok(()), |limit| Ok(limit.check(workload)?))
}

fn check_cgroup(node: &LocalNode, workload: &Workload) -> Result<(), LimitError> {
    if workload.runtime() != Runtime::Container {
        return Ok(());
    }

    let placement = Validator::new(pod::TRUST_DOMAIN).validate(pod::trial_pod(workload))?;
    let Some(launch) = &placement.launch.and_then(|launch| launch.image) else { return Ok(()) };
    if resource_limits(launch, workload.runtime(), None).is_ok() {
        return Ok(());
    }

    node.client().ensure_running()?;
    let cgroup = pid_file::read(node.home().dir()).and_then(|pid| unit::container_cgroup(node.home().dir(), pid));
    if let Err(error) = resource_limits(launch, workload.runtime(), cgroup.as_deref()) {
        return Err(LimitError::Cgroup { name: workload.name.clone(), error });
    }

    Ok(())
}
