//! The driver that reads its inputs from files, keeps its state in one directory and writes bundles to another.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use nova_bundle::{KeyError, SigningKey};
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::files::unless_missing;
use nova_daemon::report::{Diagnostic, Report};
use nova_model::{DEV_TRUST_DOMAIN, Table};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::inputs::{InputFiles, InputPaths, problem};
use super::ledger::{BundleId, NodeId, Signer, StoredBundles};
use super::output::{OutputDir, replace};
use super::status::Status;
use super::table::restore_rows;
use super::{Inputs, Plan, RETRY_INTERVAL, State};
use crate::publish::EngineKind;
use crate::review::{Approvals, BundleSigner};

/// Name of the file in the state directory that holds the latest [`Outcome`] as JSON.
pub const STATUS_FILE: &str = "status.json";
const STATE_FILE: &str = "state.json";
/// The last usable workload table, including the rows that were restored into it.
const TABLE_FILE: &str = "workloads.yaml";
/// Seconds between checks for missing or damaged bundles.
const SCAN_INTERVAL: u64 = 2;

/// The settings of a [`DirectoryController`], other than its inputs.
pub struct DirectoryConfig {
    /// The directory for the state and the status. It must not be served.
    pub state: PathBuf,
    /// The directory for the bundles.
    pub output: PathBuf,
    /// See [`Inputs::nodes`].
    pub nodes: Vec<NodeId>,
    /// See [`Signer::key_id`].
    pub key_id: String,
    /// See [`Signer::lifetime`].
    pub lifetime: u64,
    /// See [`Signer::engine`].
    pub engine: EngineKind,
    /// Lab mode, which allows loopback destinations.
    pub lab: bool,
}

/// A controller on the file system. It holds a lock on both of its directories.
pub struct DirectoryController {
    config: DirectoryConfig,
    inputs: InputFiles,
    output: OutputDir,
    key: SigningKey,
    state: State,
    /// From the last reconciliation to the next, in Unix seconds.
    idle: std::ops::Range<u64>,
    scanned_at: u64,
    _locks: [File; 2],
}

/// The result of a reconciliation.
#[derive(Serialize)]
pub struct Outcome {
    /// Its time, in Unix seconds.
    pub time: u64,
    /// The status of the objects and inputs.
    #[serde(flatten)]
    pub status: Status,
    /// The bundles that it wrote.
    pub written: Vec<BundleId>,
    /// All bundles in the output directory.
    pub bundles: StoredBundles,
}

/// An error that prevents a start or a whole reconciliation.
#[derive(Debug, Error)]
pub enum DirectoryError {
    /// A file or directory of the controller cannot be used.
    #[error("failed to access {}", .0.display())]
    Io(PathBuf, #[source] io::Error),
    /// Another process holds the lock.
    #[error("{} is in use: stop the other controller, and keep the state and output directories apart", .0.display())]
    Locked(PathBuf),
    /// The signing key cannot be loaded.
    #[error("failed to load the signing key")]
    Key(#[from] KeyError),
    /// The gate is on, but the record of approved rules is missing or corrupt.
    #[error(
        "failed to load the approved rules from {}: {}\nrestore the file from a backup, or review the current rules \
         and adopt them:\nrun this command with --once and without --approvers and --approvals", .0.display(), .1
    )]
    NoState(PathBuf, String),
    /// The rules or the workload table are unusable, and there is no earlier version.
    #[error("{0}")]
    NoInput(Report),
}

/// The contents of [`STATE_FILE`].
#[derive(Serialize, Deserialize)]
struct Saved<S> {
    state: S,
    rule_files: BTreeSet<String>,
}

impl DirectoryController {
    /// Locks the directories, and loads the key, the state and the inputs.
    ///
    /// # Errors
    /// Also fails if the gate is on and there is no valid state, since it could only approve or revoke everything.
    pub fn open(paths: InputPaths, config: DirectoryConfig) -> Result<Self, DirectoryError> {
        let key = SigningKey::from_file(&paths.key)?;
        let locks = [lock(&config.state)?, lock(&config.output)?];

        let path = config.state.join(STATE_FILE);
        let saved = unless_missing(fs::read(&path)).map_err(io_error(&path))?.ok_or("it does not exist".to_owned());
        let saved = saved.and_then(|bytes| serde_json::from_slice(&bytes).map_err(|error| error.to_string()));
        let Saved { state, rule_files } = match saved {
            Ok(saved) => saved,
            Err(cause) if paths.gate.is_some() => return Err(DirectoryError::NoState(path, cause)),
            Err(cause) => {
                tracing::info!("starting with a new state instead of {}: {cause}", path.display());
                let mut id = [0; 16];
                aws_lc_rs::rand::fill(&mut id).map_err(|_| KeyError::Generate)?;
                Saved { state: State::new(&hex::encode(id)), rule_files: BTreeSet::new() }
            }
        };

        if let Some((_, approvals)) = &paths.gate {
            fs::read_dir(approvals).map_err(io_error(approvals))?;
        }

        let inputs = InputFiles::new(paths, rule_files);
        let output = OutputDir::new(config.output.clone());
        Ok(Self { config, inputs, output, key, state, idle: 0..0, scanned_at: 0, _locks: locks })
    }

