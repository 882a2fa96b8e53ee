//! The state directory.
//!
//! ```text
//!   state.json               the serial, and the gate as its differences from the snapshot
//!   snapshot-SHA256.json     an earlier version of a large gate
//!   workloads.yaml           the last usable workload table, if it is one file
//!   workloads/TENANT.yaml    the last usable form of each file, if it is a directory
//!   records/SHA256.json      the record of one bundle, named after its ID
//! ```
//!
//! Replacing `state.json` commits a change. A snapshot is written before that file names it, and deleted only after the
//! file names another.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use nova_daemon::file_watch::{Fingerprint, fingerprint};
use nova_daemon::files::{Durability, parent_dir, unless_missing};
use nova_proto::ids::{TenantId, is_sha256};
use serde::{Deserialize, Serialize};

use super::error::{DirectoryError, io_error};
use super::ledger::{BundleId, DurableLedger, Ledger, Record, sha256};
use super::output::replace;
use crate::listing::files_with_extension;
use crate::review::{Gate, GateDelta, GateSnapshot};
use crate::workloads::tenant_of;

/// Name of the file in the state directory that holds the latest [`Outcome`](super::Outcome) as JSON.
pub const STATUS_FILE: &str = "status.json";
const STATE_FILE: &str = "state.json";
const TABLE_FILE: &str = "workloads.yaml";
const TABLE_DIR: &str = "workloads";
const RECORD_DIR: &str = "records";
const SNAPSHOT_PREFIX: &str = "snapshot-";
/// Size of the differences at which a new snapshot is written. It holds about 1,000 rules.
const MAX_DELTA_BYTES: usize = 256 * 1024;

/// A state directory, whose lock the caller holds.
pub(super) struct StateDir {
    root: PathBuf,
    snapshot: Option<Snapshot>,
    /// The contents of [`STATE_FILE`] that this process has last written.
    saved: Option<StateFile>,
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
struct StateFile {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    snapshot: Option<String>,
    state: SavedState,
    rule_files: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct SavedState {
    gate: GateDelta,
    ledger: DurableLedger,
}

/// The contents of a file in [`RECORD_DIR`].
#[derive(Serialize, Deserialize)]
struct RecordFile {
    id: BundleId,
    record: Record,
}

impl StateDir {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, snapshot: None, saved: None }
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
        Ok(Restored { gate, ledger: Ledger::new(state.ledger, self.load_records()), rule_files })
    }

    /// Notes that the gate may differ from the one that was last saved.
    pub(super) fn invalidate_gate(&mut self) {
        self.saved = None;
    }

    /// Stores the state atomically and durably.
    pub(super) fn save(
        &mut self,
        gate: &Gate,
        ledger: &Ledger,
        rule_files: BTreeSet<String>,
    ) -> Result<(), DirectoryError> {
        let lost = self.snapshot.take_if(|snapshot| fingerprint(&self.root.join(&snapshot.name)) != snapshot.version);
        let delta = match self.saved.take() {
            Some(saved) if lost.is_none() => saved.state.gate,
            _ => self.small_delta(gate)?,
        };

        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.name.clone());
        let file =
            StateFile { snapshot, state: SavedState { gate: delta, ledger: ledger.durable().clone() }, rule_files };
        write_durably(&self.root.join(STATE_FILE), &to_json(&file))?;

        self.delete_snapshots_except(file.snapshot.as_deref());
        self.saved = Some(file);
        Ok(())
    }

    /// Replaces [`STATUS_FILE`]. It is not synced, because the next start writes it again.
    pub(super) fn save_status(&self, content: &[u8]) -> Result<(), DirectoryError> {
        write(&self.root.join(STATUS_FILE), content, 0o644, Durability::Volatile)
    }

    /// Stores the record of a bundle. It is not synced, because it is only a cache.
    pub(super) fn save_record(&self, id: &BundleId, record: &Record) -> Result<(), DirectoryError> {
        let content = to_json(&RecordFile { id: id.clone(), record: record.clone() });
        write(&self.record_path(id), &content, 0o600, Durability::Volatile)
    }

    pub(super) fn delete_record(&self, id: &BundleId) -> Result<(), DirectoryError> {
        delete(&self.record_path(id))
    }

    /// Returns the saved forms of the workload table: one for each tenant, or else a single one.
    pub(super) fn load_tables(&self) -> BTreeMap<Option<TenantId>, String> {
        if let Ok(text) = fs::read_to_string(self.table_path(None)) {
            return [(None, text)].into();
        }

        let mut tables = BTreeMap::new();
        for path in files_with_extension(&self.root.join(TABLE_DIR), &["yaml"]).unwrap_or_default() {
            if let Ok(tenant) = tenant_of(&path)
                && let Ok(text) = fs::read_to_string(&path)
            {
                tables.insert(Some(tenant), text);
            }
        }
        tables
    }

    /// Stores the file of a tenant, or a whole table.
    pub(super) fn save_table(&self, tenant: Option<&TenantId>, text: &str) -> Result<(), DirectoryError> {
        write_durably(&self.table_path(tenant), text.as_bytes())
    }

    pub(super) fn delete_table(&self, tenant: Option<&TenantId>) -> Result<(), DirectoryError> {
        delete(&self.table_path(tenant))
    }

    fn table_path(&self, tenant: Option<&TenantId>) -> PathBuf {
        match tenant {
            Some(tenant) => self.root.join(TABLE_DIR).join(format!("{tenant}.yaml")),
            None => self.root.join(TABLE_FILE),
        }
    }

    /// An ID can be longer than a file name.
    fn record_path(&self, id: &BundleId) -> PathBuf {
        self.root.join(RECORD_DIR).join(format!("{}.json", sha256(&[id.to_string().as_bytes()])))
    }

    /// Skips damaged files, whose bundles are then signed again.
    fn load_records(&self) -> BTreeMap<BundleId, Record> {
        let mut records = BTreeMap::new();
        for path in files_with_extension(&self.root.join(RECORD_DIR), &["json"]).unwrap_or_default() {
            if let Ok(RecordFile { id, record }) = serde_json::from_slice(&fs::read(path).unwrap_or_default()) {
                records.insert(id, record);
            }
        }
        records
    }

    /// Returns the differences from the snapshot, and writes a new one if they are too large.
    fn small_delta(&mut self, gate: &Gate) -> Result<GateDelta, DirectoryError> {
        let delta = self.delta(gate);
        if to_json(&delta).len() <= MAX_DELTA_BYTES {
            return Ok(delta);
        }

        self.write_snapshot(gate)?;
        Ok(self.delta(gate))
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
        write_durably(&self.root.join(&name), &content)?;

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

/// Writes a private file, unless it is unchanged.
fn write_durably(path: &Path, content: &[u8]) -> Result<(), DirectoryError> {
    if fs::read(path).is_ok_and(|current| current == content) {
        return Ok(());
    }
    write(path, content, 0o600, Durability::Durable)
}

fn write(path: &Path, content: &[u8], mode: u32, durability: Durability) -> Result<(), DirectoryError> {
    let result = fs::create_dir_all(parent_dir(path));
    result.and_then(|()| replace(path, content, mode, durability)).map_err(io_error(path))
}

/// Deletes a file durably, so that a removed tenant cannot return after a power failure.
fn delete(path: &Path) -> Result<(), DirectoryError> {
    if unless_missing(fs::remove_file(path)).map_err(io_error(path))?.is_some() {
        File::open(parent_dir(path)).and_then(|dir| dir.sync_all()).map_err(io_error(path))?;
    }
    Ok(())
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
