//! Makes the node enforce the read-only shares of Kata's guests.
//!
//! Kata 4.1 binds a source into the shared directory, and then remounts it read-only. The bind propagates to virtiofsd's
//! mount namespace, but the remount does not, so root in the guest could write to the source. A bind of a mount that is
//! already read-only stays so, and Kata is therefore given such mounts in place of the sources.
//!
//! ```text
//! releases/                          /var/lib/nova/releases
//! containers/UID_NAME/               a tmpfs, from CreateContainer until StartContainer
//! containers/UID_NAME/INDEX/SOURCE   one source. Kata recognizes the kind of a volume by the end of its path
//! ```
//!
//! A shim that does not receive the tmpfs finds no source, and fails. Mounts must be made and removed in the host's
//! mount namespace.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nova_launcher::bind_read_only;
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

const RELEASES: &str = "releases";
const CONTAINERS: &str = "containers";
/// Occurs in neither a pod's UID nor a container's name.
const SEPARATOR: char = '_';

/// The directory with the mounts.
#[derive(Debug, Clone)]
pub(crate) struct ReadOnlyMounts {
    dir: PathBuf,
}

impl ReadOnlyMounts {
    pub(crate) fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    /// Returns a read-only path to `release`. Its whole parent is mounted, so that no release counts as being in use.
    pub(crate) fn add_release(&self, release: &Path) -> anyhow::Result<PathBuf> {
        let releases = release.parent().context("the release directory has no parent")?;
        let target = self.dir.join(RELEASES);
        create_dir(&target)?;

        if !statvfs(&target)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            bind(releases, &target)?;
        }
        Ok(target.join(release.strip_prefix(releases)?))
    }

    /// Returns a read-only path to each of a container's `sources`.
    pub(crate) fn add_container(&self, container: &ContainerName, sources: &[&str]) -> anyhow::Result<Vec<PathBuf>> {
        let dir = self.container_dir(container);
        remove(&dir)?;
        create_dir(&dir)?;
        mount("tmpfs", &dir, "tmpfs", MountFlags::empty(), c"mode=0700")
            .with_context(|| format!("failed to mount a tmpfs on {}", dir.display()))?;

        let mut targets = Vec::new();
        for (index, source) in sources.iter().enumerate() {
            let target = dir.join(index.to_string()).join(source.trim_start_matches('/'));
            create_mount_point(Path::new(source), &target)?;
            bind(Path::new(source), &target)?;
            targets.push(target);
        }
        Ok(targets)
    }

    /// Removes the mounts of a container. They would keep a volume mounted after the kubelet has released it.
    pub(crate) fn remove_container(&self, container: &ContainerName) -> anyhow::Result<()> {
        remove(&self.container_dir(container))
    }

    /// Lists the containers that have mounts. This works in any mount namespace.
    pub(crate) fn containers(&self) -> Vec<ContainerName> {
        let entries = fs::read_dir(self.dir.join(CONTAINERS)).into_iter().flatten().flatten();
        entries.filter_map(|entry| ContainerName::parse(entry.file_name().to_str()?)).collect()
    }

    /// Removes all mounts.
    pub(crate) fn clear(&self) -> anyhow::Result<()> {
        for container in self.containers() {
            self.remove_container(&container)?;
        }
        remove(&self.dir.join(RELEASES))
    }

    fn container_dir(&self, ContainerName { uid, name }: &ContainerName) -> PathBuf {
        self.dir.join(CONTAINERS).join(format!("{uid}{SEPARATOR}{name}"))
    }
}

/// A container of the pod `uid`.
pub(crate) struct ContainerName {
    pub(crate) uid: String,
    pub(crate) name: String,
}

impl ContainerName {
    fn parse(text: &str) -> Option<Self> {
        let (uid, name) = text.split_once(SEPARATOR)?;
        Some(Self { uid: uid.to_owned(), name: name.to_owned() })
    }
}

fn create_dir(dir: &Path) -> anyhow::Result<()> {
    let result = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    result.with_context(|| format!("failed to create {}", dir.display()))
}

fn create_mount_point(source: &Path, target: &Path) -> anyhow::Result<()> {
    if source.is_dir() {
        return create_dir(target);
    }

    create_dir(target.parent().context("the mount point has no parent")?)?;
    fs::write(target, "").with_context(|| format!("failed to create {}", target.display()))
}

fn bind(source: &Path, target: &Path) -> anyhow::Result<()> {
    bind_read_only(source, target).with_context(|| format!("failed to mount {} read-only", source.display()))
}

/// Unmounts and removes `dir`, if it exists.
fn remove(dir: &Path) -> anyhow::Result<()> {
    match unmount(dir, UnmountFlags::DETACH) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
        Err(error) => return Err(error).with_context(|| format!("failed to unmount {}", dir.display())),
    }

    match fs::remove_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("failed to remove {}", dir.display())),
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use nova_testkit::namespaces::enter_own_host;
    use rustix::mount::{MountPropagationFlags, mount_bind, mount_change, mount_remount};

    use super::*;

    /// Shares `source` as Kata does, and returns how a write from virtiofsd's mount namespace ends.
    fn write_as_guest(dir: &Path, source: &Path) -> Result<(), ErrorKind> {
        let shared = tempfile::tempdir_in(dir).unwrap().keep();

        let virtiofsd = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC).unwrap();
            fs::File::open("/proc/thread-self/ns/mnt").unwrap()
        });
        let namespace = virtiofsd.join().unwrap();

        mount_bind(source, &shared).unwrap();
        mount_remount(&shared, MountFlags::BIND | MountFlags::RDONLY, "").unwrap();

        let guest = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_FS).unwrap();
            nix::sched::setns(namespace, CloneFlags::CLONE_NEWNS).unwrap();
            assert!(shared.join("file").exists());
            fs::write(shared.join("file"), "changed").map_err(|error| error.kind())
        });
        guest.join().unwrap()
    }

    #[test]
    #[ignore = "needs root"]
    fn guest_cannot_write_to_shares() {
        if !enter_own_host(&guest_cannot_write_to_shares) {
            return;
        }

        let dir = Path::new("/run");
        mount("tmpfs", dir, "tmpfs", MountFlags::empty(), c"mode=0755").unwrap();
        mount_change(dir, MountPropagationFlags::SHARED).unwrap();

        let source = dir.join("releases/1");
        create_dir(&source).unwrap();
        fs::write(source.join("file"), "").unwrap();
        assert_eq!(write_as_guest(dir, &source), Ok(()), "a plain source needs no replacement");

        let mounts = ReadOnlyMounts::new(dir.join("read-only"));
        let release = mounts.add_release(&source).unwrap();
        assert_eq!(mounts.add_release(&source).unwrap(), release);
        assert_eq!(write_as_guest(dir, &release), Err(ErrorKind::ReadOnlyFilesystem));

        // The kubelet retries a container that has failed to start.
        let container = ContainerName { uid: "pod-1".into(), name: "app".into() };
        for _ in 0..2 {
            let paths = mounts.add_container(&container, &["/run/releases/1", "/run/releases/1/file"]).unwrap();

            assert_eq!(write_as_guest(dir, &paths[0]), Err(ErrorKind::ReadOnlyFilesystem));
            assert_eq!(fs::write(&paths[1], "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
        }

        mounts.clear().unwrap();
        assert!(!fs::read_to_string("/proc/self/mountinfo").unwrap().contains("/run/read-only"));
        assert!(mounts.containers().is_empty() && source.join("file").exists());
    }
}
