//! The driver that reads its inputs from files, keeps its state in one directory and writes bundles to another.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use nova_bundle::{KeyError, SigningKey, VerifyKeys};
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::report::Diagnostic;
use nova_engine::data::SiteSources;
use serde::Serialize;

use super::error::{DirectoryError, io_error};
use super::file_set::{FileSet, problem};
use super::inputs::{InputFiles, InputPaths};
use super::job::{Job, JobResult, SigningConfig};
use super::ledger::{BundleId, NodeId, StoredBundles};
use super::output::OutputDir;
use super::state_dir::{Restored, StateDir, to_json};
use super::status::{AllObjects, ObjectStatus, Status};
use super::workloads::WorkloadCache;
use super::{Inputs, Plan, State};
use crate::publish::EngineKind;
use crate::review::{Approval, Approvals, BundleSigner, Gate};
use crate::rules::{ObjectId, RuleCache};

/// Seconds until a plan or a bundle that has failed is retried.
const RETRY_INTERVAL: u64 = 10;
/// Maximum number of seconds between two plans.
const RESYNC_INTERVAL: u64 = 300;
/// Seconds between checks for missing or damaged bundles.
const SCAN_INTERVAL: u64 = 2;
/// Maximum number of nodes in one such check.
const MAX_SCANNED_NODES: usize = 500;
/// Minimum time between two outcomes. The status of a large fleet has several megabytes.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which an outcome waits for its bundles.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(10);
/// Interval at which [`DirectoryController::publish`] checks for an interruption while no job finishes.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(10);

/// The settings of a [`DirectoryController`], other than its inputs.
pub struct DirectoryConfig {
    /// The directory for the state and the status. It must not be served.
    pub state: PathBuf,
    /// The directory for the bundles.
    pub output: PathBuf,
    /// Nodes that get a bundle even if the table does not name them.
    pub nodes: Vec<NodeId>,
    /// See [`Signer::key_id`](super::Signer::key_id).
    pub key_id: String,
    /// See [`Signer::lifetime`](super::Signer::lifetime).
    pub lifetime: u64,
    /// See [`Signer::engine`](super::Signer::engine).
    pub engine: EngineKind,
    /// Lab mode, which allows loopback destinations.
    pub lab: bool,
}

/// A controller on the file system. It holds a lock on both of its directories.
///
/// A daemon calls [`Self::poll`], [`Self::plan`] if that is due, [`Self::publish`] until it is time to poll again, and
/// [`Self::report`].
pub struct DirectoryController {
    config: DirectoryConfig,
    inputs: InputFiles,
    policy: PolicyInputs,
    rules: RuleCache,
    table_files: FileSet,
    table: WorkloadCache,
    output: OutputDir,
    state: State,
    state_dir: StateDir,
    /// Whether the gate and the serial are durable. No job starts otherwise.
    is_saved: bool,
    results: mpsc::Receiver<FinishedJob>,
    result_sender: mpsc::Sender<FinishedJob>,
    /// From the last plan to the next, in Unix seconds.
    idle: Range<u64>,
    /// Whether the last plan has failed, in which case only a change or the retry causes another.
    has_failed_plan: bool,
    scanned_at: u64,
    /// The errors in the inputs of the last plan.
    problems: Vec<Diagnostic>,
    unreported: Option<Unreported>,
    reported_at: Option<Instant>,
    /// `None` after a review.
    objects: Option<SerializedObjects>,
    _locks: [File; 2],
}

/// The results since the previous outcome.
#[derive(Serialize)]
pub struct Outcome {
    /// The time of the last plan, in Unix seconds.
    pub time: u64,
    /// The time from the first plan that it covers until its last bundle was written.
    #[serde(skip)]
    pub duration: Duration,
    /// The status of the objects and inputs.
    #[serde(flatten)]
    pub status: Status,
    /// The bundles that were written.
    pub written: Vec<BundleId>,
    /// The number of bundles that may not have the latest changes yet.
    pub pending: usize,
    /// All bundles in the output directory.
    pub bundles: StoredBundles,
}

/// The member `objects` of the status. It lists every rule, and rarely changes.
struct SerializedObjects {
    /// The value of [`Status::objects`] that it describes.
    unusual: BTreeMap<ObjectId, ObjectStatus>,
    /// A JSON object with only that member.
    json: Vec<u8>,
}

