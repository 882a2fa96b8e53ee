//! The driver that reads its inputs from files, keeps its state in one directory and writes bundles to another.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nova_bundle::{KeyError, SigningKey};
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::file_watch::{Fingerprint, fingerprint};
use nova_daemon::report::{Diagnostic, Report};
use nova_model::{DEV_TRUST_DOMAIN, Table};
use serde::Serialize;

use super::error::{DirectoryError, io_error};
use super::inputs::{InputFiles, InputPaths, problem};
use super::ledger::{BundleId, NodeId, Signer, StoredBundles};
use super::output::OutputDir;
use super::state_dir::{Restored, StateDir, to_json};
use super::status::{AllObjects, Status};
use super::table::restore_rows;
use super::{Inputs, Plan, RETRY_INTERVAL, State, build_isolated_bundle};
use crate::publish::EngineKind;
use crate::review::{Approvals, BundleSigner, Gate};
use crate::rules::RuleCache;

/// Name of the file in the state directory that holds the latest [`Outcome`] as JSON.
pub const STATUS_FILE: &str = "status.json";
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
    /// Nodes that get a bundle even if the table does not name them.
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
    rules: RuleCache,
    table: Option<LoadedTable>,
    state: State,
    state_dir: StateDir,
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

/// The contents of [`STATUS_FILE`].
#[derive(Serialize)]
struct StatusFile<'a> {
    #[serde(flatten)]
    outcome: &'a Outcome,
    objects: AllObjects<'a>,
}

/// A parsed workload table, and the versions of the files that it came from.
struct LoadedTable {
    text: Result<Arc<str>, Box<Diagnostic>>,
    /// The version of [`TABLE_FILE`].
    saved: Option<Fingerprint>,
    table: Arc<Table>,
    problems: Vec<Diagnostic>,
}

impl DirectoryController {
    /// Locks the directories, and loads the key, the state and the inputs.
    ///
    /// # Errors
    /// Also fails if the gate is on and there is no valid state, since it could only approve or revoke everything.
    pub fn open(paths: InputPaths, config: DirectoryConfig) -> Result<Self, DirectoryError> {
        let key = SigningKey::from_file(&paths.key)?;
        let locks = [lock(&config.state)?, lock(&config.output)?];

        let state_dir = StateDir::new(config.state.clone());
        let Restored { gate, ledger, rule_files } = match state_dir.load() {
            Err(DirectoryError::NoState(path, cause)) if paths.gate.is_none() => {
                tracing::info!("starting with a new state instead of {}: {cause}", path.display());
                let mut id = [0; 16];
                aws_lc_rs::rand::fill(&mut id).map_err(|_| KeyError::Generate)?;
                let gate = Gate::new(&hex::encode(id));
                Restored { gate, ledger: Default::default(), rule_files: Default::default() }
            }
            result => result?,
        };

        if let Some((_, approvals)) = &paths.gate {
            fs::read_dir(approvals).map_err(io_error(approvals))?;
        }

        // A controller that ran without a usable site module could publish nothing, not even revocations.
        let mut inputs = InputFiles::new(paths, rule_files);
        inputs.read_site_modules();
        inputs.site_modules(gate.site_modules(), &mut Vec::new()).map_err(DirectoryError::NoInput)?;

        let output = OutputDir::new(config.output.clone());
        let rules = RuleCache::new(config.lab);
        let state = State::new(gate, ledger);
        Ok(Self {
            config,
            inputs,
            output,
            key,
            rules,
            table: None,
            state,
            state_dir,
            idle: 0..0,
            scanned_at: 0,
            _locks: locks,
        })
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
        let mut plan = self.plan(now_ms)?;
        let saved = self.state_dir.save(&self.state.gate, &self.state.ledger, self.inputs.known_rule_files())?;

        for id in &plan.delete {
            if let Err(error) = self.output.delete(id) {
                plan.status.fail(id, &DirectoryError::Io(self.output.path(id), error));
            }
        }

        let mut written = Vec::new();
        let signer = self.config.signer(&self.key);
        let deadline = self.state.publish(&mut plan, &signer, build_isolated_bundle, |id, bundle| {
            self.output.write(id, &bundle).map_err(io_error(&self.output.path(id)))?;
            written.push(id.clone());
            Ok(())
        });
        written.sort();
        self.state_dir.save_ledger(saved, &self.state.ledger)?;

        self.output.scan();
        let outcome = Outcome { time: now, status: plan.status, written, bundles: self.output.stored.clone() };
        self.state_dir.write(STATUS_FILE, &self.status_json(&outcome), 0o644)?;
        self.idle.end = deadline;
        Ok(outcome)
    }

