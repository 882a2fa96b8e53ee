//! Derives a workload's status and events from the agent's view of its pod and the monitor's view of its container.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_agent::console::ContainerStatus;
use nova_agent::guest::Accel;
use nova_agent::host::path_watch::PathWatch;
use nova_agent::pods::{Phase, PodStatus};
use nova_local_api::{EventKind, State, WorkloadStatus};
use nova_proto::control;
use nova_proto::phase::PhaseReason;
use tokio::sync::watch;
use tokio::time::sleep;

use super::entry::Entry;
use super::node::Node;

/// The monitor reports through a file, so that its reports survive the daemon. The file is watched during a boot,
/// and later read at this interval while a client is subscribed to events.
const READ_INTERVAL: Duration = Duration::from_millis(500);
/// Exit code of a process that was killed by `SIGKILL`, as an app is by a forced removal.
const EXIT_KILLED: u8 = 137;

/// Begins to follow the workload's pod, if it has a new one.
pub(super) fn track(node: &Arc<Node>, entry: &Arc<Entry>) {
    let pod = node.agent.watch(&entry.id);
    if let Some(pod) = pod
        && entry.pod.set(pod.clone()).is_ok()
    {
        tokio::spawn(follow(Arc::clone(node), Arc::clone(entry), pod));
    }

    refresh(node, entry);
}

async fn follow(node: Arc<Node>, entry: Arc<Entry>, mut pod: watch::Receiver<PodStatus>) {
    let dir = node.home.container_dir(&entry.id);
    let mut files = PathWatch::new(&dir);
    loop {
        let state = refresh(&node, &entry).state;
        let must_read = matches!(state, State::Running { .. }) && node.events.receiver_count() > 0;
        if state != State::Starting {
            // Releases the inotify watch until the next boot.
            files = PathWatch::new(&dir);
        }

        tokio::select! {
            changed = pod.changed() => if changed.is_err() { return },
            () = files.changed(), if state == State::Starting => {}
            () = sleep(READ_INTERVAL), if must_read => {}
            () = node.subscribed.notified() => {}
        }
    }
}

/// Updates and returns the workload's status, and announces the changes.
pub(super) fn refresh(node: &Node, entry: &Entry) -> WorkloadStatus {
    let old = entry.status();
    // The removal deletes the files that the status comes from.
    let is_removed = entry.workload().is_removed;
    if is_removed && !old.state.is_active() {
        return old;
    }

    let mut new = observe(node, entry);
    if is_removed && old.has_started && new.state == State::Stopped {
        new.state = State::Exited { exit_code: EXIT_KILLED, error: None };
        new.has_started = true;
    }

    if new != old {
        tracing::debug!(workload = entry.name, generation = new.generation, state = ?new.state, "status changed");
        entry.observed.send_modify(|observed| observed.status = new.clone());
        for kind in events_between(&old, &new) {
            node.emit(entry, kind);
        }
    }

    if new.state.is_active() != old.state.is_active() {
        node.publish_later(entry);
    }
    new
}

/// Returns the path of the empty file that marks a workload as killed for filling the disk.
pub(super) fn disk_full_marker(node: &Node, entry: &Entry) -> PathBuf {
    node.home.container_dir(&entry.id).join("disk-full")
}

