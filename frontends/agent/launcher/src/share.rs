//! Builds the view of a host directory or file that a guest may have.
//!
//! The private directories are covered at their real paths, in the launcher's mount namespace, before the source is
//! resolved, and protected paths are made read-only. The source is opened without following symlinks, which a guest
//! may have planted.
//!
//! Every directory and symlink on the way to these paths is bind-mounted on itself. A mount point cannot be
//! renamed or removed, so a guest can neither put its own directory at a private path, nor move a private directory to
//! a path that a later share would not cover.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use anyhow::Context;
use nix::libc::{MOUNT_ATTR_NODEV, MOUNT_ATTR_NOSUID, MOUNT_ATTR_RDONLY};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nova_daemon::mount_table::MountTable;
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, openat2};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use serde::{Deserialize, Serialize};

use super::sys::set_mount_attributes;

/// Name of a shared file in its view.
pub const SHARED_FILE_NAME: &str = "file";
/// File systems that give access to the host's processes, devices or kernel settings.
const KERNEL_FILE_SYSTEMS: [&str; 12] = [
    "proc",
    "sysfs",
    "devtmpfs",
    "devpts",
    "cgroup",
    "cgroup2",
    "debugfs",
    "tracefs",
    "securityfs",
    "configfs",
    "bpf",
    "binfmt_misc",
];
/// Linux's `MAXSYMLINKS`.
const MAX_SYMLINKS: usize = 40;

/// A host directory or file for a guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Share {
    /// The path on the host, without symlinks.
    pub source: PathBuf,
    /// Whether the guest is denied write access.
    pub read_only: bool,
    /// Directories that the guest must not reach.
    pub private: Vec<PathBuf>,
    /// Directories and files that the guest must not change.
    #[serde(default)]
    pub protected: Vec<PathBuf>,
}

impl Share {
    /// Returns the private directory or kernel file system that contains the source, if any.
    pub fn forbidden_ancestor(&self) -> io::Result<Option<PathBuf>> {
        let source = self.source.canonicalize()?;
        let mounts = MountTable::read()?;
        let mut hidden = private_paths(&self.private, &mounts).into_iter().chain(kernel_paths(&mounts));
        Ok(hidden.find(|path| source.starts_with(path)))
    }

    /// Opens the source with `O_PATH`.
    pub fn open_source(&self) -> io::Result<fs::File> {
        match openat2(CWD, &self.source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
            Err(Errno::LOOP) => Err(io::Error::other("the path contains a symlink; remove it, or share the real path")),
            opened => Ok(opened?.into()),
        }
    }

    fn clone_source(&self) -> anyhow::Result<OwnedFd> {
        let source = self.open_source()?;
        let tree = clone_tree(source, Path::new(""))?;

        let mut attributes = MOUNT_ATTR_NODEV | MOUNT_ATTR_NOSUID;
        if self.read_only {
            attributes |= MOUNT_ATTR_RDONLY;
        }
        set_mount_attributes(tree.as_fd(), attributes).context("mount_setattr, which needs Linux 5.12, failed")?;
        Ok(tree)
    }
}

/// Returns the view of each share as a detached mount tree. The caller must be in its own mount namespace, whose mounts
/// do not propagate to the host.
pub(super) fn open_views(shares: &[&Share]) -> anyhow::Result<Vec<OwnedFd>> {
    if shares.is_empty() {
        return Ok(Vec::new());
    }

    let mounts = MountTable::read().context("failed to read the mount table")?;
    let given: Vec<PathBuf> = shares.iter().flat_map(|share| share.private.clone()).collect();
    let mut hidden = private_paths(&given, &mounts);
    let protected: Vec<PathBuf> = shares.iter().flat_map(|share| share.protected.clone()).collect();
    let mut read_only = private_paths(&protected, &mounts);
    read_only.retain(|path| path.exists());

    // Sorted paths have their parents first.
    let mut pins = BTreeSet::new();
    for path in given.iter().chain(&hidden).chain(&protected).chain(&read_only) {
        resolve(path, &mut pins, &mut 0);
    }

    for path in &pins {
        pin(path).with_context(|| format!("failed to pin {}", path.display()))?;
    }

    for path in &read_only {
        protect(path).with_context(|| format!("failed to make {} read-only", path.display()))?;
    }

    hidden.extend(kernel_paths(&mounts));
    let is_outermost = |path: &&PathBuf| !path.ancestors().skip(1).any(|parent| hidden.contains(parent));
    let mut covered: Vec<&PathBuf> = hidden.iter().filter(is_outermost).filter(|path| path.exists()).collect();

    // Files come first, because they need /dev/null.
    covered.sort_by_key(|path| path.is_dir());
    for path in &covered {
        cover(path).with_context(|| format!("failed to hide {}", path.display()))?;
    }

    let views = shares
        .iter()
        .map(|share| share.clone_source().with_context(|| format!("cannot share {}", share.source.display())))
        .collect();

    for path in covered.into_iter().chain(read_only.iter().rev()) {
        umount2(path, MntFlags::MNT_DETACH).with_context(|| format!("failed to unmount {}", path.display()))?;
    }

    views
}