    /// Checks the files and the time, and returns whether [`Self::reconcile`] is due. A file is read once it is the
    /// same in two consecutive polls, or at once if `is_settled` says that all writers have finished.
    pub fn poll(&mut self, is_settled: bool, now_ms: u64) -> bool {
        let now = now_ms / 1000;
        let mut is_due = self.inputs.poll(is_settled) || !self.idle.contains(&now);
        if now.abs_diff(self.scanned_at) >= SCAN_INTERVAL {
            self.scanned_at = now;
            is_due |= self.output.scan();
        }
        is_due
    }

    /// Brings the output directory in line with the inputs as of the last [`Self::poll`].
    ///
    /// # Errors
    /// Fails if there has never been a usable input, or the state directory cannot be written. Other errors are in the
    /// status.
    pub fn reconcile(&mut self, now_ms: u64) -> Result<Outcome, DirectoryError> {
        let now = now_ms / 1000;
        self.idle = now..now + RETRY_INTERVAL;
        let Plan { write, delete, mut status, deadline } = self.plan(now_ms)?;
        self.save(
            STATE_FILE,
            &to_json(&Saved { state: &self.state, rule_files: self.inputs.known_rule_files() }),
            0o600,
        )?;

        // The plan's deadline already accounts for its own failures.
        let planned_failures = status.failed.len();
        let mut written = Vec::new();
        for (id, bundle) in write {
            match self.output.write(&id, &bundle) {
                Ok(()) => written.push(id),
                Err(error) => status.fail(&id, &DirectoryError::Io(self.output.path(&id), error)),
            }
        }
        for id in delete {
            if let Err(error) = self.output.delete(&id) {
                status.fail(&id, &DirectoryError::Io(self.output.path(&id), error));
            }
        }
        self.output.scan();
        let outcome = Outcome { time: now, status, written, bundles: self.output.stored.clone() };
        self.save(STATUS_FILE, &to_json(&outcome), 0o644)?;
        let has_io_error = outcome.status.failed.len() > planned_failures;
        self.idle.end = if has_io_error { deadline.min(self.idle.end) } else { deadline };
        Ok(outcome)
    }

    fn plan(&mut self, now_ms: u64) -> Result<Plan, DirectoryError> {
        let mut problems = Vec::new();
        let table = self.table(&mut problems)?;

        match SigningKey::from_file(&self.inputs.paths.key) {
            Ok(key) => self.key = key,
            Err(error) => problems.push(problem(&self.inputs.paths.key, &format_error_chain(&error))),
        }

        let DirectoryConfig { nodes, key_id, lifetime, engine, lab, .. } = &self.config;
        let gate = self.inputs.approvals(&mut problems);
        let approvals = gate.as_ref().map_or(Approvals::NotRequired, |(approvers, approvals)| Approvals::Signed {
            approvals,
            approvers,
            signer: BundleSigner::Key(&self.key),
        });

        self.output.scan();
        let signer = &Signer { key: &self.key, key_id, lifetime: *lifetime, engine: *engine };
        let proposal = &self.inputs.proposal(&self.state.approved(), *lab).map_err(DirectoryError::NoInput)?;
        let stored = &self.output.stored;
        let inputs = Inputs { proposal, table: &table, nodes, approvals, stored, signer };
        let mut plan = self.state.reconcile(inputs, now_ms);
        plan.status.problems.extend(problems);
        Ok(plan)
    }

    /// Returns the workload table with its invalid rows in their last valid form, or the last usable table if errors
    /// leave no row.
    fn table(&self, problems: &mut Vec<Diagnostic>) -> Result<Table, DirectoryError> {
        let path = &self.inputs.paths.workloads;
        let parse = |text: &str| nova_model::parse_all(&path.display().to_string(), text, DEV_TRUST_DOMAIN);
        let read_last = || fs::read_to_string(self.config.state.join(TABLE_FILE)).ok();
        match self.inputs.text(path) {
            Ok(text) => {
                let (table, report) = parse(text);
                let is_valid = report.is_empty();
                problems.extend(report.problems);

                let merged =
                    if is_valid { None } else { read_last().and_then(|last| restore_rows(text, &table, &last)) };
                let (table, text) = merged.unwrap_or_else(|| (table, text.to_owned()));
                if is_valid || !table.endpoints.is_empty() {
                    self.save(TABLE_FILE, text.as_bytes(), 0o600)?;
                    return Ok(table);
                }
            }
            Err(problem) => problems.push(*problem),
        }

        let last = read_last().map(|text| parse(&text));
        let last = last.filter(|(table, report)| report.is_empty() || !table.endpoints.is_empty());
        last.map(|(table, _)| table).ok_or_else(|| DirectoryError::NoInput(Report { problems: problems.clone() }))
    }

    /// Writes a file of the state directory, unless it is unchanged.
    fn save(&self, name: &str, content: &[u8], mode: u32) -> Result<(), DirectoryError> {
        let path = self.config.state.join(name);
        if fs::read(&path).is_ok_and(|current| current == content) {
            return Ok(());
        }
        replace(&path, content, mode).map_err(io_error(&path))
    }
}

fn lock(dir: &Path) -> Result<File, DirectoryError> {
    let file = fs::create_dir_all(dir).and_then(|()| File::create(dir.join(".lock"))).map_err(io_error(dir))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DirectoryError::Locked(dir.to_owned())),
        Err(TryLockError::Error(error)) => Err(io_error(dir)(error)),
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    // All map keys are strings, so this cannot fail.
    serde_json::to_vec_pretty(value).unwrap_or_default()
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    move |error| DirectoryError::Io(path.to_owned(), error)
}
