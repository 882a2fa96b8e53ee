//! The lifecycle of an exposed port.

use std::sync::Arc;

use nova_model::Port;
use tokio::sync::watch;

/// The traffic that a port may serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortStage {
    /// New connections are accepted.
    Open,
    /// The peer instance accepts new connections. Open ones continue, except those that can reconnect between requests.
    HandedOver,
    /// New connections are not accepted, and in-flight requests may finish.
    Draining,
    /// All remaining connections are aborted.
    Closed,
}

/// The port that a connection arrived on.
#[derive(Debug, Clone)]
pub struct OpenPort {
    /// The port's spec at the time of accept.
    pub spec: Arc<Port>,
    stage: watch::Receiver<PortStage>,
}

impl OpenPort {
    pub fn new(spec: Arc<Port>, stage: watch::Receiver<PortStage>) -> Self {
        Self { spec, stage }
    }

    pub fn stage(&self) -> PortStage {
        *self.stage.borrow()
    }

    /// Subscribes to stage changes. A removed port publishes its final stage before the sender is dropped.
    pub fn watch(&self) -> watch::Receiver<PortStage> {
        self.stage.clone()
    }

    /// Resolves once the port has reached `stage`.
    pub async fn wait_for(&self, stage: PortStage) {
        let mut rx = self.stage.clone();
        if rx.wait_for(|current| *current >= stage).await.is_err() {
            // The sender is gone, so the port can now only end with its endpoint.
            std::future::pending().await
        }
    }
}

/// Returns whether `new` has the number or name of `old` but a different mode or protocol.
///
/// Connections to `old` must then be closed, since `new` would not have accepted them on the same terms.
pub(crate) fn is_incompatible_replacement(new: &Port, old: &Port) -> bool {
    let is_same_port = new.port == old.port || new.name == old.name;
    is_same_port && (new.mode != old.mode || new.protocol != old.protocol)
}
