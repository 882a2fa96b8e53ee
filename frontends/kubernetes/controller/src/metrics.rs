//! The controller's metrics. Only the leader updates those of reconciliations.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;
use nova_kube_api::node_config::NodeConfigSpec;

/// The serials of a node's bundles, by `NODE` or `NODE/TENANT/NAME`.
type Serials = BTreeMap<String, u64>;

#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) leader: AtomicU64,
    pub(crate) synced: AtomicU64,
    pub(crate) pods: AtomicU64,
    pub(crate) rejected_pods: AtomicU64,
    pub(crate) held_policies: AtomicU64,
    pub(crate) invalid_policies: AtomicU64,
    pub(crate) degraded_policies: AtomicU64,
    pub(crate) audit_namespaces: AtomicU64,
    pub(crate) reconciles: AtomicU64,
    pub(crate) reconcile_ms: AtomicU64,
    pub(crate) signed_bundles: AtomicU64,
    pub(crate) errors: AtomicU64,
    /// The bundles in each node's NodeConfig.
    published: Mutex<BTreeMap<String, Serials>>,
}

impl Metrics {
    /// Zeroes the gauges, so that a sum over all replicas is the leader's value.
    pub(crate) fn reset_gauges(&self) {
        for gauge in [
            &self.leader,
            &self.synced,
            &self.pods,
            &self.rejected_pods,
            &self.held_policies,
            &self.invalid_policies,
            &self.degraded_policies,
            &self.audit_namespaces,
        ] {
            gauge.store(0, Ordering::Relaxed);
        }

        self.published().clear();
    }

    /// Notes the serials in the NodeConfig that the API server has for `node`.
    pub(crate) fn set_published(&self, node: &str, spec: Option<&NodeConfigSpec>) {
        let Some(spec) = spec else {
            self.published().remove(node);
            return;
        };

        let mut serials = Serials::from([(node.to_owned(), spec.signing.serial)]);
        for (workload, record) in &spec.dedicated_signing {
            serials.insert(format!("{node}/{workload}"), record.serial);
        }
        self.published().insert(node.to_owned(), serials);
    }

    fn published(&self) -> MutexGuard<'_, BTreeMap<String, Serials>> {
        self.published.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Component for Metrics {
    fn name(&self) -> String {
        "controller".to_owned()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        for (name, help, value) in [
            ("leader", "Whether this replica is the leader.", &self.leader),
            ("synced", "Whether the leader's caches are synced, without which it publishes nothing.", &self.synced),
            ("pods", "Pods in NodeConfigs.", &self.pods),
            ("rejected_pods", "Pods that cannot run.", &self.rejected_pods),
            ("held_policies", "Policies that wait for approval.", &self.held_policies),
            ("invalid_policies", "Policies with errors.", &self.invalid_policies),
            ("degraded_policies", "Policies that some node lacks or has in an earlier form.", &self.degraded_policies),
            ("audit_namespaces", "Namespaces in audit mode.", &self.audit_namespaces),
            ("reconciles_total", "Reconciliation jobs.", &self.reconciles),
            ("reconcile_milliseconds_total", "Duration of reconciliation jobs, without writes.", &self.reconcile_ms),
            ("signed_bundles_total", "Bundles signed.", &self.signed_bundles),
            ("errors_total", "Failed writes other than conflicts, and bundles that failed to build.", &self.errors),
        ] {
            let name = format!("nova_controller_{name}");
            let value = value.load(Ordering::Relaxed);
            if name.ends_with("_total") {
                snapshot.counter(&name, help, &[], value);
            } else {
                snapshot.gauge(&name, help, &[], value);
            }
        }

        for (bundle, serial) in self.published().values().flatten() {
            let help = "Serial of the published bundle.";
            snapshot.gauge("nova_controller_bundle_serial", help, &[("bundle", bundle)], *serial);
        }
    }
}
