//! Builds the root file system of a jail.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::errno::Errno;
use nix::libc::{MOUNT_ATTR_NODEV, MOUNT_ATTR_NOEXEC, MOUNT_ATTR_NOSUID, MOUNT_ATTR_NOSYMFOLLOW, MOUNT_ATTR_RDONLY};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{chdir, chroot, pivot_root};
use nova_daemon::files::parent_dir;
use rustix::fs::{CWD, FileType, OFlags, ResolveFlags, fstat, openat2};
use serde::{Deserialize, Serialize};

use super::role::Role;
use crate::mounts::make_private;
use crate::share::{attach, clone_tree, cover};
use crate::sys::set_mount_attributes;

/// The mount point of the new root until the pivot. Any directory will do, because all sources are open by then.
const STAGE: &str = "/dev";
/// The directory of the new root from which generated files are mounted.
const GENERATED_DIR: &str = "/.generated";
const NONE: Option<&str> = None;
const DATA_ONLY: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);

/// The access that a jailed program has to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Access {
    System,
    Device,
    Read,
    Write,
    WriteWithSymlinks,
    Scratch,
    Hidden,
}

impl Access {
    fn mount_attributes(self) -> u64 {
        let data = MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV | MOUNT_ATTR_NOEXEC;
        match self {
            Self::System => MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV,
            // This protects the mode of the device, which can still be opened for writing.
            Self::Device => MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NOEXEC,
            Self::Read | Self::Hidden => data | MOUNT_ATTR_RDONLY,
            Self::Write => data | MOUNT_ATTR_NOSYMFOLLOW,
            Self::WriteWithSymlinks | Self::Scratch => data,
        }
    }
}

/// Replaces the root with one that holds only `paths` and `files`. The caller must be in its own mount namespace.
pub(super) fn replace(
    paths: &BTreeMap<PathBuf, Access>,
    files: &BTreeMap<PathBuf, String>,
    role: Role,
) -> anyhow::Result<()> {
    make_private()?;

    let mut trees = BTreeMap::new();
    for (path, access) in paths {
        let tree =
            open(path, *access, role).with_context(|| format!("failed to add {} to the jail", path.display()))?;
        if let Some(tree) = tree {
            trees.insert(path, tree);
        }
    }

    let mut scratch_dirs = Vec::new();
    for (path, _) in paths.iter().filter(|(_, access)| **access == Access::Scratch) {
        let mounts = fs::read("/proc/self/mounts").context("failed to list the host's mounts")?;
        scratch_dirs.push((path, scratch_options(&String::from_utf8_lossy(&mounts), path)));
    }

    // Any user may traverse the directories that lead to the mount points, whatever their modes on the host.
    let inherited_umask = umask(Mode::from_bits_truncate(0o022));
    enter_empty_root(role.needs_procfs())?;

    for (path, tree) in trees {
        mount_tree(&tree, path).with_context(|| format!("failed to mount {} in the jail", path.display()))?;
    }
    for (path, options) in scratch_dirs {
        mount_scratch(path, &options).with_context(|| format!("failed to create {} in the jail", path.display()))?;
    }
    for (path, access) in paths {
        if *access == Access::Hidden {
            cover(path).with_context(|| format!("failed to hide {} in the jail", path.display()))?;
        }
    }
    for (index, (path, contents)) in files.iter().enumerate() {
        generate(index, path, contents).with_context(|| format!("failed to create {} in the jail", path.display()))?;
    }
    umask(inherited_umask);

    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | DATA_ONLY;
    mount(NONE, "/", NONE, read_only, NONE).context("failed to make the jail's root read-only")
}

