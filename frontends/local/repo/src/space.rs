//! The room for a snapshot. It must be possible after a workload has filled the disk.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nova_images::space::Footprint;
use nova_local::disk::{self, Resource};
use nova_local::home::Home;
use nova_local::trash;

use crate::error::RepoError;

/// A tmpfs on every common distribution.
const MEMORY_DIR: &str = "/dev/shm";
/// Bounds a scratch directory in memory.
const MAX_MEMORY_BYTES: u64 = 256 << 20;
/// Each new file is stored as an object, in a pack, and in the checked copy of that pack.
const SCRATCH_COPIES: u64 = 3;
/// The least room that an object takes.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// A directory for the temporary files of a snapshot. It is deleted on drop.
pub(crate) struct ScratchDir(PathBuf);

/// The room that is left for a snapshot's new objects.
#[derive(Clone, Copy)]
pub(crate) struct Budget(Footprint);

/// Notices when a file system has lost all of its usable space.
pub(crate) struct DiskWatch<'a> {
    dir: &'a Path,
    min_free: Footprint,
}

impl ScratchDir {
    /// Creates the directory in the workspace, whose lock the caller holds, or in memory if that disk is low.
    pub(crate) fn create(home: &Home, workspace_dir: &Path) -> Result<Self, RepoError> {
        let on_disk = workspace_dir.join("scratch");
        trash::remove_tree(&on_disk)?;

        let mut builder = tempfile::Builder::new();
        builder.prefix("nova-fetch-").permissions(Permissions::from_mode(0o700));
        if disk::is_low(home)
            && let Ok(in_memory) = builder.tempdir_in(MEMORY_DIR)
        {
            return Ok(Self(in_memory.keep().canonicalize()?));
        }

        fs::create_dir(&on_disk)?;
        Ok(Self(on_disk))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Budget {
    pub(crate) const UNLIMITED: Self = Self(Footprint { bytes: u64::MAX, inodes: u64::MAX });

    /// Measures the room for a pack that is made in `scratch`, and stored in `destination`.
    pub(crate) fn measure(scratch: &ScratchDir, destination: &Path) -> Self {
        let temporary = usable(scratch.path());
        let bytes = usable(destination).bytes.min(temporary.bytes / SCRATCH_COPIES);
        Self(Footprint { bytes, inodes: temporary.inodes })
    }

    /// Returns the part for uncommitted files. The rest is for commits, trees and the index.
    pub(crate) fn for_files(self) -> Self {
        Self(Footprint { bytes: self.0.bytes / 2, inodes: self.0.inodes / 4 })
    }

    pub(crate) fn fits(self, bytes: u64) -> bool {
        bytes <= self.0.bytes && self.0.inodes > 0
    }

    /// Takes the room for one file, and returns whether there was enough.
    pub(crate) fn take(&mut self, bytes: u64) -> bool {
        let fits = self.fits(bytes);
        if fits {
            self.0.bytes -= bytes;
            self.0.inodes -= 1;
        }
        fits
    }
}

impl<'a> DiskWatch<'a> {
    pub(crate) fn start(dir: &'a Path) -> Self {
        let free = free(dir);
        let usable = usable(dir);

        let bytes = free.bytes.saturating_sub(usable.bytes);
        let inodes = free.inodes.saturating_sub(usable.inodes);
        Self { dir, min_free: Footprint { bytes, inodes } }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        let free = free(self.dir);
        free.bytes < self.min_free.bytes || free.inodes < self.min_free.inodes
    }
}

/// Returns the room that a fetch may take on the file system of `dir`.
pub(crate) fn usable(dir: &Path) -> Footprint {
    let mut bytes = Resource::Bytes.measure_at(dir).usable();
    if dir.parent() == Some(Path::new(MEMORY_DIR)) {
        bytes = bytes.min(MAX_MEMORY_BYTES);
    }

    Footprint { bytes, inodes: Resource::Inodes.measure_at(dir).usable() }
}

fn free(dir: &Path) -> Footprint {
    Footprint { bytes: Resource::Bytes.measure_at(dir).free, inodes: Resource::Inodes.measure_at(dir).free }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // In a workspace, the next snapshot retries.
        let _ = trash::remove_tree(&self.0);
    }
}
