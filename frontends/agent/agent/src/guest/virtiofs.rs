//! Serves a share to a microVM with virtiofsd.
//!
//! virtiofsd pivots into the share's view, in its own PID, mount and network namespaces, and installs a seccomp filter.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use nova_launcher::{Launch, Share, is_rootless};

use super::image::{ShareOwner, find_program};
use super::{BootSpec, GuestError, io_error, wait_for_socket};
use crate::children::ManagedProcess;

/// Host IDs of guests' users when the agent is the real root: above those of accounts, `/etc/subuid` and systemd's
/// containers, and below 2^31.
const UNUSED_IDS: SubordinateIds = SubordinateIds { offset: 2_100_000_000, end: 65536 };

/// The host IDs that stand for the guest IDs `1..end`.
#[derive(Debug, Clone, Copy)]
struct SubordinateIds {
    offset: u32,
    end: u32,
}

/// Starts virtiofsd for the share `tag`, and returns it with the socket for QEMU.
pub(super) async fn serve(
    boot: &BootSpec<'_>,
    self_exe: &Path,
    tag: &str,
    share: &Share,
    owner: ShareOwner,
    app_uid: Option<u32>,
) -> Result<(ManagedProcess, PathBuf), GuestError> {
    let program = find_program("virtiofsd", boot.container.and_then(|container| container.virtiofsd.as_deref()))?;

    // Not in the VMM's directory, where a previous VMM may have planted symlinks.
    let socket = boot.dirs.private.join(format!("{tag}.sock"));
    let view = boot.dirs.private.join(tag);
    let _ = fs::remove_file(&socket);
    fs::create_dir_all(&view).map_err(io_error("create", &view))?;

    let mut command = vec![
        program.display().to_string(),
        format!("--socket-path={}", socket.display()),
        format!("--shared-dir={}", view.display()),
    ];
    command.extend(["--sandbox=namespace", "--log-level=error"].map(String::from));
    // File handles need `CAP_DAC_READ_SEARCH`, with which a compromised daemon could open files outside the share.
    command.push("--inode-file-handles=never".to_owned());
    command.extend(match owner {
        ShareOwner::Host { uid, gid } => host_args(uid, gid, app_uid),
        ShareOwner::Guests => volume_args(app_uid),
    });

    let mut launch = Launch::with_private_network(command).with_share(share.clone(), &view);
    if owner == ShareOwner::Guests {
        launch = launch.allow_setuid();
    }

    let process = boot.launch("virtiofsd", self_exe, launch, &format!("{tag}.log"))?;
    wait_for_socket(&socket, &process).await?;
    chown(&socket, boot.vmm_user, boot.vmm_user).map_err(io_error("change the owner of", &socket))?;
    Ok((process, socket))
}

/// Gives the files of the guest's root and of `app_uid` to the share's owner, and those of other users to subordinate
/// IDs.
fn host_args(uid: u32, gid: u32, app_uid: Option<u32>) -> Vec<String> {
    // The group of an app that is not root is unknown here, so all groups map to the owner's.
    let gids = if app_uid.is_none() { SubordinateIds::read("/proc/self/gid_map") } else { None };
    let uids = SubordinateIds::read("/proc/self/uid_map");

    // Without `CAP_FSETID`, a write clears the file's setuid and setgid bits.
    let mut args = vec!["--modcaps=-mknod:-setfcap:-fsetid".to_owned()];
    args.extend(translate("uid", id_rules(uid, app_uid, uids)));
    args.extend(translate("gid", id_rules(gid, None, gids)));
    args
}

/// Stores each ID as a container on the host's kernel would, so that all guests see the same owners.
fn volume_args(app_uid: Option<u32>) -> Vec<String> {
    let mut args = vec!["--modcaps=-mknod:-setfcap".to_owned()];
    if is_rootless() {
        let uids = SubordinateIds::read("/proc/self/uid_map");
        let gids = SubordinateIds::read("/proc/self/gid_map");

        // An app whose ID cannot be stored takes the place of root.
        let app_uid = app_uid.filter(|uid| uids.is_none_or(|ids| *uid >= ids.end));
        args.extend(translate("uid", id_rules(0, app_uid, uids)));
        args.extend(translate("gid", id_rules(0, None, gids)));
    }
    args
}

fn translate(kind: &str, rules: Vec<String>) -> impl Iterator<Item = String> {
    rules.into_iter().map(move |rule| format!("--translate-{kind}={rule}"))
}

/// Returns virtiofsd's translation rules. The guest sees `owner` as `app`, or else as root. Guest IDs without a
/// subordinate ID map to `owner`.
fn id_rules(owner: u32, app: Option<u32>, ids: Option<SubordinateIds>) -> Vec<String> {
    let SubordinateIds { offset, end } = ids.unwrap_or(SubordinateIds { offset: 0, end: 1 });
    // A guest has changed the owner in an earlier run.
    let owner = if (offset + 1..offset + end).contains(&owner) { 0 } else { owner };
    let app = app.unwrap_or(0);
    let (split, resume) = if (1..end).contains(&app) { (app, app + 1) } else { (end, end) };

    let rules = [
        ("squash-guest", 0, owner, 1),
        ("guest", 1, offset + 1, split - 1),
        ("squash-guest", split, owner, resume - split),
        ("guest", resume, offset + resume, end - resume),
        ("squash-guest", end, owner, u32::MAX - end),
        ("host", offset + 1, 1, end - 1),
        ("host", owner, app, 1),
    ];
    let rules = rules.into_iter().filter(|(.., count)| *count > 0);
    rules.map(|(kind, from, to, count)| format!("{kind}:{from}:{to}:{count}")).collect()
}

impl SubordinateIds {
    fn read(path: &str) -> Option<Self> {
        let map = fs::read_to_string(path).ok()?;
        Self::from_id_map(&map)
    }

    /// Parses the agent's `uid_map` or `gid_map`. `unshare --map-auto` maps the subordinate IDs from 1 on.
    fn from_id_map(map: &str) -> Option<Self> {
        map.lines().find_map(|line| {
            let fields: Vec<u32> = line.split_whitespace().flat_map(str::parse).collect();
            match fields[..] {
                [0, 0, u32::MAX] => Some(UNUSED_IDS),
                [1, _, count] => Some(Self { offset: 0, end: count.checked_add(1)? }),
                _ => None,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_root_and_app_to_owner() {
        let rules = |owner, app, map| id_rules(owner, app, SubordinateIds::from_id_map(map)).join(" ");
        assert_eq!(rules(0, Some(7), "0 1000 1"), "squash-guest:0:0:1 squash-guest:1:0:4294967294 host:0:7:1");
        assert_eq!(
            rules(999, Some(7), "0 1000 1\n1 100000 65535"),
            "squash-guest:0:0:1 guest:1:1:6 squash-guest:7:0:1 guest:8:8:65528 squash-guest:65536:0:4294901759 \
             host:1:1:65535 host:0:7:1"
        );
    }
}
