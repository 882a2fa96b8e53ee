//! The directory that a static web server distributes.
//!
//! ```text
//!   NODE/bundle.tar.gz             the node's shared supervisors
//!   NODE/TENANT.WORKLOAD.tar.gz    a dedicated supervisor
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nova_bundle::MAX_COMPRESSED;
use nova_daemon::file_watch::{Fingerprint, fingerprint};
use nova_daemon::files::{self, Durability, FileMode, ReplaceOptions};

use super::ledger::{BundleId, NodeId, StoredBundle, StoredBundles};

/// A directory of bundles.
pub(super) struct OutputDir {
    root: PathBuf,
    pub(super) stored: StoredBundles,
    /// The file versions that `stored` describes.
    versions: BTreeMap<BundleId, Option<Fingerprint>>,
}

impl OutputDir {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, stored: StoredBundles::new(), versions: BTreeMap::new() }
    }

    /// Updates `stored`, reading only the files that have changed. Returns whether there were any.
    pub(super) fn scan(&mut self) -> bool {
        let names = |dir: &Path| {
            fs::read_dir(dir).into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        };
        let mut versions = BTreeMap::new();
        for node in names(&self.root).filter_map(|name| name.parse::<NodeId>().ok()) {
            for id in names(&self.root.join(node.as_str())).filter_map(|name| parse_file_name(&node, &name)) {
                let path = self.path(&id);
                let version = fingerprint(&path);
                if self.versions.get(&id) != Some(&version) {
                    let file = files::read(&path, MAX_COMPRESSED as u64).unwrap_or_default();
                    self.stored.insert(id.clone(), StoredBundle::new(&file));
                }
                versions.insert(id, version);
            }
        }

        self.stored.retain(|id, _| versions.contains_key(id));
        std::mem::replace(&mut self.versions, versions) != self.versions
    }

    pub(super) fn write(&self, id: &BundleId, bundle: &[u8]) -> io::Result<()> {
        let path = self.path(id);
        fs::create_dir_all(files::parent_dir(&path))?;
        replace(&path, bundle, 0o644)
    }

    pub(super) fn delete(&self, id: &BundleId) -> io::Result<()> {
        let path = self.path(id);
        files::unless_missing(fs::remove_file(&path))?;
        // This fails as long as the node has other bundles.
        let _ = fs::remove_dir(files::parent_dir(&path));
        Ok(())
    }

    pub(super) fn path(&self, id: &BundleId) -> PathBuf {
        let stem = id.only.as_ref().map_or("bundle".to_owned(), |key| format!("{}.{}", key.tenant, key.name));
        self.root.join(id.node.as_str()).join(format!("{stem}.tar.gz"))
    }
}

/// Replaces a file atomically and durably. The caller must be the only writer of its directory.
///
/// Web servers derive `ETag` and `Last-Modified` from the size and the modification time in whole seconds, so that time
/// always advances by at least a second.
pub(super) fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let previous = fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let modified = previous.map(|previous| SystemTime::now().max(previous + Duration::from_secs(1)));

    let temp_path = path.with_file_name(".new");
    let options = ReplaceOptions {
        mode: FileMode::Masked(mode),
        modified,
        durability: Durability::Durable,
        temp_path: Some(&temp_path),
        ..Default::default()
    };
    files::replace(path, content, options)
}

fn parse_file_name(node: &NodeId, name: &str) -> Option<BundleId> {
    let only = match name.strip_suffix(".tar.gz")? {
        "bundle" => None,
        stem => Some(stem.replacen('.', "/", 1).parse().ok()?),
    };
    Some(BundleId { node: node.clone(), only })
}
