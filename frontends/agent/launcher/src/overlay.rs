//! Keeps a container from using the sockets and FIFOs in a read-only share.
//!
//! A read-only mount does not prevent connect(2), or writing to a FIFO. Both find their peer by inode, and overlayfs has
//! inodes of its own, so the share is covered with an overlay of itself.
//!
//! An overlay omits the mounts below it. A directory that leads to a mount point therefore stays as it is, and its
//! entries are covered one by one.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;

use anyhow::Context;
use nix::libc::{O_DIRECTORY, O_NOFOLLOW, O_PATH};
use nix::mount::{MsFlags, mount};
use nova_daemon::files::unless_missing;
use nova_daemon::mount_table::MountTable;
use rustix::fs::{Access, StatVfsMountFlags, access, fstatvfs};
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fspick};

use super::share::cover;

/// File systems that hold no sockets or FIFOs, and that overlayfs does not accept as a layer.
const PLAIN_FILE_SYSTEMS: [&str; 4] = ["vfat", "msdos", "exfat", "autofs"];

/// The overlays of one container.
#[derive(Default)]
pub(super) struct Overlays(Vec<File>);

impl Overlays {
    /// Covers the share that is mounted at `dir`. `empty` is an empty directory, since overlayfs needs two layers.
    pub(super) fn cover_share(&mut self, dir: &Path, empty: &Path) -> anyhow::Result<()> {
        let mounts = MountTable::read().context("failed to read the mount table")?;
        let empty = open_dir(empty)?;

        let mut pending = vec![dir.canonicalize()?];
        while let Some(dir) = pending.pop() {
            // The container has no more privileges than this process.
            if access(&dir, Access::EXEC_OK).is_err() {
                continue;
            }

            if !mounts.iter().any(|mount| mount.mount_point != dir && mount.mount_point.starts_with(&dir)) {
                let is_plain = mounts.containing(&dir).is_some_and(|it| PLAIN_FILE_SYSTEMS.contains(&&*it.fs_type));
                if !is_plain {
                    self.0.extend(unless_missing(mount_overlay(&dir, &empty))?);
                }
                continue;
            }

            for entry in fs::read_dir(&dir)? {
                let path = entry?.path();
                let Ok(kind) = path.symlink_metadata().map(|metadata| metadata.file_type()) else { continue };
                if kind.is_dir() {
                    pending.push(path);
                } else if kind.is_socket() || kind.is_fifo() {
                    cover(&path)?;
                }
            }
        }

        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Shows the files that the host has created, replaced or removed. overlayfs never repeats a lookup that it has
    /// cached, but the kernel drops that cache whenever a file system is reconfigured.
    pub(super) fn refresh(&self) {
        for overlay in &self.0 {
            // This fails once the host has removed the directory, and with it the overlay.
            let flags = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
            let _ = fspick(overlay, "", flags).and_then(fsconfig_reconfigure);
        }
    }
}

/// Covers `dir` with an overlay of itself, and returns the overlay's root.
fn mount_overlay(dir: &Path, empty: &File) -> io::Result<File> {
    // Another workload may replace the directory with a symlink, and a descriptor's path needs no escaping.
    let lower = open_dir(dir)?;
    let target = format!("/proc/self/fd/{}", lower.as_raw_fd());
    let options = format!("lowerdir={target}:/proc/self/fd/{}", empty.as_raw_fd());

    let mut flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    flags.set(MsFlags::MS_NOEXEC, fstatvfs(&lower)?.f_flag.contains(StatVfsMountFlags::NOEXEC));
    mount(Some("overlay"), target.as_str(), Some("overlay"), flags, Some(options.as_str()))?;
    open_dir(dir)
}

fn open_dir(dir: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(O_PATH | O_DIRECTORY | O_NOFOLLOW).open(dir)
}
