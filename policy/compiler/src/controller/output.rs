//! The directory that a static web server distributes.
//!
//! ```text
//!   NODE/bundle.tar.gz             the node's shared supervisors
//!   NODE/TENANT.WORKLOAD.tar.gz    a dedicated supervisor
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nova_bundle::MAX_COMPRESSED;
use nova_daemon::file_watch::{Fingerprint, fingerprint};
use nova_daemon::files::{self, Durability, FileMode, ReplaceOptions};

use super::error::{DirectoryError, io_error};
use super::job::Publisher;
use super::ledger::{BundleId, NodeId, StoredBundle, StoredBundles};

/// A directory of bundles, and what is known about its contents.
pub(super) struct OutputDir {
    pub(super) files: BundleFiles,
    pub(super) stored: StoredBundles,
    /// The file versions that `stored` describes.
    versions: BTreeMap<BundleId, Option<Fingerprint>>,
    /// The nodes that the current round of scans has yet to visit.
    unscanned: BTreeSet<NodeId>,
}

/// The location of a directory of bundles.
#[derive(Clone)]
pub(super) struct BundleFiles(PathBuf);

impl OutputDir {
    pub(super) fn new(root: PathBuf) -> Self {
        let files = BundleFiles(root);
        Self { files, stored: StoredBundles::new(), versions: BTreeMap::new(), unscanned: BTreeSet::new() }
    }

    /// Updates `stored` for the next `max_nodes` nodes, reading only the files that have changed. Returns whether there
    /// were any.
    pub(super) fn scan(&mut self, max_nodes: usize) -> bool {
        if self.unscanned.is_empty() {
            self.unscanned.extend(file_names(&self.files.0).filter_map(|name| name.parse::<NodeId>().ok()));
            self.unscanned.extend(self.stored.keys().map(|id| id.node.clone()));
        }

        let mut has_changed = false;
        for _ in 0..max_nodes {
            let Some(node) = self.unscanned.pop_first() else { break };
            has_changed |= self.scan_node(&node);
        }
        has_changed
    }

    /// Notes a bundle that a job has written.
    pub(super) fn insert(&mut self, id: &BundleId, bundle: StoredBundle) {
        self.versions.insert(id.clone(), fingerprint(&self.files.path(id)));
        self.stored.insert(id.clone(), bundle);
    }

    pub(super) fn delete(&mut self, id: &BundleId) -> Result<(), DirectoryError> {
        let path = self.files.path(id);
        files::unless_missing(fs::remove_file(&path)).map_err(io_error(&path))?;
        self.forget(id);

        // This fails as long as the node has other bundles.
        let _ = fs::remove_dir(files::parent_dir(&path));
        Ok(())
    }

    fn scan_node(&mut self, node: &NodeId) -> bool {
        let names = file_names(&self.files.0.join(node.as_str()));
        let present: BTreeSet<_> = names.filter_map(|name| parse_file_name(node, &name)).collect();

        let known = self.versions.range(BundleId::from(node.clone())..).map(|(id, _)| id);
        let missing: Vec<_> =
            known.take_while(|id| id.node == *node).filter(|id| !present.contains(id)).cloned().collect();
        let mut has_changed = !missing.is_empty();
        for id in &missing {
            self.forget(id);
        }

        for id in present {
            let version = fingerprint(&self.files.path(&id));
            if self.versions.get(&id) != Some(&version) {
                self.stored.insert(id.clone(), StoredBundle::new(&self.files.read(&id)));
                self.versions.insert(id, version);
                has_changed = true;
            }
        }

        has_changed
    }

    fn forget(&mut self, id: &BundleId) {
        self.versions.remove(id);
        self.stored.remove(id);
    }
}

impl BundleFiles {
    fn path(&self, id: &BundleId) -> PathBuf {
        let stem = id.only.as_ref().map_or("bundle".to_owned(), |key| format!("{}.{}", key.tenant, key.name));
        self.0.join(id.node.as_str()).join(format!("{stem}.tar.gz"))
    }
}

impl Publisher for BundleFiles {
    fn write(&self, id: &BundleId, bundle: &[u8]) -> Result<(), DirectoryError> {
        let path = self.path(id);
        let result = fs::create_dir_all(files::parent_dir(&path));
        result.and_then(|()| replace(&path, bundle, 0o644, Durability::Durable)).map_err(io_error(&path))
    }

    fn read(&self, id: &BundleId) -> Vec<u8> {
        files::read(&self.path(id), MAX_COMPRESSED as u64).unwrap_or_default()
    }
}

/// Replaces a file atomically. The caller must be its only writer.
///
/// Web servers derive `ETag` and `Last-Modified` from the size and the modification time in whole seconds, so that time
/// always advances by at least a second.
pub(super) fn replace(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    let previous = fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let modified = previous.map(|previous| SystemTime::now().max(previous + Duration::from_secs(1)));

    let name = path.file_name().unwrap_or_default().display();
    let temp_path = path.with_file_name(format!(".{name}.new"));
    let options = ReplaceOptions {
        mode: FileMode::Masked(mode),
        modified,
        durability,
        temp_path: Some(&temp_path),
        ..Default::default()
    };
    files::replace(path, content, options)
}

fn file_names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(dir).into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().into_string().ok())
}

fn parse_file_name(node: &NodeId, name: &str) -> Option<BundleId> {
    let only = match name.strip_suffix(".tar.gz")? {
        "bundle" => None,
        stem => Some(stem.replacen('.', "/", 1).parse().ok()?),
    };
    Some(BundleId { node: node.clone(), only })
}
