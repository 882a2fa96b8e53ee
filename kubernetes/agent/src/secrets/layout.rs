//! The files with keys and credentials.
//!
//! | Path | Contents | Reader |
//! |---|---|---|
//! | `keys.json`, `svids/bundle.pem` | Verification keys and root certificates | Any |
//! | `svids/<tenant>/<workload>.key` | A private key and its chain; `.crt` links to it | Shared supervisors |
//! | `credentials/<tenant>/<name>` | A value | Shared supervisors |
//! | `private/svids/<tenant>/<workload>.key` | The same for dedicated pods | Root |
//! | `dedicated/<tenant>/<workload>/<name>` | The same for dedicated pods | Root |
//! | `private/sealing.key` | The key that opens credentials | Root |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_daemon::files::unless_missing;
use nova_kube_api::node_config::NodePod;
use nova_proto::ids::WorkloadKey;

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
        self.svid_dir(false).join("bundle.pem")
    }

    pub(super) fn svid_dir(&self, is_dedicated: bool) -> PathBuf {
        self.dir.join(if is_dedicated { "private/svids" } else { "svids" })
    }

    pub(super) fn svid(&self, holder: &Holder) -> PathBuf {
        self.svid_dir(holder.is_dedicated).join(format!("{}.key", holder.workload))
    }

    pub(super) fn credential_dir(&self, is_dedicated: bool) -> PathBuf {
        self.dir.join(if is_dedicated { "dedicated" } else { "credentials" })
    }

    pub(super) fn credential(&self, Holder { workload, is_dedicated }: &Holder, name: &str) -> PathBuf {
        let scope = if *is_dedicated { workload.to_string() } else { workload.tenant.to_string() };
        self.credential_dir(*is_dedicated).join(scope).join(name)
    }

    /// Replaces a file that only the holder's supervisors, or root on their behalf, can read.
    pub(super) fn write_secret(&self, holder: &Holder, path: &Path, contents: &[u8]) -> anyhow::Result<()> {
        let owner = if holder.is_dedicated { None } else { Some(self.supervisor_uid) };
        crate::files::write(path, contents, 0o600, owner)?;
        Ok(())
    }
}

/// Removes everything under `dir` except for the files in `keep` and their directories.
pub(super) fn prune(dir: &Path, keep: &BTreeSet<PathBuf>) {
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