/// The parsed inputs other than the rules and the workload table.
struct PolicyInputs {
    /// Whether these or the rules may have changed since the last plan.
    has_changed: bool,
    signing: Arc<SigningConfig>,
    /// The approvers and the approvals, or `None` if the gate is off.
    gate: Option<(VerifyKeys, Vec<Approval>)>,
    site: SiteSources,
    problems: Vec<Diagnostic>,
}

/// The work that no outcome has covered yet.
struct Unreported {
    started: Instant,
    ended: Instant,
    written: Vec<BundleId>,
}

/// A job with its result, or with its panic.
type FinishedJob = (Job, thread::Result<JobResult>);

impl DirectoryController {
    /// Locks the directories, and loads the key, the state and the inputs.
    ///
    /// # Errors
    /// Also fails if the gate is on and there is no valid state, since it could only approve or revoke everything.
    pub fn open(paths: InputPaths, config: DirectoryConfig) -> Result<Self, DirectoryError> {
        let signing = config.signing(SigningKey::from_file(&paths.key)?);
        let locks = [lock(&config.state)?, lock(&config.output)?];

        let state_dir = StateDir::new(config.state.clone());
        let Restored { gate, ledger, rule_files } = restore(&state_dir, &paths)?;
        if let Some((_, approvals)) = &paths.gate {
            fs::read_dir(approvals).map_err(io_error(approvals))?;
        }

        let table = WorkloadCache::restore(&paths.workloads, &state_dir);
        let table_files = FileSet::new(paths.workloads.clone(), crate::workloads::list_files, table.file_names());

        // A controller that ran without a usable site module could publish nothing, not even revocations.
        let mut inputs = InputFiles::new(paths, rule_files);
        inputs.read_site_modules();
        let site = inputs.site_modules(gate.site_modules(), &mut Vec::new()).map_err(DirectoryError::NoInput)?;

        let mut output = OutputDir::new(config.output.clone());
        output.scan(usize::MAX);

        let (result_sender, results) = mpsc::channel();
        Ok(Self {
            rules: RuleCache::new(config.lab),
            config,
            inputs,
            policy: PolicyInputs { has_changed: true, signing, gate: None, site, problems: Vec::new() },
            table_files,
            table,
            output,
            state: State::new(gate, ledger),
            state_dir,
            is_saved: false,
            results,
            result_sender,
            idle: 0..0,
            has_failed_plan: false,
            scanned_at: 0,
            problems: Vec::new(),
            unreported: None,
            reported_at: None,
            objects: None,
            _locks: locks,
        })
    }

    /// Checks the files and the time, and returns whether [`Self::plan`] is due. A file is read once it is the same in
    /// two consecutive polls, or at once if `is_settled` says that all writers have finished.
    pub fn poll(&mut self, is_settled: bool, now_ms: u64) -> bool {
        let now = now_ms / 1000;
        let mut is_due = self.inputs.poll(is_settled) || !self.idle.contains(&now);
        self.policy.has_changed |= is_due;

        is_due |= self.table_files.poll(is_settled);
        is_due |= !self.has_failed_plan && self.state.scheduler.has_due_renewal(now);
        if now.abs_diff(self.scanned_at) >= SCAN_INTERVAL {
            self.scanned_at = now;
            is_due |= self.output.scan(MAX_SCANNED_NODES);
        }

        is_due
    }

    /// Puts the inputs as of the last [`Self::poll`] in force, and queues the bundles that they affect.
    ///
    /// # Errors
    /// Fails if there has never been a usable input, or the state directory cannot be written. Other errors are in the
    /// status.
    pub fn plan(&mut self, now_ms: u64) -> Result<(), DirectoryError> {
        let started = Instant::now();
        let now = now_ms / 1000;
        self.idle = now..now + RETRY_INTERVAL;
        self.has_failed_plan = true;

        let plan = self.update_state(now_ms)?;
        if plan.is_reviewed {
            self.state_dir.invalidate_gate();
            self.objects = None;
        }
        self.save()?;

        for id in plan.delete {
            if let Err(error) = self.output.delete(&id).and_then(|()| self.state_dir.delete_record(&id)) {
                self.state.scheduler.failures.insert(id, format_error_chain(&error));
            }
        }

        self.has_failed_plan = false;
        self.idle.end = now + RESYNC_INTERVAL;
        self.note_progress(started);
        Ok(())
    }

