//! The files with keys and credentials.
//!
//! | Path | Contents | Reader |
//! |---|---|---|
//! | `keys.json`, `svids/bundle.pem` | Verification keys and root certificates | Any |
//! | `svids/<tenant>/<workload>.key` | A private key and its chain; `.crt` links to it | Shared supervisors |
//! | `credentials/<tenant>/<name>` | A value | Shared supervisors |
//! | `dedicated/<workload>.<tenant>/` | Its own `svids` and `credentials` | One dedicated supervisor |
//! | `private/sealing.key` | The key that opens credentials | Root |
//!
//! A dedicated workload's keys and credentials leave with its pods. Its directories stay, because the sandbox of a
//! supervisor that is still draining would not cover new ones.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_daemon::file_watch;
use nova_daemon::files::unless_missing;
use nova_kube_api::node_config::NodePod;
use nova_proto::ids::WorkloadKey;

use crate::{files, paths};

const SVIDS: &str = "svids";
const ROOTS: &str = "svids/bundle.pem";
const CREDENTIALS: &str = "credentials";
const DEDICATED: &str = "dedicated";

/// The pods of one workload that have the same kind of supervisor. Each has its own key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    pub(super) workload: WorkloadKey,
    pub(super) is_dedicated: bool,
}

#[derive(Clone)]
pub(super) struct Layout {
    pub(super) dir: PathBuf,
    pub(super) supervisor_uid: u32,
}

impl Holder {
    /// Returns `None` unless the names are valid, and therefore safe in paths.
    pub(super) fn new(NodePod { endpoint, .. }: &NodePod) -> Option<Self> {
        let tenant = endpoint.tenant.parse().ok()?;
        let name = endpoint.workload_id.parse().ok()?;
        let is_dedicated = endpoint.isolation.as_deref() == Some("dedicated");
        Some(Self { workload: WorkloadKey { tenant, name }, is_dedicated })
    }
}

impl Layout {
    pub(super) fn keys(&self) -> PathBuf {
        self.dir.join("keys.json")
    }

    pub(super) fn roots(&self) -> PathBuf {
        self.dir.join(ROOTS)
    }

    pub(super) fn svid(&self, holder: &Holder) -> PathBuf {
        self.dir_of(holder).join(SVIDS).join(format!("{}.key", holder.workload))
    }

    pub(super) fn credential(&self, holder: &Holder, name: &str) -> PathBuf {
        self.dir_of(holder).join(CREDENTIALS).join(holder.workload.tenant.as_str()).join(name)
    }

    /// Replaces a file that only the holder's supervisors can read.
    pub(super) fn write_secret(&self, holder: &Holder, path: &Path, contents: &[u8]) -> anyhow::Result<()> {
        let owner = if holder.is_dedicated { None } else { Some(self.supervisor_uid) };
        let has_changed = files::write(path, contents, 0o600, owner)?;

        if has_changed && holder.is_dedicated {
            // `nova_agent` allocates the supervisor's user, and makes it the owner when it notices the file.
            file_watch::check_now();
        }
        Ok(())
    }

    /// Copies the roots to the directory of each dedicated workload, after creating those of `workloads`.
    pub(super) fn copy_roots(&self, workloads: impl IntoIterator<Item = WorkloadKey>) -> anyhow::Result<()> {
        for workload in workloads {
            fs::create_dir_all(self.dir_of(&Holder { workload, is_dedicated: true }))?;
        }

        let Some(roots) = unless_missing(fs::read(self.roots()))? else { return Ok(()) };
        for dir in self.supervisor_dirs() {
            files::write(&dir.join(ROOTS), &roots, 0o644, None)?;
        }
        Ok(())
    }

    /// Removes all SVIDs but those of `holders`.
    pub(super) fn prune_svids(&self, holders: &BTreeSet<Holder>) {
        let mut keep = BTreeSet::new();
        for holder in holders {
            let key = self.svid(holder);
            keep.insert(key.with_extension("crt"));
            keep.insert(key);
        }

        for dir in self.supervisor_dirs() {
            keep.insert(dir.join(ROOTS));
            prune(&dir.join(SVIDS), &keep);
        }
    }

    /// Removes all credentials but the files in `keep`.
    pub(super) fn prune_credentials(&self, keep: &BTreeSet<PathBuf>) {
        for dir in self.supervisor_dirs() {
            prune(&dir.join(CREDENTIALS), keep);
        }
    }

    fn dir_of(&self, Holder { workload, is_dedicated }: &Holder) -> PathBuf {
        if !is_dedicated {
            return self.dir.clone();
        }
        self.dir.join(DEDICATED).join(paths::dedicated_name(workload.tenant.as_str(), workload.name.as_str()))
    }

    /// Returns the directory of each dedicated supervisor, and that of the shared ones.
    fn supervisor_dirs(&self) -> impl Iterator<Item = PathBuf> {
        let dedicated = fs::read_dir(self.dir.join(DEDICATED)).into_iter().flatten().flatten();
        dedicated.map(|entry| entry.path()).chain([self.dir.clone()])
    }
}

/// Removes everything under `dir` except for the files in `keep` and their directories.
fn prune(dir: &Path, keep: &BTreeSet<PathBuf>) {
    if let Err(error) = try_prune(dir, keep) {
        tracing::error!(%error, dir = %dir.display(), "failed to remove unused secrets");
    }
}

/// Continues after an error, and returns the first one.
fn try_prune(dir: &Path, keep: &BTreeSet<PathBuf>) -> io::Result<()> {
    let Some(entries) = unless_missing(fs::read_dir(dir))? else { return Ok(()) };

    let mut result = Ok(());
    for entry in entries {
        let pruned = entry.and_then(|entry| prune_entry(&entry, keep));
        if result.is_ok() {
            result = pruned;
        }
    }
    result
}

fn prune_entry(entry: &fs::DirEntry, keep: &BTreeSet<PathBuf>) -> io::Result<()> {
    let path = entry.path();
    let is_dir = entry.file_type()?.is_dir();
    let is_kept = keep.iter().any(|kept| kept.starts_with(&path));

    match (is_kept, is_dir) {
        (true, true) => prune(&path, keep),
        (true, false) => {}
        (false, true) => fs::remove_dir_all(path)?,
        (false, false) => fs::remove_file(path)?,
    }
    Ok(())
}
