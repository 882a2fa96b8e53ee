//! Free space on the file system of the state directory. Supervisors deny all calls while they cannot write their
//! audit logs, so workloads and pulls must leave some.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use nova_images::space::{floor, inode_floor};

use crate::home::Home;

/// The reserves, which are given up if the disk fills regardless.
const MAX_RESERVE_BYTES: u64 = 16 << 20;
const MAX_RESERVE_INODES: u64 = 256;

/// A resource that a file system can run out of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Bytes,
    Inodes,
}

/// The amounts of one [`Resource`].
#[derive(Clone, Copy, Default)]
pub struct Space {
    pub free: u64,
    floor: u64,
    /// The full size of the reserve.
    pub reserve: u64,
}

impl Space {
    /// Returns whether less is free than the supervisors' audit logs need.
    pub fn is_low(self) -> bool {
        self.free < self.floor
    }

    /// Returns the amount that saving a workload's work may take. That is a little even on a low disk, so that the
    /// user can then remove the workload.
    pub fn usable(self) -> u64 {
        // A file system without a limit reports a total of zero.
        if self.floor == 0 {
            return u64::MAX;
        }

        let spare = self.free.saturating_sub(self.floor);
        spare.max(self.free.min(self.reserve))
    }
}

impl Resource {
    /// Every resource.
    pub const ALL: [Self; 2] = [Self::Bytes, Self::Inodes];

    /// Measures the file system of the state directory. All amounts are zero if that fails.
    pub fn measure(self, home: &Home) -> Space {
        self.measure_at(home.dir())
    }

    /// Measures the file system of any directory.
    pub fn measure_at(self, dir: &Path) -> Space {
        let Ok(stat) = statvfs(dir) else { return Space::default() };
        match self {
            Self::Bytes => {
                let floor = floor(stat.blocks() * stat.fragment_size());
                let free = stat.blocks_available() * stat.fragment_size();
                Space { free, floor, reserve: MAX_RESERVE_BYTES.min(floor) }
            }
            Self::Inodes => {
                let floor = inode_floor(stat.files());
                Space { free: stat.files_available(), floor, reserve: MAX_RESERVE_INODES.min(floor) }
            }
        }
    }

    /// Returns the time in which a very fast writer could make the space low.
    pub fn time_until_low(self, space: Space) -> Duration {
        // Some file systems have no limit on inodes.
        if space.floor == 0 {
            return Duration::MAX;
        }

        let per_millisecond = match self {
            Self::Bytes => 8 << 20,
            Self::Inodes => 500,
        };
        Duration::from_millis(space.free.saturating_sub(space.floor) / per_millisecond)
    }

    /// Fills the reserve if there is ample space, or releases half of it if there is hardly any. Returns the amount
    /// released.
    pub fn adjust_reserve(self, home: &Home, space: Space) -> u64 {
        let path = self.reserve_path(home);
        let size = self.reserve_size(&path, space.reserve);

        if size < space.reserve && space.free > space.floor + space.reserve {
            // The next call retries.
            let _ = self.resize_reserve(&path, size, space.reserve);
        } else if space.free < size / 4 && self.resize_reserve(&path, size, size / 2).is_ok() {
            return size - size / 2;
        }

        0
    }

    /// Returns the path of the reserve: one large file, or a directory of empty files that are numbered from 1.
    fn reserve_path(self, home: &Home) -> PathBuf {
        match self {
            Self::Bytes => home.join("node/reserve"),
            Self::Inodes => home.join("node/inode-reserve"),
        }
    }

    fn reserve_size(self, path: &Path, max: u64) -> u64 {
        match self {
            Self::Bytes => fs::metadata(path).map_or(0, |metadata| metadata.len()),
            Self::Inodes => (1..=max).rfind(|number| path.join(number.to_string()).exists()).unwrap_or(0),
        }
    }

    fn resize_reserve(self, path: &Path, old: u64, new: u64) -> io::Result<()> {
        match self {
            Self::Bytes if new < old => open(path)?.set_len(new)?,
            Self::Bytes => nix::fcntl::posix_fallocate(open(path)?, 0, new.cast_signed())?,
            Self::Inodes => {
                // Without its parents, because the node stops once the state directory is deleted.
                if !path.exists() {
                    fs::create_dir(path)?;
                }
                for number in old + 1..=new {
                    open(&path.join(number.to_string()))?;
                }
                for number in (new + 1..=old).rev() {
                    fs::remove_file(path.join(number.to_string()))?;
                }
            }
        }

        Ok(())
    }
}

/// Returns whether the disk is short of bytes or inodes.
pub fn is_low(home: &Home) -> bool {
    Resource::ALL.iter().any(|resource| resource.measure(home).is_low())
}

/// Calls [`Resource::adjust_reserve`] for bytes and for inodes.
pub fn adjust_reserves(home: &Home) {
    for resource in Resource::ALL {
        resource.adjust_reserve(home, resource.measure(home));
    }
}

/// Creates an empty file, from the reserve if no inode is free.
pub fn create_marker(home: &Home, path: &Path) -> io::Result<()> {
    if File::create(path).is_ok() {
        return Ok(());
    }

    let reserve = Resource::Inodes.reserve_path(home);
    let last = Resource::Inodes.reserve_size(&reserve, MAX_RESERVE_INODES);
    fs::rename(reserve.join(last.to_string()), path)
}

fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).write(true).truncate(false).open(path)
}
