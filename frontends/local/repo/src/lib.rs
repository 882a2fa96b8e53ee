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

use anyhow::bail;
use nova_local::home::Home;
use nova_local_api::Workload;

pub use self::copy::copy;
pub use self::fetch::{Fetched, FetchedRef, fetch};
pub use self::origin::Origin;
use self::snapshot::{Snapshot, Source};
pub use self::workspace::Workspace;

/// Fails if removing the workload would, or might, delete work that the user has not fetched. Blocks.
pub fn check_fetched(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let workspace = Workspace::new(home, workload);
    if !workspace.exists() {
        return Ok(());
    }

    let name = &workload.name;
    let problem = match describe_unfetched(&workspace, name) {
        Ok(None) => return Ok(()),
        Ok(Some(problem)) => problem,
        Err(error) => format!("{name} may have unfetched work ({error:#}): save it with `nova cp`"),
    };
    bail!("{problem}, or delete it with `nova rm --discard {name}`")
}

fn describe_unfetched(workspace: &Workspace, name: &str) -> anyhow::Result<Option<String>> {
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
        return Ok(Some(format!("{name} has unfetched work: run `nova fetch {name}`")));
    }

    let omitted = snapshot.omitted.first();
    Ok(omitted.map(|part| format!("`nova fetch {name}` leaves out {part}: save it with `nova cp`")))
}

/// Describes a problem of some files, unless there are none.
fn warning(problem: &str, paths: &BTreeSet<PathBuf>) -> Option<String> {
    let first = paths.first()?;
    Some(match paths.len() - 1 {
        0 => format!("warning: {problem}: {first:?}"),
        others => format!("warning: {problem}: {first:?} and {others} more"),
    })
}
