//! A switch that has crashed comes back without flows, and forwards everything then. What belongs to ports is added again here, and what
//! belongs to a pod by that pod's task.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::network::namespaces;
use super::{FlowError, FlowManager, NODE_FLOWS, SUPERVISOR_FLOWS};

/// How often the switch is asked.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

impl FlowManager {
    /// Changes when the flows of pods are lost.
    pub(crate) fn subscribe_flow_loss(&self) -> watch::Receiver<()> {
        self.flows_lost.subscribe()
    }

    /// Sees to it that the switch has the flows of its ports, for ever.
    pub(crate) async fn reconcile_forever(self: Arc<Self>) -> Infallible {
        let mut was_failing = false;
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL).await;
            let restored = self.restore().await;
            if let Err(error) = &restored
                && !was_failing
            {
                tracing::warn!(%error, "nobody knows whether the switch has its flows");
            }
            was_failing = restored.is_err();
        }
    }

    async fn restore(&self) -> Result<(), FlowError> {
        let installed = self.installed_addresses().await?;
        for network in namespaces().filter(|network| !installed.contains(&network.0)) {
            if !self.closing().contains(&network) {
                // One that is being made has no port yet, and gets its flows with it.
                let _ = self.apply(SUPERVISOR_FLOWS, &network.port(), network.0).await;
            }
        }
        if !installed.contains(&self.shared.management) {
            self.apply(SUPERVISOR_FLOWS, &self.shared, self.shared.management).await?;
        }
        if !installed.contains(&Ipv4Addr::UNSPECIFIED) {
            self.apply(NODE_FLOWS, &self.shared, Ipv4Addr::UNSPECIFIED).await?;
            tracing::warn!("the switch had lost its flows: they are added again");
            self.flows_lost.send_replace(());
        }
        Ok(())
    }
}
