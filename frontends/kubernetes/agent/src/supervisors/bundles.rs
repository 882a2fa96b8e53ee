//! Delivers the NodeConfig's bundles to the supervisors, and starts a dedicated supervisor as soon as it has one.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use nova_agent::Agent;
use nova_daemon::error_chain::format_error_chain;
use nova_kube_api::node_config::{NodeConfigSpec, NodePod};
use nova_proto::admin::supervisor::{PolicyView, Request};
use nova_proto::ids::WorkloadKey;
use tokio::time::timeout;

use super::admin;
use crate::context::Context;
use crate::{files, paths};

/// Interval at which failed writes and starts are retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A bundle that a pod's supervisors must have activated before the pod starts.
pub(crate) struct RequiredBundle {
    /// The pod's workload as `TENANT/NAME` if it is dedicated, or else empty.
    dedicated: String,
    serial: Option<u64>,
}

/// Writes the bundles after every change. A bundle that leaves the NodeConfig stays in force for pods that still run.
pub(crate) async fn deliver(mut context: Context, agent: Arc<Agent>) -> Infallible {
    loop {
        let config = Arc::clone(&context.config.borrow_and_update());

        let mut problem = None;
        if let Some(bundle) = &config.bundle
            && let Err(error) = write(&agent, None, &bundle.0)
        {
            problem = Some(format!("{error:#}"));
        }
        for (key, bundle) in &config.dedicated_bundles {
            let Ok(workload) = key.parse::<WorkloadKey>() else { continue };
            if let Err(error) = write(&agent, Some(&workload), &bundle.0) {
                problem = Some(format!("{error:#}"));
            }
        }

        context.health.set("bundles", problem);
        let _ = timeout(RETRY_INTERVAL, context.config.changed()).await;
    }
}

/// Keeps a supervisor running for each dedicated bundle, so that it is ready before the pod's first container.
pub(crate) async fn reserve_dedicated(mut context: Context, agent: Arc<Agent>) -> Infallible {
    let mut reserved = BTreeSet::new();
    loop {
        let config = Arc::clone(&context.config.borrow_and_update());
        let needed: BTreeSet<WorkloadKey> =
            config.dedicated_bundles.keys().filter_map(|key| key.parse().ok()).collect();

        for workload in reserved.union(&needed) {
            if let Err(error) = agent.node().supervisors.reserve(workload, needed.contains(workload)).await {
                tracing::warn!(%workload, "failed to start a dedicated supervisor: {}", format_error_chain(&error));
            }
        }

        reserved = needed;
        let _ = timeout(RETRY_INTERVAL, context.config.changed()).await;
    }
}

/// Writes a bundle and notifies its supervisors. Their own polling would wait until the file stops changing.
fn write(agent: &Agent, workload: Option<&WorkloadKey>, bundle: &[u8]) -> anyhow::Result<()> {
    let name = workload.map(|key| paths::dedicated_name(key.tenant.as_str(), key.name.as_str()));
    let has_changed = files::write(&paths::bundle(name.as_deref()), bundle, 0o644, None)?;
    if has_changed {
        agent.node().table.reload(workload);
    }
    Ok(())
}

impl RequiredBundle {
    /// Returns the bundle that `config` has for `pod`.
    pub(crate) fn new(config: &NodeConfigSpec, pod: &NodePod) -> Result<Self, String> {
        let spec = &pod.endpoint;
        let (dedicated, bundle) = if spec.isolation.as_deref() == Some("dedicated") {
            let key = format!("{}/{}", spec.tenant, spec.workload_id);
            (key.clone(), config.dedicated_bundles.get(&key))
        } else {
            (String::new(), config.bundle.as_ref())
        };

        let bundle = bundle.ok_or("the pod has no policy bundle yet; see the log of nova-controller")?;
        let inspection = nova_bundle::inspect(&bundle.0).map_err(|error| format!("invalid policy bundle: {error}"))?;
        Ok(Self { dedicated, serial: inspection.manifest.serial() })
    }

    /// Checks that every connected supervisor of the pod has activated this bundle or a newer one.
    pub(crate) async fn check_active(&self, agent: &Agent) -> Result<(), String> {
        for socket in admin::connected(agent, &self.dedicated)? {
            let policy: PolicyView = admin::query(&socket, Request::Policy).await?;
            if policy.serial < self.serial {
                let cause = policy.last_error.map(|error| format!(": {}", error.message)).unwrap_or_default();
                return Err(format!("a supervisor has not activated the pod's policy bundle{cause}"));
            }
        }
        Ok(())
    }
}
