//! The status of workloads while the daemon is stopped, or cannot start on a full disk.

use nova_agent::console::ContainerStatus;
use nova_local_api::{State, Workload, WorkloadStatus};

use crate::home::Home;
use crate::pid_file;

/// Returns the status that the workload's files show.
pub fn status(home: &Home, workload: &Workload) -> WorkloadStatus {
    let dir = home.container_dir(&workload.pod_uid);
    let container = ContainerStatus::read_or_explain(&dir);

    let state = match container.exit_code {
        Some(exit_code) => State::Exited { exit_code, error: container.error },
        None if !home.was_started(&workload.pod_uid) => State::Created,
        None if pid_file::is_stopped(home) => State::Stopped,
        None => State::Failed { error: "the node cannot start on a full disk".to_owned() },
    };
    WorkloadStatus {
        state,
        has_started: container.started_at.is_some(),
        is_oom_killed: container.is_oom_killed,
        is_timed_out: container.is_timed_out,
        ..WorkloadStatus::default()
    }
}
