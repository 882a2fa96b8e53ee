//! The guests of Kubernetes pods, in which `nova-init` runs as a service.
//!
//! Kata and runc pods receive their configuration by the same push. A Kata VM already runs `nova-init`. For runc, the
//! agent starts it in the sandbox's network namespace, behind the emulated muxer.
//!
//! ```text
//! <guest root>/<pod>/v.sock  <-- muxer -->  <run dir>/pods/<pod>/link  ==  /run/nova/link for nova-init and the relay
//! ```
//!
//! Neither process shares a mount namespace with the containers, which therefore cannot reach the link.

use std::path::Path;

use nova_kata::shim::GuestLocation;
use nova_launcher::Launch;
use nova_proto::link::CONFIG_PORT;
use nova_proto::uds;
use serde_json::Map;

use super::process::{GUEST_RUN, create_link_dir};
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

/// Starts the muxer and `nova-init` of a runc pod. Both are charged to the pod's cgroup.
pub(super) async fn start_runc(
    programs: &ProcessGuests,
    boot: &BootSpec<'_>,
    netns: &Path,
    cgroup: &Path,
) -> Result<Guest, GuestError> {
    let id = boot.require_sandbox()?;
    let private = &boot.dirs.private;
    let socket = boot.dirs.shared.join(&boot.placement.socket_file);
    let link = private.join("link");
    create_link_dir(&link)?;
    let mux = programs.mux(&socket, &link, boot).no_symlinks_in(&boot.dirs.shared).in_cgroup(cgroup);
    let mux = boot.launch("muxer", &programs.self_exe, mux, "mux.log")?;

    let guest_link = format!("{GUEST_RUN}/link");
    let config_socket = format!("guest_{CONFIG_PORT}");
    let command = [format!("{GUEST_RUN}/bin/nova-init"), format!("--config=unix:{guest_link}/{config_socket}")];
    let trust = private.join(EXPORT_DIR).join("trust");
    let mut mounts = vec![("bin", programs.bin_dir.clone()), ("link", link.clone()), ("trust", trust)];
    if boot.placement.has_socket_volume() {
        // The kubelet mounts a pod's volumes before it creates the sandbox.
        mounts.push((RUNC_SOCKET_DIR, Path::new(uds::ROOT).join(boot.placement.pod_uid())));
    }

    let init = Launch::in_sandbox(command.into(), netns, private.join("stage"), mounts).in_cgroup(cgroup);
    let init = boot.launch("guest", &programs.self_exe, init, "guest.log")?;
    wait_for_socket(&socket, &mux).await?;
    wait_for_socket(&link.join(config_socket), &init).await?;

    let guest = ServiceGuest::new(id, GuestLocation::Hybrid { socket });
    let guest = guest.with_config(boot, ProcessGuests::guest_env(&guest_link), &Map::new())?;
    Ok(Guest { children: vec![init, mux], sandbox: Some(guest) })
}
