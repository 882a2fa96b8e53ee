//! Gives the containers of a Kata pod the VM's socket volume instead of the node's, because sockets do not work across
//! virtiofs.
//!
//! Both of Kata's shims turn a mount of type `ephemeral` into a bind mount of a tmpfs in the VM, which they name after
//! the last component of the source. kata-agent keeps the tmpfs that `nova-init` has already mounted there, and gives it
//! the group of the source. See `handleEphemeralStorage`, `EphemeralVolume` and `baremount` in Kata 4.1.

use std::path::Path;

use nova_proto::uds;

use super::api::{Container, Mount};

/// Without a size, the Go shim remounts the tmpfs with the size of the VM whenever it adds memory.
const SIZE_OPTION: &str = "size=1m";

/// Returns replacements for the container's mounts of the socket volume of the pod `uid`.
pub(super) fn guest_mounts(uid: &str, volumes: &[uds::Volume], container: &Container) -> Vec<Mount> {
    let Some(volume) = volumes.iter().find(|volume| volume.is_csi) else { return Vec::new() };
    let kubelet_dir = format!("{uid}/volumes/kubernetes.io~csi/{}/mount", volume.name);

    let mut mounts = Vec::new();
    for mount in container.mounts.iter().filter(|mount| Path::new(&mount.source).ends_with(&kubelet_dir)) {
        let access = if mount.options.iter().any(|option| option == "ro") { "ro" } else { "rw" };
        mounts.push(Mount {
            destination: mount.destination.clone(),
            kind: "ephemeral".to_owned(),
            source: format!("{}/{uid}", uds::ROOT),
            options: ["rbind", "rprivate", access, SIZE_OPTION].map(str::to_owned).into(),
        });
    }
    mounts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn csi_mount(volume: &str) -> Mount {
        Mount {
            destination: format!("/{volume}"),
            kind: "bind".into(),
            source: format!("/var/lib/k0s/kubelet/pods/pod-1/volumes/kubernetes.io~csi/{volume}/mount"),
            options: vec!["rbind".into(), "ro".into()],
        }
    }

    #[test]
    fn replaces_only_socket_volume() {
        let container = Container { mounts: vec![csi_mount("data"), csi_mount("uds")], ..Container::default() };
        assert_eq!(guest_mounts("pod-1", &[], &container), []);

        let volume = uds::Volume { name: "uds".into(), is_csi: true };
        let mounts = guest_mounts("pod-1", &[volume], &container);
        let [Mount { destination, kind, source, options }] = &mounts[..] else { panic!("{mounts:?}") };
        assert_eq!([destination, kind, source], ["/uds", "ephemeral", "/run/aether/uds/pod-1"]);
        assert!(options.contains(&"ro".to_owned()));
    }
}
