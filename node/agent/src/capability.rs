//! Whether this node can run workloads. It says so in its labels, and only as long as every part is there: a pod that comes to a node
//! without one of them would run without a network, or without control of its syscalls.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::failure::FailureReason;
use crate::pods::Node;
use crate::supervisors::SupervisorStatus;
use crate::table::EndpointTable;

/// The label of a node that can. Whoever places pods looks for it.
pub const LABEL: &str = "nova.io/cap.nova-runtime";
/// How often the parts are looked at.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A part that is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingCapability {
    /// What a pod fails of that comes nevertheless.
    pub failure: FailureReason,
    /// What is missing, and what to do.
    pub message: String,
}

impl MissingCapability {
    /// Of an agent that has not looked yet.
    pub(crate) fn starting() -> Self {
        Self { failure: FailureReason::SupervisorUnavailable, message: "the agent has just started".to_owned() }
    }
}

/// Keeps `lacks` as they are now, for ever.
pub(crate) async fn monitor(node: Arc<Node>, missing: watch::Sender<Vec<MissingCapability>>) -> Infallible {
    loop {
        let current = check_node(&node).await;
        missing.send_if_modified(|previous| {
            let changed = *previous != current;
            if changed {
                tracing::info!(lacks = ?current.iter().map(|capability| &capability.message).collect::<Vec<_>>(), "parts of the node");
                *previous = current;
            }
            changed
        });
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn check_node(node: &Node) -> Vec<MissingCapability> {
    let mut missing = Vec::new();
    if let Err(message) = node.guests.check() {
        missing.push(MissingCapability { failure: FailureReason::VmBootFailed, message });
    }
    if !has_supervisor(&node.table) {
        let message = describe_missing_supervisor(&node.supervisors.status());
        missing.push(MissingCapability { failure: FailureReason::SupervisorUnavailable, message });
    }
    if let Some(syscalls) = &node.syscalls
        && let Err(message) = syscalls.check().await
    {
        missing.push(MissingCapability { failure: FailureReason::SupervisorUnavailable, message });
    }
    missing
}

/// One that has applied a revision is past its start.
fn has_supervisor(table: &EndpointTable) -> bool {
    table.slots().iter().any(|(key, info)| key.dedicated.is_empty() && info.live && info.applied > 0)
}

/// `started` are the supervisors that this agent runs itself.
fn describe_missing_supervisor(started: &[SupervisorStatus]) -> String {
    match started.iter().find(|status| status.dedicated.is_empty()) {
        None => {
            "no shared supervisor is connected and has taken its endpoints; start one, and let it connect here".into()
        }
        Some(SupervisorStatus { name, pid: 0, reason, .. }) => format!("supervisor {name} does not run: {reason}"),
        Some(SupervisorStatus { name, .. }) => {
            format!("supervisor {name} has not taken its endpoints yet; if it never does, look at its log in --run-dir")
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
        assert!(!has_supervisor(&table), "it has only just connected");
        table.record_applied(shared, 1);
        assert!(has_supervisor(&table));
        table.leave(shared);
        assert!(!has_supervisor(&table), "it is gone");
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
        assert!(describe_missing_supervisor(&[status(0, "a")]).contains("start one"), "that one is another workload's");
        assert!(describe_missing_supervisor(&[status(0, "")]).ends_with("does not run: no such key"));
        assert!(describe_missing_supervisor(&[status(7, "")]).contains("not taken its endpoints yet"));
    }
}
