//! An early check of a workload's limits, before a command pulls, stops or removes anything.

use nova_agent::guest::resource_limits;
use nova_local::pod::{self, InvalidSpecError};
use nova_local_api::{Create, WorkloadSpec};
use nova_proto::spec::Runtime;

use crate::node::LocalNode;

/// A limit that the node cannot enforce.
#[derive(Debug, thiserror::Error)]
pub enum LimitError {
    #[error(transparent)]
    Invalid(#[from] InvalidSpecError),
    #[error(transparent)]
    Node(#[from] nova_local_api::Error),
}

/// Fails with the alternatives if the node cannot enforce one of the workload's limits. Starts the node only if a
/// limit depends on it.
pub(crate) fn check(node: &LocalNode, workload: &WorkloadSpec) -> Result<(), LimitError> {
    if workload.max_connections.is_none() && !needs_cgroup(workload)? {
        return Ok(());
    }

    node.client().call(Create { dry_run: true, ..Create::new(workload.clone()) })?;
    Ok(())
}

fn needs_cgroup(workload: &WorkloadSpec) -> Result<bool, InvalidSpecError> {
    if workload.runtime() != Runtime::Container {
        return Ok(false);
    }

    let container = pod::check(workload)?;
    Ok(resource_limits(&container, Runtime::Container, None).is_err())
}
