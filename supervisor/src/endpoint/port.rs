//! The lifecycle of an exposed port.

use std::sync::Arc;

use nova_model::{HealthCheck, Mode, PROBE_PORT, Port, PortTarget, PortTls, Protocol};
use nova_proto::ids::PortName;
use tokio::sync::watch;

/// The target that marks the probe port. Validation rejects it for the ports of a workload.
const NO_TARGET: PortTarget = PortTarget::Tcp(0);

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

    /// Returns whether the supervisor answers this port itself, with the results of probes.
    pub(crate) fn is_probe_port(&self) -> bool {
        self.spec.target == NO_TARGET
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

/// Returns the workload's ports, and the probe port if the endpoint has probes.
///
/// The probe port replaces a port with its number, so that a new Service cannot make a pod's probes fail.
pub(crate) fn listening_ports(spec: &nova_model::Endpoint) -> Vec<Port> {
    let mut ports = spec.workload.ports.clone();
    if !spec.probes.is_empty() {
        ports.retain(|port| port.port != PROBE_PORT);
        ports.extend(probe_port());
    }
    ports
}

fn probe_port() -> Option<Port> {
    Some(Port {
        name: PortName::new("nova-probes").ok()?,
        port: PROBE_PORT,
        listen: None,
        target: NO_TARGET,
        mode: Mode::Tcp,
        protocol: Protocol::Http,
        tls: PortTls::default(),
        health: HealthCheck::Disabled,
        proxy_v2: false,
        trusted_proxies: Vec::new(),
    })
}

/// Returns whether `new` has the number or name of `old` but a different mode or protocol.
///
/// Connections to `old` must then be closed, since `new` would not have accepted them on the same terms.
pub(crate) fn is_incompatible_replacement(new: &Port, old: &Port) -> bool {
    let is_same_port = new.port == old.port || new.name == old.name;
    is_same_port && (new.mode != old.mode || new.protocol != old.protocol)
}
