//! The listening sockets of one endpoint: bound first, listening when novalet says READY.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use nova_model::Port;

use crate::control::plane::DataPlane;
use crate::control::state_machine::Failure;
use crate::control::why::Why;
use crate::endpoint::Endpoint;

/// Ports that are bound or listening.
#[derive(Default)]
pub(super) struct Ports(Vec<Open>);

struct Open {
    spec: Port,
    /// `None` once the data plane's threads have them, and before they are bound anew.
    bound: Option<Vec<OwnedFd>>,
    listens: bool,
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
    ) -> Result<(), Failure> {
        self.0.retain(|open| {
            let stays = wanted.contains(&open.spec);
            if !stays && open.has_listened {
                plane.close_port(endpoint, &open.spec);
            }
            stays
        });
        for spec in wanted {
            if !self.0.iter().any(|open| open.spec == *spec) {
                // Done before anything can fail: no caller may stay connected that the new port would not let in.
                plane.supersede(endpoint, spec);
                self.0.push(Open { spec: spec.clone(), bound: None, listens: false, has_listened: false });
            }
        }
        for open in self.0.iter_mut().filter(|open| open.bound.is_none() && !open.listens) {
            let bound = plane.bind(endpoint, &open.spec).map_err(|error| failed(&open.spec, "bound", &error))?;
            open.bound = Some(bound);
        }
        Ok(())
    }

    /// Forgets all ports. Their connections have ended with the endpoint.
    pub(super) fn close(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) {
        for open in self.0.drain(..).filter(|open| open.has_listened) {
            plane.close_port(endpoint, &open.spec);
        }
    }

    /// Listens on everything that is bound.
    pub(super) fn listen(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) -> Result<(), Failure> {
        let mut result = Ok(());
        for open in &mut self.0 {
            let Some(sockets) = open.bound.take() else { continue };
            match plane.listen(endpoint, &open.spec, sockets) {
                Ok(()) => (open.listens, open.has_listened) = (true, true),
                // The sockets are gone; they are bound anew at the next try.
                Err(error) => result = Err(failed(&open.spec, "opened for connections", &error)),
            }
        }
        result
    }

    /// Stops listening. What is open goes on, and the ports are bound again with the next [`Ports::bind`].
    pub(super) fn leave(&mut self, plane: &dyn DataPlane, endpoint: &Arc<Endpoint>) {
        for open in self.0.iter_mut().filter(|open| open.listens) {
            plane.leave_port(endpoint, &open.spec);
            open.listens = false;
        }
    }
}

fn failed(spec: &Port, what: &str, error: &std::io::Error) -> Failure {
    let hint = match error.kind() {
        std::io::ErrorKind::PermissionDenied => " (ports below 1024 need CAP_NET_BIND_SERVICE)",
        std::io::ErrorKind::AddrInUse => " (another program has it; ss -ltnp shows which)",
        _ => "",
    };
    Failure {
        why: Why::BindFailed,
        message: format!("port {} ({}) cannot be {what}: {error}{hint}", spec.port, spec.name),
    }
}