fn observe(node: &Node, entry: &Entry) -> WorkloadStatus {
    let pod = entry.pod.get().map(|pod| pod.borrow());
    let generation = pod.as_ref().map_or(0, |pod| pod.generation);
    let restart_count = pod.as_ref().map_or(0, |pod| pod.restart_count);
    let mut status = WorkloadStatus { state: State::Starting, generation, restart_count, ..WorkloadStatus::default() };
    if entry.observed.borrow().is_start_pending {
        return status;
    }

    let Some(pod) = pod else {
        status.state = entry.workload().damage.clone().map_or(State::Created, |error| State::Failed { error });
        return status;
    };

    // The monitor's file is still that of the previous boot.
    if matches!(pod.phase, Phase::WaitingForIp | Phase::Starting) {
        return status;
    }

    let container = ContainerStatus::read_or_explain(&node.home.container_dir(&entry.id));
    status.has_started = container.started_at.is_some();
    status.is_oom_killed = container.is_oom_killed;
    status.is_timed_out = container.is_timed_out;
    status.is_emulated = pod.accel.map(|accel| accel == Accel::Tcg);
    status.state = if pod.phase == Phase::Stopped && disk_full_marker(node, entry).exists() {
        State::Failed { error: "killed because it was filling the disk".to_owned() }
    } else {
        state_of(&pod, &container)
    };

    if status.state.is_active() {
        let failure = entry.publisher.dedicated_failure().map(|error| error.message);
        status.problem = failure.or_else(|| supervisor_problem(node, &pod));
    }
    // An error during the boot is followed by an exit, which reports it.
    if status.state != State::Starting && status.state.is_active() {
        status.problem = status.problem.or(container.error);
    }
    status
}

fn state_of(pod: &PodStatus, container: &ContainerStatus) -> State {
    match (pod.phase, pod.exit_code) {
        (Phase::Failed, _) => State::Failed { error: pod.reason.clone() },
        (Phase::Stopped | Phase::Exited, Some(exit_code)) => {
            State::Exited { exit_code, error: container.error.clone() }
        }
        (Phase::Stopped | Phase::Exited, None) => State::Stopped,
        (Phase::Restarting, exit_code) => State::Restarting { exit_code },
        _ => match container.started_at {
            Some(started_at) => State::Running { started_at, is_healthy: container.is_healthy },
            None => State::Starting,
        },
    }
}

/// Returns the supervisor's reason for rejecting the pod's endpoint, or for failing to open one of its ports.
fn supervisor_problem(node: &Node, pod: &PodStatus) -> Option<String> {
    let reports = node.agent.endpoint_statuses(pod);
    let mut statuses = reports.into_iter().filter(|report| report.live).filter_map(|report| report.status);

    let status = statuses.find(|status| {
        status.phase() == control::Phase::Rejected || PhaseReason::from_code(&status.reason) == PhaseReason::BindFailed
    })?;
    Some(format!("{} ({})", status.message, status.reason))
}

/// Returns the events that lead from one status to the next. A short job starts and exits between two observations.
fn events_between(old: &WorkloadStatus, new: &WorkloadStatus) -> Vec<EventKind> {
    let mut events = Vec::new();
    let is_new_boot = new.generation != old.generation;
    if new.has_started && (is_new_boot || !old.has_started) {
        events.push(EventKind::Started);
    }

    match health(new) {
        health_now if health_now == health(old) => {}
        Some(true) => events.push(EventKind::Healthy),
        Some(false) => events.push(EventKind::Unhealthy),
        None => {}
    }

    if is_new_boot || matches!(old.state, State::Starting | State::Running { .. }) {
        match new.state {
            State::Exited { exit_code, .. } => events.push(EventKind::Exited { exit_code: Some(exit_code) }),
            State::Restarting { exit_code } => events.push(EventKind::Exited { exit_code }),
            State::Stopped | State::Failed { .. } => events.push(EventKind::Exited { exit_code: None }),
            State::Created | State::Starting | State::Running { .. } => {}
        }
    }

    events
}

fn health(status: &WorkloadStatus) -> Option<bool> {
    match status.state {
        State::Running { is_healthy, .. } => is_healthy,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(state: State) -> WorkloadStatus {
        WorkloadStatus { has_started: state != State::Starting, state, generation: 1, ..WorkloadStatus::default() }
    }

    #[test]
    fn reports_start_of_short_job() {
        let exited = status(State::Exited { exit_code: 3, error: None });
        let events = events_between(&status(State::Starting), &exited);
        assert_eq!(events, [EventKind::Started, EventKind::Exited { exit_code: Some(3) }]);
    }

    #[test]
    fn reports_each_exit_once() {
        let restarting = status(State::Restarting { exit_code: Some(3) });
        assert_eq!(events_between(&restarting, &status(State::Exited { exit_code: 3, error: None })), []);
    }
}
