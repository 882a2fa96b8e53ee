//! An early check of a container's resource limits. The node agent repeats it at every boot.

use anyhow::bail;
use nova_agent::guest::resource_limits;
use nova_local::home::Home;
use nova_local::{config, pid_file, unit};
use nova_model::spec::Validator;
use nova_proto::local::Workload;
use nova_proto::spec::Runtime;

use crate::node;

/// Fails with the alternatives if the node cannot enforce one of the workload's limits.
pub(crate) fn check(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    if workload.runtime() != Runtime::Container {
        return Ok(());
    }

    let placement = Validator::new(config::TRUST_DOMAIN).validate(config::trial_pod(workload))?;
    let Some(launch) = &placement.launch.and_then(|launch| launch.image) else { return Ok(()) };
    if resource_limits(launch, workload.runtime(), None).is_ok() {
        return Ok(());
    }

    node::client(home).ensure_running()?;
    let cgroup = pid_file::read(home.dir()).and_then(|pid| unit::container_cgroup(home, pid));
    if let Err(error) = resource_limits(launch, workload.runtime(), cgroup.as_deref()) {
        bail!("{}: {error}: remove the limit, use a microVM, or run `nova doctor` for the cause", workload.name);
    }

    Ok(())
}
