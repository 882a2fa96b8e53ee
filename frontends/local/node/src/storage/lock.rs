//! The lock on the state directory.

use std::fs::File;

use nova_local::home::{Home, StateError, write_private};
use serde::Serialize;

/// Exclusive access to the images, volumes, profiles and shares. It is not reentrant.
///
/// The daemon also holds it while it adds or deletes a record, so that no call deletes the files of a new workload. It
/// is a file lock, since a daemon can start while another process is serving a call.
pub(crate) struct StateLock {
    home: Home,
    _file: File,
}

impl StateLock {
    /// Blocks until the lock is free.
    pub(crate) fn acquire(home: &Home) -> Result<Self, StateError> {
        let path = home.join("node/state.lock");
        let file = File::create(&path).map_err(StateError::file("lock", &path))?;

        file.lock().map_err(StateError::file("lock", &path))?;
        Ok(Self { home: home.clone(), _file: file })
    }

    /// Replaces a file in the state directory.
    pub(super) fn write_json(&self, name: &str, value: &impl Serialize) -> Result<(), StateError> {
        let json = serde_json::to_vec_pretty(value)?;
        write_private(&self.home.join(name), &json)?;
        Ok(())
    }
}
