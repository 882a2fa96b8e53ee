//! Writes the workload records, which [`nova_local::records`] reads.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use nova_local::home::{Home, StateError, write_private};
use nova_local::records::REMOVED;
use nova_local::trash;
use nova_local_api::Workload;

/// Writes the record.
pub(crate) fn save(home: &Home, workload: &Workload) -> Result<(), StateError> {
    if let Some(damage) = &workload.damage {
        return Err(StateError::DamagedRecord { damage: damage.clone() });
    }

    let path = if workload.is_removed { removed_path(home, workload) } else { path(home, workload) };
    let json = serde_json::to_vec_pretty(workload)?;
    write_private(&path, &json)?;
    Ok(())
}

/// Durably marks the saved record as removed, or clears the mark.
pub(crate) fn set_removed(home: &Home, workload: &Workload, is_removed: bool) -> Result<(), StateError> {
    let live = path(home, workload);
    let removed = removed_path(home, workload);
    let (from, to) = if is_removed { (live, removed) } else { (removed, live) };

    match rename_record(home, &from, &to) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        renamed => renamed.map_err(StateError::file("rename", &from)),
    }
}

/// Deletes a record that is marked as removed.
pub(crate) fn delete(home: &Home, workload: &Workload) -> Result<(), StateError> {
    trash::remove_tree(&removed_path(home, workload))
}

fn removed_path(home: &Home, workload: &Workload) -> PathBuf {
    path(home, workload).with_extension(REMOVED)
}

fn path(home: &Home, workload: &Workload) -> PathBuf {
    home.join("workloads").join(format!("{}.json", workload.pod_uid))
}

/// Renames a record, and syncs its directory.
fn rename_record(home: &Home, from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    fs::File::open(home.join("workloads"))?.sync_all()
}
