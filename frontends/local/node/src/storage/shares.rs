//! Records the host paths that guests can write to.

use std::collections::BTreeSet;
use std::path::PathBuf;

use nova_local::home::{Home, StateError};
use nova_local::shares::{RECORD, SharedPaths};
use nova_local_api::DistrustPath;

use super::lock::StateLock;

pub(super) fn distrust(home: &Home, DistrustPath { path }: DistrustPath) -> Result<(), StateError> {
    let lock = StateLock::acquire(home)?;
    if SharedPaths::load(home)?.was_shared(&path) { Ok(()) } else { add(home, &lock, [path]) }
}

/// Records more real paths.
pub(crate) fn add(home: &Home, lock: &StateLock, paths: impl IntoIterator<Item = PathBuf>) -> Result<(), StateError> {
    let mut recorded: BTreeSet<PathBuf> = home.read_json(RECORD)?;
    recorded.extend(paths);
    lock.write_json(RECORD, &recorded)
}
