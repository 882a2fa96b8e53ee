//! A switch that has crashed comes back without flows, and forwards everything then. What belongs to ports is added again here, and what
//! belongs to a pod by that pod's task.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::network::namespaces;
use super::{FlowError, Flows, NODE, SUPERVISOR};

/// How often the switch is asked.
const LOOK: Duration = Duration::from_secs(1);

impl Flows {
    /// Changes when the flows of pods are lost.
    pub(crate) fn losses(&self) -> watch::Receiver<()> {
        self.lost.subscribe()
    }

    /// Sees to it that the switch has the flows of its ports, for ever.
    pub(crate) async fn follow(self: Arc<Self>) -> Infallible {
        let mut was_away = false;
        loop {
            tokio::time::sleep(LOOK).await;
            let restored = self.restore().await;
            if let Err(error) = &restored
                && !was_away
            {
                tracing::warn!(%error, "nobody knows whether the switch has its flows");
            }
            was_away = restored.is_err();
        }
    }

    async fn restore(&self) -> Result<(), FlowError> {
        let there = self.owners().await?;
        for network in namespaces().filter(|network| !there.contains(&network.0)) {
            if !self.closing().contains(&network) {
                // One that is being made has no port yet, and gets its flows with it.
                let _ = self.apply(SUPERVISOR, &network.port(), network.0).await;
            }
        }
        if !there.contains(&self.shared.management) {
            self.apply(SUPERVISOR, &self.shared, self.shared.management).await?;
        }
        if !there.contains(&Ipv4Addr::UNSPECIFIED) {
            self.apply(NODE, &self.shared, Ipv4Addr::UNSPECIFIED).await?;
            tracing::warn!("the switch had lost its flows: they are added again");
            self.lost.send_replace(());
        }
        Ok(())
    }
}
