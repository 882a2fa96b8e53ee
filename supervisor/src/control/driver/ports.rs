//! The listening sockets of one endpoint: bound first, listening when novalet says READY.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use nova_model::Port;

use crate::control::plane::DataPlane;
use crate::control::state_machine::OpenError;
use crate::control::why::PhaseReason;
use crate::endpoint::Endpoint;

/// Ports that are bound or listening.
#[derive(Default)]
pub(super) struct Ports(Vec<PortEntry>);

struct PortEntry {
    spec: Port,
    /// `None` once the data plane's threads have them, and before they are bound anew.
    bound: Option<Vec<OwnedFd>>,
    is_listening: bool,
    /// Somebody may be connected.
    has_listened: bool,
}

impl Ports {
    /// Closes what is not wanted any more and binds what is new.
    pub(super) fn bind(
        &mut self,
        plane: &dyn DataPlane,
        endpoint: &Arc<Endpoint>,
        wanted: &[Port],
    ) -> Result<(), OpenError> {
        self.0.retain(|entry| {
            let keep = wanted.contains(&entry.spec);
            if !keep && entry.has_listened {
                plane.close_port(endpoint, &entry.spec);
            }
            keep
        });
        for spec in wanted {
            if !self.0.iter().any(|entry| entry.spec == *spec) {
                // Done before anything can fail: no caller may stay connected that the new port would not let in.
                plane.supersede(endpoint, spec);
                self.0.push(PortEntry { spec: spec.clone(), bound: None, is_listening: false, has_listened: false });
            }
        }
        for entry in self.0.iter_mut().filter(|entry| entry.bound.is_none() && !entry.is_listening) {
            let bound = plane.bind(endpoint, &entry.spec).map_err(|error| bind_error(&entry.spec, "bound", &error))?;
            entry.bound = Some(bound);
        }
        Ok(())
    }

    /// Forgets all ports. Their connections have ended with the endpoint.
    pub(super) fn close(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) {
        for entry in self.0.drain(..).filter(|entry| entry.has_listened) {
            plane.close_port(endpoint, &entry.spec);
        }
    }

    /// Listens on everything that is bound.
    pub(super) fn listen(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) -> Result<(), OpenError> {
        let mut result = Ok(());
        for entry in &mut self.0 {
            let Some(sockets) = entry.bound.take() else { continue };
            match plane.listen(endpoint, &entry.spec, sockets) {
                Ok(()) => (entry.is_listening, entry.has_listened) = (true, true),
                // The sockets are gone; they are bound anew at the next try.
                Err(error) => result = Err(bind_error(&entry.spec, "opened for connections", &error)),
            }
        }
        result
    }

    /// Stops listening. What is open goes on, and the ports are bound again with the next [`Ports::bind`].
    pub(super) fn stop_listening(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) {
        for entry in self.0.iter_mut().filter(|entry| entry.is_listening) {
            plane.hand_over_port(endpoint, &entry.spec);
            entry.is_listening = false;
        }
    }
}

fn bind_error(spec: &Port, operation: &str, error: &std::io::Error) -> OpenError {
    let hint = match error.kind() {
        std::io::ErrorKind::PermissionDenied => " (ports below 1024 need CAP_NET_BIND_SERVICE)",
        std::io::ErrorKind::AddrInUse => " (another program has it; ss -ltnp shows which)",
        _ => "",
    };
    OpenError {
        reason: PhaseReason::BindFailed,
        message: format!("port {} ({}) cannot be {operation}: {error}{hint}", spec.port, spec.name),
    }
}
