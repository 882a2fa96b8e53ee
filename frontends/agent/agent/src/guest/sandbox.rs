//! The guests of Kubernetes pods, in which `nova-init` runs as a service.
//!
//! Kata and runc pods receive their configuration by the same push. A Kata VM already runs `nova-init`. For runc, the
//! agent starts it in the sandbox's network namespace, with a [direct link](super::direct_link).
//!
//! `nova-init` and the relay share no mount namespace with the containers, which therefore cannot reach the link.

use std::path::Path;

use nova_kata::shim::GuestLocation;
use nova_launcher::{Launch, LinkMount};
use nova_proto::guest::HostLink;
use nova_proto::link::{CONFIG_PORT, GUEST_SOCKET_DIR};
use nova_proto::uds;
use serde_json::Map;

use super::process::{GUEST_LINK, GUEST_RUN};
use super::service::ServiceGuest;
use super::trust::EXPORT_DIR;
use super::{BootSpec, Guest, GuestError, ProcessGuests, io_error, wait_for_socket};
use crate::host::dirs;

/// Name of a runc pod's socket volume in [`GUEST_RUN`].
pub(super) const RUNC_SOCKET_DIR: &str = "sockets";

/// Creates the pod's [`EXPORT_DIR`].
pub(super) fn create_export_dir(boot: &BootSpec<'_>) -> Result<(), GuestError> {
    let export = boot.dirs.private.join(EXPORT_DIR);
    for dir in [export.clone(), export.join("bin"), export.join("trust")] {
        dirs::create(&dir, 0o755, None, None).map_err(io_error("create", &dir))?;
    }
    Ok(())
}

/// Starts `nova-init` for a runc pod. It is charged to the pod's cgroup.
pub(super) async fn start_runc(
    programs: &ProcessGuests,
    boot: &BootSpec<'_>,
    netns: &Path,
    cgroup: &Path,
) -> Result<Guest, GuestError> {
    let id = boot.require_sandbox()?;
    let private = &boot.dirs.private;
    let shared = &boot.dirs.shared;

    let config_socket = format!("{GUEST_SOCKET_DIR}/{CONFIG_PORT}");
    let command = [format!("{GUEST_RUN}/bin/nova-init"), format!("--config=unix:{GUEST_LINK}/{config_socket}")];
    let trust = private.join(EXPORT_DIR).join("trust");
    let mut mounts = vec![("bin", programs.bin_dir.clone()), ("trust", trust)];
    if boot.placement.has_socket_volume() {
        // The kubelet mounts a pod's volumes before it creates the sandbox.
        mounts.push((RUNC_SOCKET_DIR, Path::new(uds::ROOT).join(boot.placement.pod_uid())));
    }

    let link = LinkMount::Direct(shared.clone());
    let init = Launch::in_sandbox(command.into(), netns, private.join("stage"), link, mounts).in_cgroup(cgroup);
    let init = boot.launch("guest", &programs.self_exe, init, "guest.log")?;
    wait_for_socket(&shared.join(config_socket), &init).await?;

    let guest_env = ProcessGuests::guest_env(HostLink::Direct { dir: GUEST_LINK.into() });
    let guest = ServiceGuest::new(id, GuestLocation::Direct { dir: shared.clone() });
    let guest = guest.with_config(boot, guest_env, &Map::new())?;
    Ok(Guest { children: vec![init], sandbox: Some(guest) })
}