/// Returns a detached mount of `path`, or `None` if there is nothing to mount.
fn open(path: &Path, access: Access, role: Role) -> anyhow::Result<Option<OwnedFd>> {
    let tree = match access {
        Access::Scratch | Access::Hidden => return Ok(None),
        Access::System | Access::Device if !path.exists() => return Ok(None),
        Access::System | Access::Device => clone_tree(CWD, &path.canonicalize()?)?,
        _ if role.needs_real_paths() => clone_real_path(path)?,
        // If a jailed program has left a symlink here, the link is mounted, and leads nowhere in this jail.
        Access::Read | Access::Write | Access::WriteWithSymlinks => clone_tree(CWD, path)?,
    };

    set_mount_attributes(tree.as_fd(), access.mount_attributes())
        .context("mount_setattr, which needs Linux 5.14, failed")?;
    Ok(Some(tree))
}

fn clone_real_path(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let source = openat2(CWD, path, flags, rustix::fs::Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
    clone_tree(source, Path::new(""))
}

/// Returns the options of a tmpfs without a size limit. It uses huge pages if the host's tmpfs at `path` does, which is
/// how a site gives them to its VMs.
fn scratch_options(mounts: &str, path: &Path) -> String {
    let prefix = format!(" {} tmpfs ", path.display());
    let host_options = mounts.lines().rev().find_map(|line| line.split_once(&prefix)).unwrap_or_default().1;

    match host_options.split([',', ' ']).find(|option| option.starts_with("huge=")) {
        Some(huge) => format!("mode=1777,size=0,{huge}"),
        None => "mode=1777,size=0".to_owned(),
    }
}

fn mount_scratch(target: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    Ok(mount(Some("scratch"), target, Some("tmpfs"), DATA_ONLY, Some(options))?)
}

/// Mounts a new read-only file at `target`.
fn generate(index: usize, target: &Path, contents: &str) -> io::Result<()> {
    let source = Path::new(GENERATED_DIR).join(index.to_string());
    fs::create_dir_all(GENERATED_DIR)?;
    fs::write(&source, contents)?;

    let tree = clone_tree(CWD, &source)?;
    set_mount_attributes(tree.as_fd(), Access::Read.mount_attributes())?;
    mount_tree(&tree, target)
}

fn enter_empty_root(with_procfs: bool) -> anyhow::Result<()> {
    mount(Some("jail"), STAGE, Some("tmpfs"), DATA_ONLY, Some("mode=0755")).context("failed to mount a tmpfs")?;
    chdir(STAGE)?;

    // In a user namespace, the kernel permits this only while the host's procfs is still mounted.
    if with_procfs {
        fs::create_dir("proc")?;
        mount(Some("proc"), "proc", Some("proc"), DATA_ONLY | MsFlags::MS_RDONLY, NONE)
            .context("failed to mount /proc; if this host is a container, start it without masked paths")?;
    }

    pivot().context("failed to change the root directory")
}

/// Makes the working directory the root.
fn pivot() -> nix::Result<()> {
    match pivot_root(".", ".") {
        Ok(()) => umount2(".", MntFlags::MNT_DETACH)?,
        // An initramfs cannot be unmounted, so it is covered instead. See pivot_root(2).
        Err(Errno::EINVAL) => {
            mount(Some("."), "/", NONE, MsFlags::MS_MOVE, NONE)?;
            chroot(".")?;
        }
        Err(error) => return Err(error),
    }

    chdir("/")
}

fn mount_tree(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    if FileType::from_raw_mode(fstat(tree)?.st_mode).is_dir() {
        fs::create_dir_all(target)?;
        return attach(tree, &target.canonicalize()?);
    }

    if target.symlink_metadata().is_err() {
        fs::create_dir_all(parent_dir(target))?;
        File::create(target)?;
    }
    attach(tree, target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_keeps_huge_pages() {
        let mounts = "shm /dev/shm tmpfs rw,size=64k 0 0\nrun /run tmpfs rw,huge=advise 0 0\n";
        assert_eq!(scratch_options(mounts, Path::new("/dev/shm")), "mode=1777,size=0");

        let mounts = format!("{mounts}shm /dev/shm tmpfs rw,huge=always 0 0\n");
        assert_eq!(scratch_options(&mounts, Path::new("/dev/shm")), "mode=1777,size=0,huge=always");
    }
}
