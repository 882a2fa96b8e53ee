//! Metrics of completed calls, limited to the workloads and rules that are currently on this node.

use std::sync::Arc;
use std::time::Duration;

use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;

use super::worker::SharedState;
use crate::audit::{AuditSink, LabelScope};
use crate::endpoint::table::EndpointTable;
use crate::policy::active::PolicyCell;

/// Long, because a merge reads every rule of the bundle, and scrapes do not wait for it.
const MERGE_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct TrafficMetrics {
    audit: Arc<AuditSink>,
    endpoints: Arc<EndpointTable>,
    policy: Arc<PolicyCell>,
}

impl TrafficMetrics {
    pub(super) fn new(shared: &SharedState) -> Self {
        Self {
            audit: Arc::clone(&shared.audit),
            endpoints: Arc::clone(&shared.endpoints),
            policy: Arc::clone(&shared.policy),
        }
    }

    /// Frees the counters of removed workloads and rules, even if the node is never scraped. Runs indefinitely.
    pub(super) async fn merge_periodically(self) {
        loop {
            tokio::time::sleep(MERGE_INTERVAL).await;
            self.merge();
        }
    }

    fn merge(&self) {
        let endpoints = self.endpoints.load();
        let specs = endpoints.iter().map(|endpoint| endpoint.spec());
        let workloads = specs.map(|spec| (spec.workload.spiffe_id.to_string(), spec.workload.key())).collect();

        let policy = self.policy.load();
        let rules = policy.as_ref().map(|policy| policy.data().rule_ids()).unwrap_or_default();

        self.audit.merge_counters(&LabelScope { workloads, rules });
    }
}

impl Component for TrafficMetrics {
    fn name(&self) -> String {
        "traffic".to_owned()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        self.merge();
        self.audit.measure(snapshot);
    }
}
