//! Moves a pod's OVS flows through their lifecycle: none, replies only, all traffic, established connections only,
//! none.

use std::sync::Arc;
use std::time::Duration;

use nova_proto::control::{Phase, State};
use tokio::sync::watch;

use super::resources::PHASES_WITH_SVID;
use super::{PodActor, PodResources};
use crate::history::Step;
use crate::net::flows::IngressMode;
use crate::placement::Placement;

/// Delay before retrying a failed flow update or supervisor start.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl PodActor {
    /// Admits as much traffic as the endpoint's phase allows. `READY` is published only once [`Self::is_open`] holds.
    pub(super) async fn update_flows(&mut self, desired: &Placement) {
        let Some(instance) = &self.instance else { return };
        let uid = self.uid();
        let table = Arc::clone(&self.node.table);
        let reached = |phases: &[Phase]| table.any_reached(&uid, instance.generation, phases);
        let has_svid = reached(&PHASES_WITH_SVID);
        let is_healthy = instance.published_state == State::Ready || reached(&[Phase::Healthy, Phase::Serving]);
        let open = is_healthy && desired.endpoint.state != nova_model::State::Pending;

        if has_svid && self.resources.is_some_and(|resources| resources.flow_mode.is_none()) {
            self.set_flow_mode(IngressMode::Replies).await;
        }
        if self.resources.is_some_and(|resources| resources.flow_mode.is_some()) {
            let mode = if open { IngressMode::All } else { IngressMode::Replies };
            self.set_flow_mode(mode).await;
        }
    }

    /// Blocks new inbound connections while established ones drain.
    pub(super) async fn block_new_connections(&mut self) {
        if self.resources.is_some_and(|resources| resources.inherited && resources.flow_mode.is_none()) {
            // The switch may have lost the flows that the next step modifies.
            self.set_flow_mode(IngressMode::Replies).await;
        }
        if self.resources.is_some_and(|resources| resources.flow_mode.is_some()) {
            self.set_flow_mode(IngressMode::Established).await;
        }
    }

    /// Returns whether inbound connections can reach the pod.
    pub(super) fn is_open(&self) -> bool {
        self.node.flows.is_none()
            || self.resources.is_some_and(|resources| resources.flow_mode == Some(IngressMode::All))
    }

    /// Removes the pod's flows. If this fails, `boot` removes them before the address is reused.
    pub(super) async fn remove_flows(&mut self, resources: PodResources) -> PodResources {
        let node = Arc::clone(&self.node);
        let Some(flows) = &node.flows else { return resources };
        let has_flows = resources.flow_mode.is_some() || resources.inherited;
        if !has_flows {
            return resources;
        }

        match flows.remove(resources.address).await {
            Ok(()) => self.record_address(resources, Step::FlowsRemoved),
            Err(error) => node.history.record(&self.uid(), resources.generation, Step::Failed, error.to_string()),
        }

        let resources = PodResources { flow_mode: None, inherited: false, flow_update_failed: false, ..resources };
        self.resources = Some(resources);
        resources
    }

    /// Resolves after the retry delay if `needs_retry` is set, and never otherwise.
    pub(super) async fn retry_delay(needs_retry: bool) {
        if needs_retry { tokio::time::sleep(RETRY_DELAY).await } else { std::future::pending().await }
    }

    /// Resolves when the switch has lost the pod's flows.
    pub(super) async fn flows_lost(losses: &mut Option<watch::Receiver<()>>) {
        let Some(losses) = losses else { return std::future::pending().await };
        if losses.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Marks the flows as missing so that the next reconciliation reinstalls them.
    pub(super) fn invalidate_flows(&mut self) {
        if let Some(resources) = &mut self.resources {
            resources.flow_mode = None;
            resources.inherited = true;
        }
    }

    async fn set_flow_mode(&mut self, flow_mode: IngressMode) {
        let node = Arc::clone(&self.node);
        let Some(flows) = &node.flows else { return };
        let Some(resources) = self.resources else { return };
        if resources.flow_mode == Some(flow_mode) {
            return;
        }

        let uid = self.uid();
        let network = node.supervisors.network_of_pod(&uid);
        let result = flows.set_ingress(resources.address, network, flow_mode).await;
        match &result {
            Ok(()) => self.record_address(resources, flow_mode.step()),
            // Report only the first failure, not every retry.
            Err(error) if !resources.flow_update_failed => {
                node.history.record(&uid, resources.generation, Step::Failed, error.to_string());
                self.status.send_modify(|status| status.reason = error.to_string());
            }
            Err(_) => {}
        }

        let flow_mode = if result.is_ok() { Some(flow_mode) } else { resources.flow_mode };
        self.resources = Some(PodResources { flow_mode, flow_update_failed: result.is_err(), ..resources });
    }
}
