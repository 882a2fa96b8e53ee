//! Restores flows after a switch crash, which leaves it with no flows and forwarding everything.
//!
//! Node and port flows are restored here. Each pod's task restores its own.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::network::namespaces;
use super::{FlowError, FlowManager, NODE_FLOWS};
use crate::lock;

/// Interval between checks of the switch.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

impl FlowManager {
    /// Returns a receiver that is notified when the pods' flows have been lost.
    pub(crate) fn subscribe_flow_loss(&self) -> watch::Receiver<()> {
        self.flows_lost.subscribe()
    }

    /// Periodically restores missing node and port flows. Never returns.
    pub(crate) async fn reconcile_forever(self: Arc<Self>) -> Infallible {
        let mut was_failing = false;
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL).await;
            let restored = self.restore().await;
            if let Err(error) = &restored
                && !was_failing
            {
                tracing::warn!(%error, "failed to reconcile OVS flows");
            }

            was_failing = restored.is_err();
        }
    }

    async fn restore(&self) -> Result<(), FlowError> {
        let installed = self.installed_addresses().await?;
        for network in namespaces().filter(|network| !installed.contains(&network.0)) {
            if !lock(&self.closing).contains(&network) {
                // This fails for a network still being created, which gets its flows along with its port.
                let _ = self.apply_port(&network.port()).await;
            }
        }

        if !installed.contains(&self.shared.management) {
            self.apply_port(&self.shared).await?;
        }

        if !installed.contains(&Ipv4Addr::UNSPECIFIED) {
            self.apply(NODE_FLOWS, &self.shared, Ipv4Addr::UNSPECIFIED).await?;
            tracing::warn!("the switch lost its flows, reinstalling them");
            self.flows_lost.send_replace(());
        }

        Ok(())
    }
}
