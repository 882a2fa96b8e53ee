//! The operations that must work while the daemon is stopped, or cannot start on a full disk.

use anyhow::ensure;
use nova_agent::console::ContainerStatus;
use nova_proto::local::{Remove, State, Workload, WorkloadStatus};

use crate::home::Home;
use crate::repo::{self, Workspace};
use crate::{pid_file, records, trash, volume};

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

/// Marks a workload as removed and deletes its writable layer, which needs no free space. The next daemon finishes the
/// removal.
pub fn remove(home: &Home, workload: &Workload, request: &Remove) -> anyhow::Result<()> {
    ensure!(pid_file::read(home.dir()).is_none(), "the node is not responding: run `nova doctor`");
    if !request.discard {
        repo::check_fetched(home, workload)?;
    }

    records::set_removed(home, workload, true)?;
    trash::remove_tree(Workspace::new(home, workload).dir())?;

    if request.volumes || workload.auto_remove {
        for path in volume::anonymous_paths(home, workload)? {
            trash::remove_tree(&path)?;
        }
    }

    trash::remove_tree(&home.container_dir(&workload.pod_uid))
}
