//! The state directory.
//!
//! ```text
//!   state.json              the ledger, and the gate as its differences from the snapshot
//!   snapshot-SHA256.json    an earlier version of a large gate
//! ```
//!
//! Replacing `state.json` commits a change. A snapshot is written before that file names it, and deleted only after the
//! file names another.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use nova_daemon::file_watch::{Fingerprint, fingerprint};
use nova_daemon::files::unless_missing;
use nova_proto::ids::is_sha256;
use serde::{Deserialize, Serialize};

use super::error::{DirectoryError, io_error};
use super::ledger::{Ledger, sha256};
use super::output::replace;
use crate::review::{Gate, GateDelta, GateSnapshot};

const STATE_FILE: &str = "state.json";
const SNAPSHOT_PREFIX: &str = "snapshot-";
/// Size of the differences at which a new snapshot is written. It holds about 1,000 rules.
const MAX_DELTA_BYTES: usize = 256 * 1024;

/// A state directory, whose lock the caller holds.
pub(super) struct StateDir {
    root: PathBuf,
    snapshot: Option<Snapshot>,
}

/// The latest snapshot that this process has written.
struct Snapshot {
    name: String,
    version: Option<Fingerprint>,
    gate: Gate,
}

/// The state of the previous run.
pub(super) struct Restored {
    pub(super) gate: Gate,
    pub(super) ledger: Ledger,
    pub(super) rule_files: BTreeSet<String>,
}

/// The contents of [`STATE_FILE`].
#[derive(Serialize, Deserialize)]
pub(super) struct StateFile {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    snapshot: Option<String>,
    state: SavedState,
    rule_files: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct SavedState {
    gate: GateDelta,
    ledger: Ledger,
}

impl StateDir {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, snapshot: None }
    }

    /// Reads the state. A missing or corrupt file is a [`DirectoryError::NoState`].
    pub(super) fn load(&self) -> Result<Restored, DirectoryError> {
        let path = self.root.join(STATE_FILE);
        let file = serde_json::from_slice(&read(&path)?).map_err(|error| no_state(&path, error))?;
        let StateFile { snapshot, state, rule_files } = file;

        let base = match snapshot {
            Some(name) => self.load_snapshot(&name)?,
            None => GateSnapshot::default(),
        };
        let gate = state.gate.apply(base).ok_or_else(|| no_state(&path, "it does not match its snapshot"))?;
        Ok(Restored { gate, ledger: state.ledger, rule_files })
    }

    /// Stores the state atomically and durably.
    pub(super) fn save(
        &mut self,
        gate: &Gate,
        ledger: &Ledger,
        rule_files: BTreeSet<String>,
    ) -> Result<StateFile, DirectoryError> {
        self.snapshot.take_if(|snapshot| fingerprint(&self.root.join(&snapshot.name)) != snapshot.version);

        let mut delta = self.delta(gate);
        if to_json(&delta).len() > MAX_DELTA_BYTES {
            self.write_snapshot(gate)?;
            delta = self.delta(gate);
        }

        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.name.clone());
        let file = StateFile { snapshot, state: SavedState { gate: delta, ledger: ledger.clone() }, rule_files };
        self.write(STATE_FILE, &to_json(&file), 0o600)?;

        self.delete_snapshots_except(file.snapshot.as_deref());
        Ok(file)
    }

    /// Stores the result of the last [`Self::save`] with another ledger.
    pub(super) fn save_ledger(&self, mut file: StateFile, ledger: &Ledger) -> Result<(), DirectoryError> {
        file.state.ledger.clone_from(ledger);
        self.write(STATE_FILE, &to_json(&file), 0o600)
    }

    /// Writes a file, unless it is unchanged.
    pub(super) fn write(&self, name: &str, content: &[u8], mode: u32) -> Result<(), DirectoryError> {
        let path = self.root.join(name);
        if fs::read(&path).is_ok_and(|current| current == content) {
            return Ok(());
        }
        replace(&path, content, mode).map_err(io_error(&path))
    }

    fn delta(&mut self, gate: &Gate) -> GateDelta {
        match &mut self.snapshot {
            Some(snapshot) => GateDelta::new(&mut snapshot.gate, gate),
            None => GateDelta::new(&mut Gate::new(""), gate),
        }
    }

    fn load_snapshot(&self, name: &str) -> Result<GateSnapshot, DirectoryError> {
        let path = self.root.join(name);
        let content = read(&path)?;
        if snapshot_name(&content) != name {
            return Err(no_state(&path, "its contents do not match the digest in its name"));
        }

        serde_json::from_slice(&content).map_err(|error| no_state(&path, error))
    }

    fn write_snapshot(&mut self, gate: &Gate) -> Result<(), DirectoryError> {
        let content = to_json(gate);
        let name = snapshot_name(&content);
        self.write(&name, &content, 0o600)?;

        let version = fingerprint(&self.root.join(&name));
        self.snapshot = Some(Snapshot { name, version, gate: gate.clone() });
        Ok(())
    }

    fn delete_snapshots_except(&self, current: Option<&str>) {
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let Ok(name) = entry.file_name().into_string() else { continue };
            let digest = name.strip_prefix(SNAPSHOT_PREFIX).and_then(|rest| rest.strip_suffix(".json"));
            if digest.is_some_and(is_sha256) && Some(name.as_str()) != current {
                // The next save retries.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    // All map keys are strings, so this cannot fail.
    serde_json::to_vec_pretty(value).unwrap_or_default()
}

fn snapshot_name(content: &[u8]) -> String {
    format!("{SNAPSHOT_PREFIX}{}.json", sha256(&[content]))
}

fn read(path: &Path) -> Result<Vec<u8>, DirectoryError> {
    let content = unless_missing(fs::read(path)).map_err(io_error(path))?;
    content.ok_or_else(|| no_state(path, "it does not exist"))
}

fn no_state(path: &Path, cause: impl ToString) -> DirectoryError {
    DirectoryError::NoState(path.to_owned(), cause.to_string())
}
