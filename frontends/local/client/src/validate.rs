//! Validates a workload, and names the flags or Compose keys that are wrong.

use nova_local::pod::{self, InvalidSpecError};
use nova_local_api::WorkloadSpec;

/// Fields of a pod spec, each with the flag and the Compose key that set it.
const FIELD_NAMES: &[(&[&str], &str, &str)] = &[
    (&["guest", "command"], "the command", "command"),
    (&["guest", "entrypoint"], "--entrypoint", "entrypoint"),
    (&["guest", "env"], "--env", "environment"),
    (&["guest", "files"], "files", "secrets or configs"),
    (&["guest", "extra_hosts"], "--add-host", "extra_hosts"),
    (&["guest", "healthcheck", "test"], "--health-cmd", "healthcheck.test"),
    (&["guest", "healthcheck"], "--health-*", "healthcheck"),
    (&["guest", "hostnames"], "--hostname", "hostname"),
    (&["guest", "memory_mib"], "--memory", "mem_limit"),
    (&["guest", "millicpus"], "--cpus", "cpus"),
    (&["guest", "mounts"], "--volume or --tmpfs", "volumes or tmpfs"),
    (&["guest", "nested"], "--nested", "nested"),
    (&["guest", "pids_limit"], "--pids-limit", "pids_limit"),
    (&["guest", "restart"], "--restart", "restart"),
    (&["guest", "stop_signal"], "--stop-signal", "stop_signal"),
    (&["guest", "stop_timeout_s"], "--stop-timeout", "stop_grace_period"),
    (&["guest", "sysctls"], "--sysctl", "sysctls"),
    (&["guest", "timeout_s"], "--timeout", "timeout"),
    (&["guest", "user"], "--user", "user"),
    (&["guest", "workdir"], "--workdir", "working_dir"),
    (&["ports"], "--expose", "expose"),
];

/// The invalid settings of a workload, each under the name that the user knows.
#[derive(Debug, thiserror::Error)]
#[error("{}", explain(.cause, *.is_service))]
pub struct InvalidWorkloadError {
    cause: InvalidSpecError,
    is_service: bool,
}

/// Checks the workload as the node will, before the image is pulled.
pub fn validate(workload: &WorkloadSpec) -> Result<(), InvalidWorkloadError> {
    match pod::check(workload) {
        Ok(_) => Ok(()),
        Err(cause) => Err(InvalidWorkloadError { cause, is_service: workload.project.is_some() }),
    }
}

/// Describes the validation errors of a workload in terms of its flags or Compose keys.
fn explain(error: &InvalidSpecError, is_service: bool) -> String {
    let InvalidSpecError::Container(error) = error else { return error.to_string() };

    let mut lines = Vec::new();
    for field in error.fields() {
        let Some((_, flag, key)) = FIELD_NAMES.iter().find(|(path, ..)| field.is_within(path)) else {
            lines.push(field.to_string());
            continue;
        };

        let name = if is_service { key } else { flag };
        lines.push(format!("{name}: {}; {}", field.cause, field.remedy));
    }

    lines.join("\n  ")
}