/// Returns every real path at which one of `dirs` or a part of it is visible, including other mounts of its file system.
fn private_paths(dirs: &[PathBuf], mounts: &MountTable) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();
    for path in dirs.iter().filter_map(|path| path.canonicalize().ok()) {
        if let Some(home) = mounts.containing(&path) {
            let in_fs = home.root.join(path.strip_prefix(&home.mount_point).unwrap_or(&path));
            for other in mounts.iter().filter(|other| other.device == home.device) {
                if let Ok(rest) = in_fs.strip_prefix(&other.root) {
                    let alias = other.mount_point.join(rest);
                    if is_same_file(&alias, &path) {
                        paths.insert(alias);
                    }
                }
                if other.root.starts_with(&in_fs) {
                    paths.insert(other.mount_point.clone());
                }
            }
        }
        paths.insert(path);
    }

    paths.iter().map(|path| path.components().collect()).collect()
}

fn kernel_paths(mounts: &MountTable) -> impl Iterator<Item = PathBuf> {
    let kernel_mounts = mounts.iter().filter(|mount| KERNEL_FILE_SYSTEMS.contains(&mount.fs_type.as_str()));
    kernel_mounts.map(|mount| mount.mount_point.clone())
}

/// Mounts a view at the directory `target`. A file becomes its only entry, [`SHARED_FILE_NAME`].
pub(super) fn mount_view(tree: &OwnedFd, target: &Path) -> anyhow::Result<()> {
    let context = || format!("failed to mount a share at {}", target.display());
    if FileType::from_raw_mode(fstat(tree)?.st_mode).is_dir() {
        return attach(tree, target).with_context(context);
    }

    mount(Some("tmpfs"), target, Some("tmpfs"), MsFlags::empty(), Some("mode=0755")).with_context(context)?;
    fs::write(target.join(SHARED_FILE_NAME), "").with_context(context)?;
    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(None::<&str>, target, None::<&str>, read_only, None::<&str>).with_context(context)?;
    attach(tree, &target.join(SHARED_FILE_NAME)).with_context(context)
}

/// Clones the mounts at `path`, or at `dir` if that is empty. A final symlink is not followed.
pub(super) fn clone_tree(dir: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    Ok(open_tree(dir, path, clone | OpenTreeFlags::AT_SYMLINK_NOFOLLOW | OpenTreeFlags::AT_EMPTY_PATH)?)
}

fn pin(path: &Path) -> io::Result<()> {
    let tree = clone_tree(CWD, path)?;
    attach(&tree, path)
}

fn protect(path: &Path) -> io::Result<()> {
    let tree = clone_tree(CWD, path)?;
    attach_read_only(&tree, path)
}

/// Mounts `source`, without its submounts, on `target`. The mount is read-only before it is attached, so its copies in
/// other mount namespaces are too. It receives no later mounts of the source.
///
/// # Errors
/// Fails without `CAP_SYS_ADMIN`, before Linux 5.12, or if only one of the paths is a directory.
pub fn bind_read_only(source: &Path, target: &Path) -> io::Result<()> {
    let tree = open_tree(CWD, source, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    attach_read_only(&tree, target)
}

fn attach_read_only(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    set_mount_attributes(tree.as_fd(), MOUNT_ATTR_RDONLY)?;
    attach(tree, target)
}

/// Attaches a detached mount tree. A symlink at `target` is not followed.
pub(super) fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    Ok(move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Mounts an empty directory or `/dev/null` on `path`.
pub(super) fn cover(path: &Path) -> nix::Result<()> {
    if path.is_dir() {
        return mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::MS_RDONLY, Some("mode=0755"));
    }
    mount(Some("/dev/null"), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
}

/// Resolves `path` as the kernel does, adding each existing directory entry that it passes to `entries`.
fn resolve(path: &Path, entries: &mut BTreeSet<PathBuf>, symlinks: &mut usize) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }

        resolved.push(component);
        if resolved.parent().is_some() && resolved.symlink_metadata().is_ok() {
            entries.insert(resolved.clone());
        }

        if let Ok(target) = resolved.read_link()
            && *symlinks < MAX_SYMLINKS
        {
            *symlinks += 1;
            resolved.pop();
            resolved = resolve(&resolved.join(target), entries, symlinks);
        }
    }

    resolved
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    let Ok(a) = a.symlink_metadata() else { return false };
    let Ok(b) = b.symlink_metadata() else { return false };
    a.dev() == b.dev() && a.ino() == b.ino()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn rejects_source_in_private_dir_or_procfs() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().canonicalize().unwrap().join(name);
        fs::create_dir_all(path("private/keys")).unwrap();
        symlink("private/keys", path("link")).unwrap();
        let share = |source| Share { source, read_only: true, private: vec![path("private")], protected: Vec::new() };
        let check = |source| share(source).forbidden_ancestor();
        assert!(share(path("link")).open_source().is_err() && share(path("private/keys")).open_source().is_ok());
        assert_eq!(check(path("link")).unwrap(), Some(path("private")));
        assert_eq!(check("/proc/self".into()).unwrap(), Some("/proc".into()));
        assert_eq!(check(path("")).unwrap(), None);
    }
}