    /// Builds, writes and tests the queued bundles on other threads, until none is left or `is_interrupted` returns
    /// `true`. The jobs that have started continue after an interruption.
    ///
    /// # Errors
    /// Fails if the state directory cannot be written.
    pub fn publish(&mut self, is_interrupted: impl Fn() -> bool) -> Result<(), DirectoryError> {
        loop {
            while self.is_saved
                && let Some(job) = self.state.next_job(&self.output.stored)
            {
                self.spawn(job);
            }

            if !self.state.scheduler.has_running_jobs() {
                return Ok(());
            }
            if let Ok((job, result)) = self.results.recv_timeout(INTERRUPT_INTERVAL) {
                let result = result.unwrap_or_else(|payload| panic::resume_unwind(payload));
                self.finish(job, result).inspect_err(|_| self.schedule_retry())?;
            }
            if is_interrupted() {
                return Ok(());
            }
        }
    }

    /// Writes the status and returns the outcome, if there is something new and its bundles are written. During a large
    /// change, it does so every ten seconds.
    ///
    /// # Errors
    /// Fails if the status cannot be written.
    pub fn report(&mut self) -> Result<Option<Outcome>, DirectoryError> {
        let Some(unreported) = self.unreported.as_ref().filter(|_| !self.has_failed_plan) else { return Ok(None) };
        let is_too_soon = self.reported_at.is_some_and(|time| time.elapsed() < MIN_REPORT_INTERVAL);
        let is_complete = self.state.scheduler.pending_count() == 0;

        if is_too_soon || !(is_complete || unreported.started.elapsed() >= MAX_REPORT_DELAY) {
            return Ok(None);
        }
        self.write_status().map(Some)
    }

    /// Plans, waits until every bundle is written and tested, and writes the status.
    ///
    /// # Errors
    /// Returns the errors of [`Self::plan`], [`Self::publish`] and [`Self::report`].
    pub fn reconcile(&mut self, now_ms: u64) -> Result<Outcome, DirectoryError> {
        self.plan(now_ms)?;
        self.publish(|| false)?;
        self.write_status()
    }

    /// Returns the contents of [`STATUS_FILE`](super::STATUS_FILE) for the latest outcome.
    pub fn status_json(&self, outcome: &Outcome) -> Vec<u8> {
        let outcome = to_json(outcome);
        let Some(objects) = &self.objects else { return outcome };

        // Both are non-empty JSON objects, so this joins their members.
        let first = outcome.strip_suffix(b"\n}").unwrap_or_default();
        let second = objects.json.strip_prefix(b"{").unwrap_or_default();
        [first, b",", second].concat()
    }

    fn update_state(&mut self, now_ms: u64) -> Result<Plan, DirectoryError> {
        let mut problems = Vec::new();
        let table = self.table.update(&self.table_files, &self.state_dir, &mut problems)?;

        if self.policy.has_changed {
            self.read_policy()?;
        }
        problems.extend_from_slice(&self.policy.problems);
        self.problems = problems;

        let PolicyInputs { has_changed, signing, gate, site, .. } = &mut self.policy;
        let signer = BundleSigner::Key(&signing.key);
        let approvals = match &*gate {
            Some((approvers, approvals)) => Approvals::Signed { approvals, approvers, signer },
            None => Approvals::NotRequired,
        };

        let inputs = Inputs {
            proposal: self.rules.proposal(),
            site,
            approvals,
            signing,
            has_new_policy: std::mem::take(has_changed),
            table: &table,
            nodes: &self.config.nodes,
            stored: &self.output.stored,
        };
        Ok(self.state.plan(&inputs, now_ms))
    }

    fn read_policy(&mut self) -> Result<(), DirectoryError> {
        let PolicyInputs { signing, gate, site, problems, .. } = &mut self.policy;
        problems.clear();

        match SigningKey::from_file(&self.inputs.paths.key) {
            Ok(key) => *signing = self.config.signing(key),
            Err(error) => problems.push(problem(&self.inputs.paths.key, &format_error_chain(&error))),
        }

        *gate = self.inputs.approvals(problems);
        self.inputs.update_rules(&mut self.rules, &self.state.gate, problems).map_err(DirectoryError::NoInput)?;
        *site = self.inputs.site_modules(self.state.gate.site_modules(), problems).map_err(DirectoryError::NoInput)?;
        Ok(())
    }