    /// Returns the contents of [`STATUS_FILE`] for the latest outcome.
    pub fn status_json(&self, outcome: &Outcome) -> Vec<u8> {
        let objects = AllObjects { status: &outcome.status, proposal: self.rules.proposal() };
        to_json(&StatusFile { outcome, objects })
    }

    fn plan(&mut self, now_ms: u64) -> Result<Plan, DirectoryError> {
        let mut problems = Vec::new();
        let table = self.table(&mut problems)?;

        match SigningKey::from_file(&self.inputs.paths.key) {
            Ok(key) => self.key = key,
            Err(error) => problems.push(problem(&self.inputs.paths.key, &format_error_chain(&error))),
        }

        let gate = self.inputs.approvals(&mut problems);
        let approvals = gate.as_ref().map_or(Approvals::NotRequired, |(approvers, approvals)| Approvals::Signed {
            approvals,
            approvers,
            signer: BundleSigner::Key(&self.key),
        });

        self.output.scan();
        self.inputs.update_rules(&mut self.rules, &self.state.gate, &mut problems).map_err(DirectoryError::NoInput)?;

        let site =
            self.inputs.site_modules(self.state.gate.site_modules(), &mut problems).map_err(DirectoryError::NoInput)?;

        let inputs = Inputs {
            proposal: self.rules.proposal(),
            table: &table,
            site: &site,
            nodes: &self.config.nodes,
            approvals,
            stored: &self.output.stored,
            signer: &self.config.signer(&self.key),
        };
        let mut plan = self.state.plan(inputs, now_ms);
        plan.status.problems.extend(problems);
        Ok(plan)
    }

    /// Returns the workload table, which is parsed only if its file or the saved copy has changed.
    fn table(&mut self, problems: &mut Vec<Diagnostic>) -> Result<Arc<Table>, DirectoryError> {
        let text = self.inputs.text(&self.inputs.paths.workloads).cloned();
        let saved_path = self.config.state.join(TABLE_FILE);

        let loaded = match self.table.take() {
            Some(last) if last.text == text && last.saved == fingerprint(&saved_path) => last,
            _ => {
                let mut problems = Vec::new();
                let table = Arc::new(self.parse_table(&mut problems)?);
                LoadedTable { text, saved: fingerprint(&saved_path), table, problems }
            }
        };

        problems.extend_from_slice(&loaded.problems);
        Ok(Arc::clone(&self.table.insert(loaded).table))
    }

    /// Returns the workload table with its invalid rows in their last valid form, or the last usable table if errors
    /// leave no row.
    fn parse_table(&self, problems: &mut Vec<Diagnostic>) -> Result<Table, DirectoryError> {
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
                let (table, text) = merged.unwrap_or_else(|| (table, text.to_string()));
                if is_valid || !table.endpoints.is_empty() {
                    self.state_dir.write(TABLE_FILE, text.as_bytes(), 0o600)?;
                    return Ok(table);
                }
            }
            Err(problem) => problems.push(*problem),
        }

        let last = read_last().map(|text| parse(&text));
        let last = last.filter(|(table, report)| report.is_empty() || !table.endpoints.is_empty());
        last.map(|(table, _)| table).ok_or_else(|| DirectoryError::NoInput(Report { problems: problems.clone() }))
    }
}

impl DirectoryConfig {
    fn signer<'a>(&'a self, key: &'a SigningKey) -> Signer<'a> {
        Signer { key, key_id: &self.key_id, lifetime: self.lifetime, engine: self.engine }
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
