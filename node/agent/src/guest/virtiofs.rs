//! Serves a share to a microVM with virtiofsd.
//!
//! virtiofsd pivots into the share's view, in its own PID, mount and network namespaces, and installs a seccomp filter.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use super::image::find_program;
use super::{BootSpec, GuestError, io_error, wait_for_socket};
use crate::children::ManagedProcess;
use crate::launch::{Launch, Share};

/// Starts virtiofsd for the share `tag`, and returns it with the socket for QEMU.
///
/// Whichever IDs the guest uses, its files belong to `owner` on the host. It sees that user as `app_uid`.
pub(super) async fn serve(
    boot: &BootSpec<'_>,
    self_exe: &Path,
    tag: &str,
    share: &Share,
    (uid, gid): (u32, u32),
    app_uid: Option<u32>,
) -> Result<(ManagedProcess, PathBuf), GuestError> {
    let program = find_program("virtiofsd", boot.container.and_then(|container| container.virtiofsd.as_deref()))?;
    // Not in the VMM's directory, where a previous VMM may have planted symlinks.
    let (socket, view) = (boot.dirs.private.join(format!("{tag}.sock")), boot.dirs.private.join(tag));
    let _ = fs::remove_file(&socket);
    fs::create_dir_all(&view).map_err(io_error("create", &view))?;
    let mut command = vec![
        program.display().to_string(),
        format!("--socket-path={}", socket.display()),
        format!("--shared-dir={}", view.display()),
        format!("--translate-uid=squash-guest:0:{uid}:{}", u32::MAX),
        format!("--translate-gid=squash-guest:0:{gid}:{}", u32::MAX),
    ];
    command.extend(["--sandbox=namespace", "--modcaps=-mknod:-setfcap", "--log-level=error"].map(String::from));
    command.extend(app_uid.map(|app_uid| format!("--translate-uid=host:{uid}:{app_uid}:1")));
    let launch = Launch::with_private_network(command).with_share(share.clone(), &view);
    let process = boot.launch("virtiofsd", self_exe, launch, &format!("{tag}.log"))?;
    wait_for_socket(&socket, &process).await?;
    chown(&socket, boot.vmm_user, boot.vmm_user).map_err(io_error("change the owner of", &socket))?;
    Ok((process, socket))
}
