//! Whether this node reaches the socket of an app at all. If not, the endpoint is refused alone, and its source hears what to do.

use nova_model::{Backend, PortTarget};
use nova_proto::uds::UdsRejectReason;

use super::order::{Rejection, EndpointResult, Update};
use super::why::PhaseReason;
use crate::endpoint::EndpointSpec;
use crate::net::apps::AppSockets;

/// What to do where an app is called on its socket, and the node reaches none.
pub const SOCKETS_DISABLED: &str = "this node reaches no sockets of apps: add a section [sockets] to supervisor.toml";

/// The update, with endpoints whose sockets cannot be reached refused.
pub(super) fn check_update(update: Update, sockets: &AppSockets) -> Update {
    match update {
        Update::Snapshot { epoch, rows } => {
            Update::Snapshot { epoch, rows: rows.into_iter().map(|row| check(row, sockets)).collect() }
        }
        Update::Upsert(row) => Update::Upsert(Box::new(check(*row, sockets))),
        Update::Remove(key) => Update::Remove(key),
    }
}

/// The row, if there is no socket or its path is one that can be had.
///
/// # Errors
/// Why this node cannot reach the app, and what to do.
pub fn check(row: EndpointResult, sockets: &AppSockets) -> EndpointResult {
    let spec = row?;
    let Backend::Uds { file } = &spec.guest.backend else { return Ok(spec) };
    let Err(reason) = sockets.path(&spec.pod_uid, file) else { return Ok(spec) };
    let message = match reason {
        UdsRejectReason::Disabled => SOCKETS_DISABLED.to_owned(),
        UdsRejectReason::PathTooLong => format!("the path of socket {:?} is too long: give it a shorter name", file.as_str()),
        other => other.to_string(),
    };
    Err(Rejection { pod: spec.pod_uid.to_string(), generation: spec.generation, reason: PhaseReason::Socket(reason), message })
}

/// Whether the pod asked for a socket although it has a guest, and its ports lead elsewhere in there. It is served all the same: a socket is
/// only another way to the app.
#[must_use]
pub fn is_mismatched(spec: &EndpointSpec) -> bool {
    let Some(requested) = &spec.delivery else { return false };
    let is_requested_socket = |target: &PortTarget| matches!(target, PortTarget::Socket(file) if file == requested.file.as_str());
    spec.guest.backend.has_guest() && spec.workload.ports.iter().any(|port| !is_requested_socket(&port.target))
}
