//! Recognizes the file systems that cannot hold the state directory.
//!
//! The node needs Unix sockets, owners and modes, sparse files, local locks and an upper directory for overlayfs, and
//! it uses them from a user namespace and under Landlock.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nova_daemon::mount_table::MountTable;
use rustix::fs::{major, minor};

/// The remedy for an [`UnsuitableError`].
pub const REMEDY: &str = "set NOVA_HOME to a directory on a local file system such as ext4, XFS or Btrfs";

/// The types of unsuitable file systems, without the subtypes of FUSE.
const UNSUITABLE: &[&str] = &[
    "9p", "afs", "ceph", "cifs", "ecryptfs", "exfat", "fuse", "fuseblk", "gpfs", "lustre", "msdos", "nfs", "nfs4",
    "ntfs", "ntfs3", "smb3", "vboxsf", "vfat", "virtiofs",
];

/// A directory is on a file system that the node does not work on.
#[derive(Debug, thiserror::Error)]
#[error("{dir} is on {file_system}, which cannot hold nova's state")]
pub struct UnsuitableError {
    dir: PathBuf,
    file_system: String,
}

/// Checks the file system on which `dir` is, or would be created.
pub fn check(dir: &Path) -> Result<(), UnsuitableError> {
    let dir = std::path::absolute(dir).unwrap_or_default();
    match type_at(&dir) {
        Some(file_system) if is_unsuitable(&file_system) => Err(UnsuitableError { dir, file_system }),
        _ => Ok(()),
    }
}

/// Reads the type from the mount table, because statfs(2) on 9p reports that of the server.
fn type_at(dir: &Path) -> Option<String> {
    let device = dir.ancestors().find_map(|ancestor| ancestor.metadata().ok())?.dev();
    let device = format!("{}:{}", major(device), minor(device));

    let mounts = MountTable::read().ok()?;
    mounts.iter().find(|mount| mount.device == device).map(|mount| mount.fs_type.clone())
}

fn is_unsuitable(file_system: &str) -> bool {
    UNSUITABLE.contains(&file_system) || file_system.starts_with("fuse.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_type_of_missing_directory() {
        assert_eq!(type_at(Path::new("/proc/missing/nova")).unwrap(), "proc");
    }

    #[test]
    fn rejects_stacked_and_remote_file_systems() {
        assert!(["ecryptfs", "nfs4", "fuse.sshfs"].into_iter().all(is_unsuitable));
        assert!(!["ext4", "btrfs", "zfs", "tmpfs"].into_iter().any(is_unsuitable));
    }
}
