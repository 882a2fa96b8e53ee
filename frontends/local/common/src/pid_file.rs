//! The daemon's PID file. The daemon holds a lock on it, and deletes it only when the user stops the node.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use crate::admin::wait_for;
use crate::home::{Home, StateError};
use crate::trash;

const PATH: &str = "node/node.pid";
/// Clients briefly take the lock to probe it.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns the PID of the daemon of the state directory `home`, if one is running.
pub fn read(home: &Path) -> Option<u32> {
    let path = home.join(PATH);
    File::open(&path).ok()?.try_lock_shared().err()?;
    fs::read_to_string(path).ok()?.parse().ok()
}

/// Returns whether the node was stopped on purpose, or has never run.
pub fn is_stopped(home: &Home) -> bool {
    !home.join(PATH).exists()
}

/// Locks and writes the file. Returns `None` if another daemon is running.
pub fn acquire(home: &Home) -> Result<Option<File>, StateError> {
    let path = home.join(PATH);

    let mut file = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(&path)
        .map_err(StateError::file("write", &path))?;
    if wait_for(LOCK_TIMEOUT, || file.try_lock().ok()).is_none() {
        return Ok(None);
    }

    file.set_len(0).map_err(StateError::file("write", &path))?;
    file.write_all(std::process::id().to_string().as_bytes()).map_err(StateError::file("write", &path))?;
    Ok(Some(file))
}

/// Marks the node as stopped. The caller holds the lock.
pub fn remove(home: &Home) -> Result<(), StateError> {
    trash::remove_tree(&home.join(PATH))
}

/// Marks the node as stopped, unless a daemon has just started.
pub(crate) fn remove_stale(home: &Home) -> Result<(), StateError> {
    // Clients hold this lock while they start a daemon.
    let lock = File::open(home.join("node"))?;
    lock.lock()?;

    if read(home.dir()).is_none() { remove(home) } else { Ok(()) }
}
