//! The resource limits of a container.

use std::path::Path;

use nova_linux::cgroup;
use nova_model::ImageLaunch;
use nova_proto::container::ResourceLimits;
use nova_proto::spec::Runtime;

/// Stops a fork bomb. It is twice Podman's default, to leave room for browsers and parallel builds.
const DEFAULT_PIDS_LIMIT: u64 = 4096;

/// A container on the host's kernel asks for a limit whose cgroup controller the node lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot enforce a container's {0} limit, because the node has no cgroup for it")]
pub struct UnenforceableLimitError(&'static str);

/// Returns the limits of a container, or `None` if it runs without a cgroup. Containers on the host's kernel run below
/// the cgroup `parent`.
pub fn resource_limits(
    launch: &ImageLaunch,
    runtime: Runtime,
    parent: Option<&Path>,
) -> Result<Option<ResourceLimits>, UnenforceableLimitError> {
    let controllers = if runtime == Runtime::Container {
        parent.and_then(|dir| cgroup::controllers(dir).ok()).unwrap_or_default()
    } else {
        cgroup::CONTROLLERS.to_vec()
    };

    let pids = match launch.options.pids_limit {
        Some(0) => None,
        None if controllers.contains(&"pids") => Some(DEFAULT_PIDS_LIMIT),
        requested => requested,
    };
    let limits = ResourceLimits {
        memory_mib: launch.memory_limit_mib.map(u64::from),
        millicpus: launch.options.millicpus,
        pids,
    };

    for (controller, limit) in [("memory", limits.memory_mib), ("cpu", limits.millicpus), ("pids", limits.pids)] {
        if limit.is_some() && !controllers.contains(&controller) {
            return Err(UnenforceableLimitError(controller));
        }
    }

    Ok(if controllers.is_empty() { None } else { Some(limits) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_only_requested_limits() {
        let mut launch = ImageLaunch::default();
        assert_eq!(resource_limits(&launch, Runtime::Container, None), Ok(None));

        launch.options.pids_limit = Some(10);
        assert_eq!(resource_limits(&launch, Runtime::Container, None), Err(UnenforceableLimitError("pids")));

        // The controllers that systemd delegated to users before version 252.
        let parent = tempfile::tempdir().unwrap();
        std::fs::write(parent.path().join("cgroup.controllers"), "memory pids\n").unwrap();
        resource_limits(&launch, Runtime::Container, Some(parent.path())).unwrap();

        launch.options.millicpus = Some(500);
        assert_eq!(
            resource_limits(&launch, Runtime::Container, Some(parent.path())),
            Err(UnenforceableLimitError("cpu"))
        );
    }

    #[test]
    fn limits_processes_by_default() {
        for (pids_limit, expected) in [(None, Some(DEFAULT_PIDS_LIMIT)), (Some(0), None), (Some(7), Some(7))] {
            let mut launch = ImageLaunch::default();
            launch.options.pids_limit = pids_limit;
            assert_eq!(resource_limits(&launch, Runtime::Microvm, None).unwrap().unwrap().pids, expected);
        }
    }
}
