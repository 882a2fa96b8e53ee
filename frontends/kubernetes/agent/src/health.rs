//! Reports the node's state: `ready` and `message` in the NodeConfig's status, `/healthz`, `/readyz` and `/metrics`.
//!
//! The node is ready while it can start pods. The agent's pod is ready only once the supervisors have been replaced
//! as well, which holds a DaemonSet rollout at the first node where that fails.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nova_agent::Agent;
use nova_daemon::component::{Component, ComponentRegistry};
use nova_daemon::config::MetricsConfig;
use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::metrics_server::MetricsServer;
use nova_proto::admin::supervisor::{EndpointView, Request};
use nova_proto::admin::{Problem, ProblemCode, Readiness};
use nova_proto::phase::PhaseReason;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::supervisors::admin;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SVID_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a problem must last before it is reported. The node then loses its label, and the kubelet rejects
/// pods that were scheduled just before, so a restart of the agent or of containerd must not count.
const GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The source of the node's status and metrics.
pub(crate) struct HealthReporter {
    pub(crate) context: Context,
    pub(crate) agent: Arc<Agent>,
    /// The step that the replacement of supervisors is at, until it is complete.
    pub(crate) upgrade: watch::Receiver<Option<String>>,
    /// Whether the class `nova` is enabled.
    pub(crate) expects_kata: bool,
}

/// A missed renewal, from the mildest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SvidState {
    Overdue,
    Expired,
}

impl SvidState {
    /// The text has no times or counts, since each change is a write to the API server.
    fn message(self) -> &'static str {
        match self {
            Self::Overdue => "SVIDs are overdue for renewal: check nova-controller, or SPIRE if it issues them",
            Self::Expired => {
                "SVIDs have expired, so mTLS calls fail: check nova-controller, or SPIRE if it issues them"
            }
        }
    }
}

/// Asks a supervisor whether it has missed a renewal. One that does not respond is reported elsewhere.
async fn svid_state(socket: &Path) -> Option<SvidState> {
    let endpoints: Vec<EndpointView> = admin::query(socket, Request::Endpoints).await.ok()?;
    if endpoints.iter().any(|endpoint| endpoint.reason == PhaseReason::SvidExpired) {
        return Some(SvidState::Expired);
    }

    let readiness: Readiness = admin::query(socket, Request::Ready).await.ok()?;
    let is_overdue = readiness.warnings.iter().any(|warning| warning.code == ProblemCode::SvidExpiring);
    is_overdue.then_some(SvidState::Overdue)
}

impl HealthReporter {
    pub(crate) async fn run(self) -> Infallible {
        let allow_from = ["0.0.0.0/0", "::/0"].iter().filter_map(|network| network.parse().ok()).collect();
        let config = MetricsConfig { listen: self.context.options.listen, allow_from };

        let reporter = Arc::new(self);
        let pods = Arc::clone(&reporter.agent);
        let is_workload = move |ip| pods.pods().placements().iter().any(|placement| placement.endpoint.ip == ip);

        // The agent has one thread, so any response shows that it is alive.
        let server = MetricsServer::new(config, is_workload, || async { true });
        let components = ComponentRegistry::new(vec![Arc::clone(&reporter) as Arc<dyn Component>]);
        let overdue = watch::Sender::new(None);
        tokio::join!(server.run(components), reporter.watch_svids(&overdue), reporter.update_status(&overdue)).2
    }

    /// Sets `overdue` while a supervisor has an SVID that was not renewed. The supervisors know that for both issuers.
    async fn watch_svids(&self, overdue: &watch::Sender<Option<&'static str>>) -> Infallible {
        loop {
            let slots = self.agent.node().table.slots();
            let sockets: Vec<_> = slots.keys().filter_map(admin::socket).collect();
            let states = join_all(sockets.iter().map(|socket| svid_state(socket))).await;

            overdue.send_replace(states.into_iter().flatten().max().map(SvidState::message));
            sleep(SVID_POLL_INTERVAL).await;
        }
    }

    async fn update_status(&self, overdue: &watch::Sender<Option<&'static str>>) -> Infallible {
        let mut last_ready = Instant::now();
        loop {
            let missing = self.agent.missing_capabilities().borrow().first().map(|missing| missing.message.clone());
            self.context.health.set("agent", missing);

            let problem = self.context.health.problem();
            let ready = problem.is_none();
            if ready {
                last_ready = Instant::now();
            }

            if ready || last_ready.elapsed() > GRACE_PERIOD {
                let message = self.problem().map(|problem| problem.message);
                let message = message.or_else(|| overdue.borrow().map(str::to_owned));
                let message = message.or_else(|| self.kata_notice()).or_else(|| self.outdated());
                let message = message.unwrap_or_default();
                self.context.status.send_if_modified(|status| {
                    let is_changed = status.ready != ready || status.message != message;
                    status.ready = ready;
                    status.message = message;
                    is_changed
                });
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports a problem with Kata, which does not affect readiness because other classes still work.
    fn kata_notice(&self) -> Option<String> {
        if !self.expects_kata {
            return None;
        }
        crate::kata::unavailable_message(&self.context.status.borrow())
    }

    /// Reports a dedicated supervisor that an upgrade has left running, since no second instance could take over.
    fn outdated(&self) -> Option<String> {
        let mut all = self.agent.node().supervisors.status().into_iter();
        let workload = all.find(|status| status.is_outdated && !status.dedicated.is_empty())?.dedicated;
        Some(format!(
            "the dedicated supervisor of {workload} is outdated; move all its pods off this node to replace it"
        ))
    }
}

impl Component for HealthReporter {
    fn name(&self) -> String {
        "node".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        self.context.health.problem().or_else(|| self.upgrade.borrow().clone()).map(Problem::other)
    }

    /// Merges the metrics of all supervisors, as `nova-supervisor metrics` does. Runs on the blocking pool.
    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        let queries = self.agent.node().table.slots().into_iter().filter_map(|(key, info)| {
            let socket = admin::socket(&key)?;
            let name = if key.dedicated.is_empty() { info.instance } else { key.dedicated };
            Some(async move { (name, admin::query(&socket, Request::Metrics).await, socket) })
        });

        for (name, metrics, socket) in Handle::current().block_on(join_all(queries)) {
            let help = "Whether the instance responded on its admin socket.";
            snapshot.gauge("nova_instance_up", help, &[("socket", &socket.display())], metrics.is_ok().into());
            snapshot.merge(metrics.unwrap_or_default(), Some(("supervisor", &name)));
        }
    }
}
