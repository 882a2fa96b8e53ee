//! The grant behind a running `nova port-forward`.
//!
//! Each command creates a CA of its own, whose keys never leave its memory, so the grant is unusable as soon as the
//! process ends. The command also holds a lock on its record, and [`crate::node::apply`] publishes only locked records.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use anyhow::Context;
use nova_daemon::files::unless_missing;
use serde::{Deserialize, Serialize};

use crate::home::{Home, StateLock};

/// The start of the SPIFFE ID of every forward.
pub(crate) const IDENTITY_PREFIX: &str = "spiffe://port-forward/";
const EXTENSION: &str = "forward";

/// Access to some ports of one workload, for the holder of one certificate.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Forward {
    /// `forward-` and a random suffix. It names the CA, the rules and the ports.
    pub(crate) name: String,
    pub(crate) pod_uid: String,
    /// The SPIFFE ID in the client certificate.
    pub(crate) identity: String,
    pub(crate) ca_pem: String,
    pub(crate) ports: Vec<ForwardedPort>,
}

/// An mTLS port that is added to the workload.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct ForwardedPort {
    /// Unique within the workload. It equals `target` unless that number is taken.
    pub(crate) number: u16,
    pub(crate) target: u16,
}

impl Forward {
    /// Returns the ports with their names in rules.
    pub(crate) fn named_ports(&self) -> impl Iterator<Item = (String, &ForwardedPort)> {
        self.ports.iter().map(|port| (format!("{}-{}", self.name, port.target), port))
    }

    /// Writes the record, which counts until the result is dropped or this process exits.
    pub(crate) fn claim(&self, home: &Home, _lock: &StateLock) -> anyhow::Result<File> {
        let path = home.join("workloads").join(&self.name).with_extension(EXTENSION);
        self.write_locked(&path).with_context(|| format!("failed to write {}", path.display()))
    }

    fn write_locked(&self, path: &Path) -> io::Result<File> {
        let mut file = File::create_new(path)?;
        file.lock()?;

        let record = serde_json::to_vec(self)?;
        file.write_all(&record)?;
        Ok(file)
    }
}

/// Returns the running forwards, and deletes the records of those that have ended.
pub(crate) fn running(home: &Home, _lock: &StateLock) -> anyhow::Result<Vec<Forward>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(home.join("workloads"))? {
        paths.push(entry?.path());
    }
    // A stable order keeps the bundle from being signed again.
    paths.sort();

    let mut forwards = Vec::new();
    for path in paths.iter().filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION)) {
        let Some(file) = unless_missing(File::open(path))? else { continue };
        if !matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock)) {
            fs::remove_file(path)?;
            continue;
        }

        let forward: Forward = serde_json::from_reader(io::BufReader::new(file))
            .with_context(|| format!("{} is damaged: stop its `nova port-forward`", path.display()))?;
        forwards.push(forward);
    }

    Ok(forwards)
}
