//! An endpoint's listening sockets. They are bound early, and listen only once the node agent sets READY.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use nova_model::Port;
use nova_proto::phase::PhaseReason;

use crate::control::plane::DataPlane;
use crate::control::state_machine::OpenError;
use crate::endpoint::Endpoint;

/// Ports that are bound or listening.
#[derive(Default)]
pub(super) struct Ports(Vec<PortEntry>);

struct PortEntry {
    spec: Port,
    /// `None` after the sockets move to the data-plane threads, until they are bound again.
    bound: Option<Vec<OwnedFd>>,
    is_listening: bool,
    /// Whether the port may have open connections.
    has_listened: bool,
}

impl Ports {
    /// Updates changed ports, closes those that are not in `wanted` and binds new ones.
    pub(super) fn bind(
        &mut self,
        plane: &dyn DataPlane,
        endpoint: &Arc<Endpoint>,
        wanted: &[Port],
    ) -> Result<(), OpenError> {
        let added: Vec<_> = wanted.iter().filter(|spec| !self.contains(spec)).collect();
        self.0.retain_mut(|entry| {
            if wanted.contains(&entry.spec) {
                return true;
            }

            if let Some(spec) = wanted.iter().find(|spec| spec.port == entry.spec.port)
                && entry.is_listening
                && plane.update_port(endpoint, &entry.spec, spec)
            {
                entry.spec = spec.clone();
                return true;
            }

            if entry.has_listened {
                plane.close_port(endpoint, &entry.spec);
            }

            false
        });

        for spec in added {
            // Do this before anything can fail, so that no client stays connected that the new spec would deny.
            plane.supersede(endpoint, spec);
            if !self.contains(spec) {
                self.0.push(PortEntry { spec: spec.clone(), bound: None, is_listening: false, has_listened: false });
            }
        }

        for entry in self.0.iter_mut().filter(|entry| entry.bound.is_none() && !entry.is_listening) {
            let bound = plane.bind(endpoint, &entry.spec).map_err(|error| bind_error(&entry.spec, "bind", &error))?;
            entry.bound = Some(bound);
        }

        Ok(())
    }

    fn contains(&self, spec: &Port) -> bool {
        self.0.iter().any(|entry| entry.spec == *spec)
    }

    /// Closes all ports. Their connections have already ended with the endpoint.
    pub(super) fn close(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) {
        for entry in self.0.drain(..).filter(|entry| entry.has_listened) {
            plane.close_port(endpoint, &entry.spec);
        }
    }

    pub(super) fn listen(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) -> Result<(), OpenError> {
        let mut result = Ok(());
        for entry in &mut self.0 {
            let Some(sockets) = entry.bound.take() else { continue };
            match plane.listen(endpoint, &entry.spec, sockets) {
                Ok(()) => (entry.is_listening, entry.has_listened) = (true, true),
                // The sockets were consumed, so the next attempt binds them again.
                Err(error) => result = Err(bind_error(&entry.spec, "listen on", &error)),
            }
        }

        result
    }

    /// Stops listening without closing open connections. The next [`Ports::bind`] binds the ports again.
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
        std::io::ErrorKind::AddrInUse => " (in use by another process; see ss -ltnp)",
        _ => "",
    };
    let message = format!("failed to {operation} port {} ({}): {error}{hint}", spec.port, spec.name);
    OpenError { reason: PhaseReason::BindFailed, message }
}