    fn save(&mut self) -> Result<(), DirectoryError> {
        self.is_saved = false;
        self.state_dir.save(&self.state.gate, &self.state.scheduler.ledger, self.inputs.known_rule_files())?;
        self.is_saved = true;
        Ok(())
    }

    fn spawn(&self, job: Job) {
        let files = self.output.files.clone();
        let results = self.result_sender.clone();

        thread::spawn(move || {
            let result = panic::catch_unwind(AssertUnwindSafe(|| job.run(&files)));
            // The receiver is gone only if the controller is.
            let _ = results.send((job, result));
        });
    }

    fn finish(&mut self, job: Job, result: JobResult) -> Result<(), DirectoryError> {
        let id = job.turn.item.clone();
        let was_recorded = matches!(result, JobResult::Passed) && job.stored.as_ref().is_some_and(|old| old.is_tested);

        match &result {
            JobResult::Passed => {}
            JobResult::Rejected => {
                tracing::warn!(bundle = %id, "replacing a bundle that is damaged or fails its self-test")
            }
            JobResult::Published(_, bundle) => {
                self.output.insert(&id, bundle.clone());
                self.note_progress(Instant::now()).written.push(id.clone());
            }
            JobResult::Failed(_) => {
                self.note_progress(Instant::now());
                self.schedule_retry();
            }
        }

        let serial = self.state.scheduler.ledger.serial();
        self.state.scheduler.finish(job, result, &self.output.stored);
        if self.state.scheduler.ledger.serial() != serial {
            self.save()?;
        }

        match self.state.scheduler.ledger.record(&id) {
            Some(record) if record.is_tested && !was_recorded => self.state_dir.save_record(&id, record),
            _ => Ok(()),
        }
    }

    fn schedule_retry(&mut self) {
        self.idle.end = self.idle.start + RETRY_INTERVAL;
    }

    fn note_progress(&mut self, started: Instant) -> &mut Unreported {
        let unreported = self.unreported.get_or_insert(Unreported { started, ended: started, written: Vec::new() });
        unreported.ended = Instant::now();
        unreported
    }

    fn write_status(&mut self) -> Result<Outcome, DirectoryError> {
        self.reported_at = Some(Instant::now());
        let mut status = self.state.status(self.rules.proposal());
        status.problems.extend_from_slice(&self.problems);

        if self.objects.as_ref().is_none_or(|objects| objects.unusual != status.objects) {
            let objects = AllObjects { status: &status, proposal: self.rules.proposal() };
            let json = to_json(&BTreeMap::from([("objects", objects)]));
            self.objects = Some(SerializedObjects { unusual: status.objects.clone(), json });
        }

        let unreported = self.unreported.take();
        let duration = unreported.as_ref().map(|work| work.ended - work.started).unwrap_or_default();
        let mut written = unreported.map(|work| work.written).unwrap_or_default();
        written.sort();
        written.dedup();

        let pending = self.state.scheduler.pending_count();
        let bundles = self.output.stored.clone();
        let outcome = Outcome { time: self.idle.start, duration, status, written, pending, bundles };

        self.state_dir.save_status(&self.status_json(&outcome)).inspect_err(|_| self.schedule_retry())?;
        Ok(outcome)
    }
}

impl DirectoryConfig {
    fn signing(&self, key: SigningKey) -> Arc<SigningConfig> {
        Arc::new(SigningConfig { key, key_id: self.key_id.clone(), lifetime: self.lifetime, engine: self.engine })
    }
}

/// Loads the state of the previous run, or creates a new one if the gate is off.
fn restore(state_dir: &StateDir, paths: &InputPaths) -> Result<Restored, DirectoryError> {
    match state_dir.load() {
        Err(DirectoryError::NoState(path, cause)) if paths.gate.is_none() => {
            tracing::info!("starting with a new state instead of {}: {cause}", path.display());
            let mut id = [0; 16];
            aws_lc_rs::rand::fill(&mut id).map_err(|_| KeyError::Generate)?;

            let gate = Gate::new(&hex::encode(id));
            Ok(Restored { gate, ledger: Default::default(), rule_files: Default::default() })
        }
        result => result,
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
