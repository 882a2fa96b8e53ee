//! Whether this node can run workloads. It says so in its labels, and only as long as every part is there: a pod that comes to a node
//! without one of them would run without a network, or without control of its syscalls.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::failure::Failure;
use crate::pods::Node;
use crate::supervisors::SupervisorStatus;
use crate::table::Table;

/// The label of a node that can. Whoever places pods looks for it.
pub const LABEL: &str = "nova.io/cap.nova-runtime";
/// How often the parts are looked at.
const LOOK: Duration = Duration::from_millis(250);

/// A part that is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lack {
    /// What a pod fails of that comes nevertheless.
    pub failure: Failure,
    /// What is missing, and what to do.
    pub what: String,
}

impl Lack {
    /// Of an agent that has not looked yet.
    pub(crate) fn of_a_start() -> Self {
        Self { failure: Failure::SupervisorUnavailable, what: "the agent has just started".to_owned() }
    }
}

/// Keeps `lacks` as they are now, for ever.
pub(crate) async fn follow(node: Arc<Node>, lacks: watch::Sender<Vec<Lack>>) -> Infallible {
    loop {
        let now = look(&node).await;
        lacks.send_if_modified(|before| {
            let is_new = *before != now;
            if is_new {
                tracing::info!(lacks = ?now.iter().map(|lack| &lack.what).collect::<Vec<_>>(), "parts of the node");
                *before = now;
            }
            is_new
        });
        tokio::time::sleep(LOOK).await;
    }
}

async fn look(node: &Node) -> Vec<Lack> {
    let mut lacks = Vec::new();
    if let Err(what) = node.guests.check() {
        lacks.push(Lack { failure: Failure::VmBootFailed, what });
    }
    if !has_supervisor(&node.table) {
        let what = why_no_supervisor(&node.supervisors.status());
        lacks.push(Lack { failure: Failure::SupervisorUnavailable, what });
    }
    if let Some(syscalls) = &node.syscalls
        && let Err(what) = syscalls.check().await
    {
        lacks.push(Lack { failure: Failure::SupervisorUnavailable, what });
    }
    lacks
}

/// One that has applied a revision is past its start.
fn has_supervisor(table: &Table) -> bool {
    table.slots().iter().any(|(key, info)| key.dedicated.is_empty() && info.live && info.applied > 0)
}

/// `started` are the supervisors that this agent runs itself.
fn why_no_supervisor(started: &[SupervisorStatus]) -> String {
    match started.iter().find(|own| own.dedicated.is_empty()) {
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
    fn only_a_connected_shared_supervisor_that_has_its_endpoints_counts() {
        let table = Table::new(1);
        let (dedicated, _updates) = table.join(Hello { dedicated_workload: "a".into(), ..Hello::default() });
        table.applied(dedicated, 1);
        let (shared, _updates) = table.join(Hello::default());
        assert!(!has_supervisor(&table), "it has only just connected");
        table.applied(shared, 1);
        assert!(has_supervisor(&table));
        table.leave(shared);
        assert!(!has_supervisor(&table), "it is gone");
    }

    #[test]
    fn a_supervisor_that_the_agent_starts_itself_says_why_it_is_missing() {
        let own = |pid, dedicated: &str| SupervisorStatus {
            name: "shared-0".into(),
            dedicated: dedicated.into(),
            pid,
            reason: "no such key".into(),
            ..SupervisorStatus::default()
        };
        assert!(why_no_supervisor(&[own(0, "a")]).contains("start one"), "that one is another workload's");
        assert!(why_no_supervisor(&[own(0, "")]).ends_with("does not run: no such key"));
        assert!(why_no_supervisor(&[own(7, "")]).contains("not taken its endpoints yet"));
    }
}
