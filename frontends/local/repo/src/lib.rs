//! Copies of Git repositories, for `nova run --repo` and `nova fetch`.
//!
//! ```text
//! user's repository --copy--> workspace <==share==> guest
//!         ^                       |
//!         +-- fsck <-- pack <-- snapshot
//! ```
//!
//! Both repositories are untrusted, so every step runs Git in a jail.
//!
//! A workspace is a private directory on the host, so its work survives any failure of the guest, and can be fetched
//! while the node is stopped.

mod copy;
mod dirs;
mod error;
mod fetch;
mod git;
mod jail;
mod origin;
mod settings;
mod snapshot;
mod space;
mod staging;
mod workspace;

use std::collections::BTreeSet;
use std::path::PathBuf;

use nova_local::home::Home;
use nova_local_api::Workload;

pub use self::copy::copy;
use self::error::UnfetchedWork;
pub use self::error::{GitError, OriginError, RepoError, SnapshotError, UnfetchedError};
pub use self::fetch::{Fetched, FetchedRef, fetch};
pub use self::origin::Origin;
use self::snapshot::{Snapshot, Source};
pub use self::workspace::Workspace;

/// Fails if removing the workload would, or might, delete work that the user has not fetched. Blocks.
pub fn check_fetched(home: &Home, workload: &Workload) -> Result<(), UnfetchedError> {
    let workspace = Workspace::new(home, workload);
    if !workspace.exists() {
        return Ok(());
    }

    match find_unfetched(&workspace) {
        Ok(None) => Ok(()),
        Ok(Some(work)) => Err(UnfetchedError { name: workload.name.clone(), work }),
        Err(cause) => {
            Err(UnfetchedError { name: workload.name.clone(), work: UnfetchedWork::Unknown(Box::new(cause)) })
        }
    }
}

fn find_unfetched(workspace: &Workspace) -> Result<Option<UnfetchedWork>, RepoError> {
    let _lock = workspace.lock()?;
    let record = workspace.load()?;
    let source = Source {
        workspace,
        record: &record,
        receiver_has_base: true,
        dir: workspace.tree(),
        destination: Some(&record.origin),
    };
    let snapshot = Snapshot::take(&source)?;

    if !snapshot.is_saved(&record)? {
        return Ok(Some(UnfetchedWork::Changes));
    }

    Ok(snapshot.omitted.first().cloned().map(UnfetchedWork::Omitted))
}

/// Describes a problem of some files, unless there are none.
fn warning(problem: &str, paths: &BTreeSet<PathBuf>) -> Option<String> {
    let first = paths.first()?;
    Some(match paths.len() - 1 {
        0 => format!("warning: {problem}: {first:?}"),
        others => format!("warning: {problem}: {first:?} and {others} more"),
    })
}
