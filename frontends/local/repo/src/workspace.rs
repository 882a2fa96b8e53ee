//! The directory `workspaces/<pod>`.
//!
//! | Path | Contents |
//! |---|---|
//! | `tree/` | The guest's working tree and its `.git`. It appears once the copy is complete |
//! | `record.json` | The [`Record`] |
//! | `start.pack` | The user's uncommitted changes at the time of the copy |
//! | `scratch/` | The repository of a snapshot in progress, unless the disk is low |

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use nova_agent::guest::workspace_tree;
use nova_daemon::files::parent_dir;
use nova_local::home::{Home, StateError, write_private};
use nova_local_api::Workload;
use serde::{Deserialize, Serialize};

use crate::git::ObjectId;

/// The place of a workload's copy of a repository.
#[derive(Debug)]
pub struct Workspace {
    pub(crate) home: Home,
    tree: PathBuf,
}

/// The source of a copy, and the parts of it that the user has.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The user's working tree.
    pub(crate) origin: PathBuf,
    /// `sha1` or `sha256`.
    pub(crate) object_format: String,
    /// The user's `HEAD` at the time of the copy, unless it was unborn.
    pub(crate) base: Option<ObjectId>,
    pub(crate) shallow: Vec<ObjectId>,
    /// Ignore patterns besides those of `.gitignore`.
    pub(crate) excludes: String,
    /// Git configuration for the copy and its snapshots.
    pub(crate) config: String,
    /// The files at the time of the copy, unless they were those of `base`.
    pub(crate) start_tree: Option<ObjectId>,
    /// The commit that a fetch has made of them.
    pub(crate) start_commit: Option<ObjectId>,
    /// The files at the time of the copy, or of the latest fetch.
    pub(crate) saved_tree: Option<ObjectId>,
    /// The guest's `HEAD` and other tips at the latest fetch.
    pub(crate) saved_commits: Vec<ObjectId>,
    /// The commit that the latest fetch made of uncommitted changes.
    pub(crate) snapshot_commit: Option<ObjectId>,
    /// The latest such commit that the user has merged.
    pub(crate) merged_commit: Option<ObjectId>,
    /// The commit of `nova/NAME` at the latest fetch.
    pub(crate) fetched_commit: Option<ObjectId>,
    /// The latest such commit that the user has applied as a patch.
    pub(crate) applied_commit: Option<ObjectId>,
}

impl Workspace {
    /// Locates the workspace, without creating it.
    pub fn new(home: &Home, workload: &Workload) -> Self {
        Self { home: home.clone(), tree: workspace_tree(home.dir(), &workload.pod_uid) }
    }

    /// Returns whether the workload has a complete copy. This does not rely on its record, which may be damaged.
    pub fn exists(&self) -> bool {
        self.tree.exists()
    }

    /// Returns whether a new copy has an entry at the relative path.
    pub fn contains(&self, path: &Path) -> bool {
        self.tree.join(path).symlink_metadata().is_ok()
    }

    /// Returns the directory that has all of its files.
    pub fn dir(&self) -> &Path {
        parent_dir(&self.tree)
    }

    pub(crate) fn tree(&self) -> &Path {
        &self.tree
    }

    pub(crate) fn start_pack(&self) -> PathBuf {
        self.dir().join("start.pack")
    }

    /// Waits for exclusive use of the record and of `scratch/`, which lasts until the file is closed.
    pub(crate) fn lock(&self) -> Result<File, StateError> {
        let dir = File::open(self.dir())?;
        dir.lock()?;
        Ok(dir)
    }

    pub(crate) fn load(&self) -> Result<Record, StateError> {
        let path = self.dir().join("record.json");
        let record = fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?));
        record.map_err(StateError::file("read", &path))
    }

    pub(crate) fn save(&self, record: &Record) -> Result<(), StateError> {
        write_private(&self.dir().join("record.json"), &serde_json::to_vec_pretty(record)?).map(drop)
    }
}
