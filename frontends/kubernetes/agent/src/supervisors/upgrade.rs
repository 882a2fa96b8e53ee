//! Replaces supervisors that were adopted with another release or configuration. See `docs/node/upgrade.md`.
//!
//! A shared supervisor is stopped only while the other one can do everything that it can. If a new instance does not
//! work, the second is therefore never stopped. The procedure keeps no state, so a restarted agent continues it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use nova_agent::control::table::SlotKey;
use nova_agent::{Agent, SYSCALL_SUPERVISOR, shared_name};
use nova_proto::admin::supervisor::{EndpointView, Request};
use nova_proto::admin::{Readiness, ReadinessCheck};
use nova_proto::phase::Phase;
use tokio::sync::watch;
use tokio::time::sleep;

use super::admin;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for guests to start using a new instance. Relays retry an unavailable one at least every two seconds.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The state of one supervisor.
#[derive(Debug, Default)]
struct Abilities {
    serving: BTreeSet<String>,
    /// Failed readiness checks, and missing prerequisites for outbound calls.
    problems: BTreeSet<String>,
}

/// Replaces outdated supervisors. `pending` describes the current step, and is `None` once both instances are up to
/// date and equally able to serve.
pub(crate) async fn run(agent: Arc<Agent>, pending: watch::Sender<Option<String>>) -> Infallible {
    while let Err(step) = advance(&agent).await {
        let previous = pending.send_replace(Some(step.clone()));
        if previous.as_ref() != Some(&step) {
            tracing::info!("{step}");
        }
        sleep(POLL_INTERVAL).await;
    }

    if is_outdated(&agent, SYSCALL_SUPERVISOR) {
        replace(&agent, SYSCALL_SUPERVISOR).await;
    }

    tracing::info!("both supervisors are up to date");
    pending.send_replace(None);
    std::future::pending().await
}

/// Replaces the instances that can be replaced now, or explains what the upgrade is waiting for.
async fn advance(agent: &Agent) -> Result<(), String> {
    if !agent.node().table.has_services() {
        return Err("waiting for the cluster's Services, which a new supervisor needs".to_owned());
    }

    let mut result = Ok(());
    for (slot, other) in [(0, 1), (1, 0)] {
        let takeover = check_takeover(agent, other, slot).await;
        if takeover.is_ok() && is_outdated(agent, &shared_name(slot)) {
            sleep(SETTLE_TIME).await;
            check_takeover(agent, other, slot).await?;
            replace(agent, &shared_name(slot)).await;
            return Err(format!("replaced supervisor {}", shared_name(slot)));
        }

        if result.is_ok()
            && let Err(cause) = takeover
        {
            result = Err(format!("waiting for supervisor {}: {cause}", shared_name(other)));
        }
    }

    result
}

fn is_outdated(agent: &Agent, name: &str) -> bool {
    agent.node().supervisors.status().iter().any(|status| status.name == name && status.is_outdated)
}

async fn replace(agent: &Agent, name: &str) {
    tracing::info!("replacing supervisor {name}, whose release or configuration has changed");
    while is_outdated(agent, name) {
        agent.node().supervisors.replace(name);
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that stopping the supervisor in slot `from` would lose nothing, because the one in slot `to` takes over.
async fn check_takeover(agent: &Agent, to: u32, from: u32) -> Result<(), String> {
    let key = |slot| SlotKey { dedicated: String::new(), slot };
    if !agent.node().table.slots().get(&key(to)).is_some_and(|info| info.live && info.applied > 0) {
        return Err("it has not connected; see its lines in the log of the nova-node pod".to_owned());
    }

    // An instance that does not respond has no problem that could excuse one of the other instance.
    let current = Abilities::query(&key(from)).await.unwrap_or_default();
    let successor = Abilities::query(&key(to)).await?;
    successor.check_covers(&current)
}

impl Abilities {
    async fn query(key: &SlotKey) -> Result<Self, String> {
        let socket = admin::socket(key).unwrap_or_default();
        let ready: Readiness = admin::query(&socket, Request::Ready).await?;
        let endpoints: Vec<EndpointView> = admin::query(&socket, Request::Endpoints).await?;
        Ok(Self::new(&ready.checks, &endpoints))
    }

    fn new(checks: &[ReadinessCheck], endpoints: &[EndpointView]) -> Self {
        let mut problems = BTreeSet::new();
        for check in checks.iter().filter(|check| !check.ok) {
            problems.insert(format!("its {} check fails", check.name));
        }

        let mut serving = BTreeSet::new();
        for view in endpoints {
            if view.phase == Phase::Serving {
                serving.insert(view.pod_uid.clone());
            }
            for need in &view.lacks {
                problems.insert(format!("it lacks the {need} of pod {}", view.pod_uid));
            }
        }

        Self { serving, problems }
    }

    /// Problems that both instances have are ignored, so that one broken pod cannot block an upgrade.
    fn check_covers(&self, other: &Self) -> Result<(), String> {
        const REMEDY: &str = "run `nova-supervisor ready` in the nova-node pod";

        if let Some(problem) = self.problems.difference(&other.problems).next() {
            return Err(format!("{problem}; {REMEDY}"));
        }
        if let Some(pod) = other.serving.difference(&self.serving).next() {
            return Err(format!("it does not serve pod {pod}; {REMEDY}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(is_ready: bool, phase: &str, lacks: &[&str]) -> Abilities {
        let lacks = lacks.iter().map(|need| need.to_string().into()).collect();
        let pod =
            EndpointView { pod_uid: "pod-a".into(), phase: phase.parse().unwrap(), lacks, ..EndpointView::default() };
        Abilities::new(&[ReadinessCheck { name: "policy".into(), ok: is_ready, problem: None }], &[pod])
    }

    #[test]
    fn takeover_must_lose_nothing() {
        let healthy = instance(true, "SERVING", &[]);
        for worse in
            [instance(false, "SERVING", &[]), instance(true, "WAITING", &[]), instance(true, "SERVING", &["guest"])]
        {
            assert!(worse.check_covers(&healthy).is_err(), "{worse:?}");
            assert_eq!(healthy.check_covers(&worse), Ok(()));
            assert_eq!(worse.check_covers(&worse), Ok(()), "a problem of both must not block an upgrade");
        }
    }
}
