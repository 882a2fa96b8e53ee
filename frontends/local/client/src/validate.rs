//! Validates a workload, and names the flags that are wrong.

use nova_local::pod::{self, InvalidSpecError};
use nova_local_api::WorkloadSpec;

/// Fields of a pod spec, each with the flag that sets it.
const FIELD_NAMES: &[(&[&str], &str)] = &[
    (&["guest", "command"], "the command"),
    (&["guest", "entrypoint"], "--entrypoint"),
    (&["guest", "env"], "--env"),
    (&["guest", "extra_hosts"], "--add-host"),
    (&["guest", "healthcheck", "test"], "--health-cmd"),
    (&["guest", "healthcheck"], "--health-*"),
    (&["guest", "hostnames"], "--hostname"),
    (&["guest", "memory_mib"], "--memory"),
    (&["guest", "millicpus"], "--cpus"),
    (&["guest", "mounts"], "--volume or --tmpfs"),
    (&["guest", "nested"], "--nested"),
    (&["guest", "pids_limit"], "--pids-limit"),
    (&["guest", "restart"], "--restart"),
    (&["guest", "stop_signal"], "--stop-signal"),
    (&["guest", "stop_timeout_s"], "--stop-timeout"),
    (&["guest", "sysctls"], "--sysctl"),
    (&["guest", "timeout_s"], "--timeout"),
    (&["guest", "user"], "--user"),
    (&["guest", "workdir"], "--workdir"),
    (&["ports"], "--expose"),
];

/// The invalid settings of a workload, each under the name that the user knows.
#[derive(Debug, thiserror::Error)]
#[error("{}", explain(.cause))]
pub struct InvalidWorkloadError {
    cause: InvalidSpecError,
}

/// Checks the workload as the node will, before the image is pulled.
pub fn validate(workload: &WorkloadSpec) -> Result<(), InvalidWorkloadError> {
    match pod::check(workload) {
        Ok(_) => Ok(()),
        Err(cause) => Err(InvalidWorkloadError { cause }),
    }
}

/// Describes the validation errors of a workload in terms of its flags.
fn explain(error: &InvalidSpecError) -> String {
    let InvalidSpecError::Container(error) = error else { return error.to_string() };

    let mut lines = Vec::new();
    for field in error.fields() {
        let Some((_, flag)) = FIELD_NAMES.iter().find(|(path, _)| field.is_within(path)) else {
            lines.push(field.to_string());
            continue;
        };

        lines.push(format!("{flag}: {}; {}", field.cause, field.remedy));
    }

    lines.join("\n  ")
}
