//! Gives Kata [`ReadOnlyMounts`] as the sources of a container's read-only shares.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;

use super::api::Mount;
use crate::read_only::{ContainerName, ReadOnlyMounts};

/// The parent of a pod's `emptyDir` volumes.
const EMPTY_DIRS: &str = "kubernetes.io~empty-dir";
/// Has an entry for each volume that a CSI driver assigns to Kata as a disk, named after its source in Base64.
const DIRECT_VOLUMES: &str = "/run/kata-containers/shared/direct-volumes";

/// Replaces the source of each of `mounts` that Kata would share read-only. It must run in the host's mount namespace.
pub(super) fn replace_sources(
    read_only: &ReadOnlyMounts,
    container: &ContainerName,
    mounts: &mut [Mount],
) -> anyhow::Result<()> {
    let shares: Vec<_> = mounts.iter_mut().filter(|mount| is_read_only_share(mount)).collect();
    let sources: Vec<_> = shares.iter().map(|share| share.source.as_str()).collect();
    let paths = read_only.add_container(container, &sources)?;

    for (share, path) in shares.into_iter().zip(paths) {
        share.source = path.display().to_string();
    }
    Ok(())
}

/// Returns whether `mount` is read-only, and gives the guest files of the node through virtiofs. This follows
/// `handler_volumes` in runtime-rs.
fn is_read_only_share(mount: &Mount) -> bool {
    if mount.kind != "bind" || !mount.options.iter().any(|option| option == "ro") {
        return false;
    }

    let source = Path::new(&mount.source);
    let destination = Path::new(&mount.destination);

    // Kata looks these up in the guest.
    let is_kernel_dir = source.starts_with("/proc") || source.starts_with("/sys");
    let is_device = destination.starts_with("/dev") && destination.exists() && !destination.is_file();

    // QEMU opens these read-only.
    let is_block_device = source.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device());
    let is_direct_volume = Path::new(DIRECT_VOLUMES).join(URL_SAFE.encode(&mount.source)).exists();

    // It holds only the pod's own data, and containers that share it need a single mount for their locks and sockets.
    let is_empty_dir = source.parent().is_some_and(|parent| parent.ends_with(EMPTY_DIRS));

    !(is_kernel_dir || is_device || is_block_device || is_direct_volume || is_empty_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_only(source: &str, destination: &str) -> Mount {
        let options = vec!["rbind".into(), "ro".into()];
        Mount { destination: destination.into(), kind: "bind".into(), source: source.into(), options }
    }

    #[test]
    fn selects_only_shares() {
        let volumes = "/var/lib/kubelet/pods/1/volumes";
        for (source, destination, expected) in [
            ("/etc", "/host/etc", true),
            ("/etc", "/dev/config", true),
            ("/dev", "/host/dev", true),
            (&format!("{volumes}/kubernetes.io~secret/key"), "/key", true),
            (&format!("{volumes}/{EMPTY_DIRS}/logs"), "/logs", false),
            ("/sys/fs/cgroup", "/cgroup", false),
            ("/dev", "/dev", false),
        ] {
            assert_eq!(is_read_only_share(&read_only(source, destination)), expected, "{source} at {destination}");
        }

        assert!(!is_read_only_share(&Mount { options: vec!["rw".into()], ..read_only("/etc", "/host/etc") }));
        assert!(!is_read_only_share(&Mount { kind: "ephemeral".into(), ..read_only("/etc", "/host/etc") }));
    }
}
