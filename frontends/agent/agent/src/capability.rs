//! Monitors whether this node can run workloads.
//!
//! The node advertises its capability label only while every component is available. Otherwise a pod placed here would
//! run without a network or without syscall supervision.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::control::table::EndpointTable;
use crate::pods::{FailureReason, Node};
use crate::supervisors::SupervisorStatus;

/// Node label that tells the scheduler this node can run workloads.
pub const LABEL: &str = "nova.io/cap.nova-runtime";
/// Interval between component checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A required node component that is unavailable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingCapability {
    /// The failure reported for a pod that is placed here anyway.
    pub failure: FailureReason,
    /// Description of the problem and its remedy.
    pub message: String,
}

impl MissingCapability {
    /// Returns the placeholder used until the first check completes.
    pub(crate) fn starting() -> Self {
        Self { failure: FailureReason::SupervisorUnavailable, message: "the agent has just started".to_owned() }
    }
}

/// Periodically checks the node and publishes the missing capabilities. Never returns.
pub(crate) async fn monitor(
    node: Arc<Node>,
    missing: watch::Sender<Vec<MissingCapability>>,
    healthy_interval: Option<Duration>,
) -> Infallible {
    let mut sessions = node.table.session_changes();
    loop {
        let current = check_node(&node).await;
        missing.send_if_modified(|previous| {
            let changed = *previous != current;
            if changed {
                let messages: Vec<_> = current.iter().map(|capability| &capability.message).collect();
                tracing::info!(missing = ?messages, "node capabilities changed");
                *previous = current;
            }
            changed
        });

        match healthy_interval {
            Some(interval) if missing.borrow().is_empty() => {
                let _ = tokio::time::timeout(interval, sessions.changed()).await;
            }
            _ => tokio::time::sleep(CHECK_INTERVAL).await,
        }
    }
}

async fn check_node(node: &Node) -> Vec<MissingCapability> {
    let mut missing = Vec::new();
    if let Err(error) = node.guests.check() {
        missing.push(MissingCapability { failure: FailureReason::VmBootFailed, message: error.to_string() });
    }

    if !has_supervisor(&node.table) {
        let message = describe_missing_supervisor(&node.supervisors.status());
        missing.push(MissingCapability { failure: FailureReason::SupervisorUnavailable, message });
    }

    if let Some(syscalls) = &node.syscalls
        && let Err(error) = syscalls.check().await
    {
        missing.push(MissingCapability { failure: FailureReason::SupervisorUnavailable, message: error.to_string() });
    }

    missing
}

/// Returns whether a shared supervisor is connected and has applied a revision, which means that it has finished
/// starting.
fn has_supervisor(table: &EndpointTable) -> bool {
    table.slots().iter().any(|(key, info)| key.dedicated.is_empty() && info.live && info.applied > 0)
}

/// Explains why no shared supervisor is available. `started` lists the supervisors managed by this agent.
fn describe_missing_supervisor(started: &[SupervisorStatus]) -> String {
    match started.iter().find(|status| status.dedicated.is_empty()) {
        None => {
            "no shared supervisor has connected and synced its endpoints; start one and point it at this agent".into()
        }
        Some(SupervisorStatus { name, pid: 0, reason, .. }) => format!("supervisor {name} is not running: {reason}"),
        Some(SupervisorStatus { name, .. }) => {
            format!("supervisor {name} has not synced its endpoints yet; if this persists, run `nova doctor`")
        }
    }
}

#[cfg(test)]
mod tests {
    use nova_proto::control::Hello;

    use super::*;

    #[test]
    fn requires_synced_shared_supervisor() {
        let table = EndpointTable::new(1);
        let (dedicated, _updates) = table.join(Hello { dedicated_workload: "a".into(), ..Hello::default() });
        table.record_applied(dedicated, 1);
        let (shared, _updates) = table.join(Hello::default());
        assert!(!has_supervisor(&table), "no revision applied yet");

        table.record_applied(shared, 1);
        assert!(has_supervisor(&table));

        table.leave(shared);
        assert!(!has_supervisor(&table), "disconnected");
    }

    #[test]
    fn explains_missing_supervisor() {
        let status = |pid, dedicated: &str| SupervisorStatus {
            name: "shared-0".into(),
            dedicated: dedicated.into(),
            pid,
            reason: "no such key".into(),
            ..SupervisorStatus::default()
        };
        assert!(
            describe_missing_supervisor(&[status(0, "a")]).contains("start one"),
            "dedicated supervisors do not count"
        );
        assert!(describe_missing_supervisor(&[status(0, "")]).ends_with("is not running: no such key"));
        assert!(describe_missing_supervisor(&[status(7, "")]).contains("not synced its endpoints yet"));
    }
}
