//! Rejects individual endpoints whose addresses or app socket this node cannot serve, with a remedy for the source.

use std::net::SocketAddr;

use nova_model::{Backend, PortTarget};
use nova_proto::phase::PhaseReason;
use nova_proto::uds::UdsRejectReason;

use super::update::{EndpointError, EndpointResult, Update};
use crate::endpoint::EndpointSpec;
use crate::net::addressing::Addressing;
use crate::net::apps::AppSockets;

/// Error message for a `Uds` endpoint on a node without app socket support.
pub(crate) const SOCKETS_DISABLED: &str =
    "app sockets are disabled on this node: add a [sockets] section to supervisor.toml";

pub(super) fn check_update(update: Update, sockets: &AppSockets, addressing: Addressing) -> Update {
    match update {
        Update::Snapshot { epoch, rows } => {
            Update::Snapshot { epoch, rows: rows.into_iter().map(|row| check(row, sockets, addressing)).collect() }
        }
        Update::Upsert(row) => Update::Upsert(Box::new(check(*row, sockets, addressing))),
        Update::Remove(key) => Update::Remove(key),
    }
}

/// Passes `row` through unless its addresses do not fit the route mode, or it names an app socket, and app sockets are
/// disabled or its path is unusable.
pub(crate) fn check(row: EndpointResult, sockets: &AppSockets, addressing: Addressing) -> EndpointResult {
    let spec = row?;
    if let Some((reason, message)) = address_error(&spec, addressing) {
        return Err(EndpointError::new(&spec, reason, message));
    }

    let Backend::Uds { file } = &spec.guest.backend else { return Ok(spec) };
    let Err(reason) = sockets.path(&spec.pod_uid, file) else { return Ok(spec) };
    let message = match reason {
        UdsRejectReason::Disabled => SOCKETS_DISABLED.to_owned(),
        UdsRejectReason::PathTooLong => {
            format!("the path of socket {:?} is too long: use a shorter name", file.as_str())
        }
        other => other.to_string(),
    };
    Err(EndpointError::new(&spec, PhaseReason::Socket(reason), message))
}

/// Returns the reason why the endpoint's addresses do not fit the route mode, if they do not.
pub(crate) fn address_error<G>(spec: &EndpointSpec<G>, addressing: Addressing) -> Option<(PhaseReason, String)> {
    let Some(subnet) = addressing.nominal_subnet() else {
        let port = spec.workload.ports.iter().find(|port| port.listen.is_some())?.name.as_str();
        let message = format!("port {port:?}: listen requires [routes] mode = \"loopback\"; remove it");
        return Some((PhaseReason::BadPort, message));
    };
    let ip = spec.ips().find(|ip| addressing.to_loopback(SocketAddr::new(*ip, 0)).is_none())?;
    Some((PhaseReason::BadIp, format!("{ip} is not a host address of the [routes] subnet; use one in {subnet}")))
}

/// Returns whether the pod requested socket delivery but has a guest with a port that targets something else. Such a
/// pod is still served, since the socket is only an alternative transport.
pub(crate) fn is_mismatched(spec: &EndpointSpec) -> bool {
    let Some(requested) = &spec.delivery else { return false };
    let is_requested_socket =
        |target: &PortTarget| matches!(target, PortTarget::Socket(file) if file == requested.file.as_str());
    spec.guest.backend.has_guest() && spec.workload.ports.iter().any(|port| !is_requested_socket(&port.target))
}
