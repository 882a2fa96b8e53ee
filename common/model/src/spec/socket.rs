//! Validates the Unix socket settings of a container, so that errors surface when the pod is defined rather than on the
//! first call.

use std::path::Path;

use nova_proto::ids::PodUid;
use nova_proto::uds::{self, UdsRejectReason, Volume};

use super::checker::Checker;
use super::types::PodSpec;
use crate::{Port, PortTarget, SocketSelection, ValueError};

/// Maximum number of volumes per pod.
const MAX_VOLUMES: usize = 256;

pub(super) fn selection(c: &mut Checker, spec: &PodSpec, ports: &[Port], is_external: bool) -> SocketSelection {
    let volumes = c.list("volumes", &spec.volumes, MAX_VOLUMES, |c, volume, _| {
        Some(Volume { name: name(c, &volume.name)?, is_csi: volume.csi })
    });
    let requested = spec.uds_socket.as_ref().and_then(|text| request(c, text));
    let rejection = requested.as_ref().and_then(|text| check_request(text, &volumes, &spec.pod_uid, is_external));
    if let Some((reason, remedy)) = rejection {
        c.fail("uds_socket", format!("uds_socket: {reason}"), remedy);
    }

    let socket_port = ports.iter().find(|port| is_external && matches!(port.target, PortTarget::Socket(_)));
    if socket_port.is_some_and(|first| requested.is_some() || ports.iter().any(|port| port.target != first.target)) {
        let remedy = "set the same target_unix on each port, or set uds_socket and a target_port on each";
        c.fail("ports", "a container serves on one socket, and its ports name several targets", remedy);
    }

    SocketSelection { requested, volumes, policy: None }
}

/// Checks the name of a volume or a socket policy.
pub(super) fn name(c: &mut Checker, text: &str) -> Option<String> {
    let parse =
        |text: &str| if text.len() <= 253 { Ok(text.to_owned()) } else { Err(ValueError::Syntax("1 to 253 bytes")) };
    c.parse("name", text, "use a name like uds", parse)
}

pub(super) fn request(c: &mut Checker, text: &str) -> Option<String> {
    let remedy = "use <volume>/<file>: a volume of the pod and a socket file name of at most 54 bytes";
    c.parse("uds_socket", text, remedy, uds::check_request).map(|request| request.to_string())
}

/// Returns a rejection reason and a remedy for errors that can be detected before the pod is scheduled. An empty
/// `volumes` means that the volumes are not known yet.
fn check_request(
    request: &str,
    volumes: &[Volume],
    pod_uid: &str,
    is_external: bool,
) -> Option<(UdsRejectReason, &'static str)> {
    if !is_external {
        let remedy = "a virtual machine's sockets are in its own kernel: remove uds_socket and name the guest's \
             socket with target_unix on each port, or set runtime_class: external under guest if it is a \
             container";
        return Some((UdsRejectReason::RuntimeMismatch, remedy));
    }

    if volumes.is_empty() {
        return None;
    }

    let pod = PodUid::new(pod_uid).ok()?;
    let reason = uds::resolve(Path::new(uds::ROOT), Some(&pod), volumes, request).err()?;
    let remedy = match reason {
        UdsRejectReason::MultipleVolumes => "keep one volume with csi: true",
        UdsRejectReason::VolumeNotDeclared => "name a volume of the pod, or add it under volumes",
        UdsRejectReason::NotCsi => "provision the volume with the socket CSI driver, and set csi: true on it",
        // The path length depends on the node's root directory, so the node checks it.
        _ => return None,
    };
    Some((reason, remedy))
}
