//! An exposed port from its first caller to its last.

use std::sync::Arc;

use nova_model::Port;
use tokio::sync::watch;

/// How far a port may serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortStage {
    /// Callers are accepted.
    Open,
    /// The other instance takes new ones. Open connections go on, but for those that can begin anew after any request.
    HandedOver,
    /// No new connections; what is asked for on open ones finishes.
    Draining,
    /// Everything that is still open is cut.
    Closed,
}

/// The port that a connection came to.
#[derive(Debug, Clone)]
pub struct OpenPort {
    /// The port's spec when the connection came.
    pub spec: Arc<Port>,
    stage: watch::Receiver<PortStage>,
}

impl OpenPort {
    /// A port whose stage is the one in `stage`.
    #[must_use]
    pub fn new(spec: Arc<Port>, stage: watch::Receiver<PortStage>) -> Self {
        Self { spec, stage }
    }

    /// The port's stage now.
    #[must_use]
    pub fn stage(&self) -> PortStage {
        *self.stage.borrow()
    }

    /// The port's stage, to wait for changes. A port that is removed says so before its sender is dropped.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<PortStage> {
        self.stage.clone()
    }

    /// Resolves when the port has reached `stage`.
    pub async fn wait_for(&self, stage: PortStage) {
        let mut rx = self.stage.clone();
        if rx.wait_for(|current| *current >= stage).await.is_err() {
            // Nobody can end the port any more: it ends with its endpoint.
            std::future::pending().await
        }
    }
}

/// Whether `new` stands in the place of `old` (same number or name) but has another mode or protocol. Connections to
/// `old` must then end, since they could not have come to `new` in the same way.
#[must_use]
pub fn is_incompatible_replacement(new: &Port, old: &Port) -> bool {
    let is_same_port = new.port == old.port || new.name == old.name;
    is_same_port && (new.mode != old.mode || new.protocol != old.protocol)
}
