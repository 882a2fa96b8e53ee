//! Writes the decisions of an audit log in a form that stock OPA can decide again.
//!
//! Nothing here evaluates policy or compares results. That is left to OPA and to `check.rego`, which an auditor can read.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nova_audit::{NetworkRecord, OpenCalls, Reason, RecordKind, TOKEN_RULE, Verdict};
use nova_daemon::files;
use nova_daemon::terminal::{CliError, cell};
use nova_engine::decision::DecisionReason;
use nova_engine::input::Input;
use nova_supervisor::policy::bundles::MAX_BUNDLE_BYTES;
use serde::Serialize;
use serde_json::{Value, json};

/// Maximum decisions held in memory, and so per file. OPA reads a whole file at once.
const MAX_BATCH: usize = 10_000;

/// The reason why a record cannot be decided again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(super) enum SkipReason {
    NoDecision,
    TokenRequest,
    Summarized,
    Duplicate,
    EngineError,
    BadInput,
    NoBundle,
}

/// Counts that account for every record of the log.
#[derive(Default, Serialize)]
pub(super) struct ExportSummary {
    pub(super) exported: u64,
    pub(super) revisions: usize,
    pub(super) skipped: BTreeMap<SkipReason, u64>,
}

/// An export in progress.
pub(super) struct Exporter {
    dir: PathBuf,
    bundles: HashMap<String, PathBuf>,
    /// The directory of each revision that has appeared in the log.
    revisions: HashMap<String, PathBuf>,
    /// Decisions that have not been written, by directory.
    batch: HashMap<PathBuf, Vec<Value>>,
    open_calls: OpenCalls,
    skipped: BufWriter<File>,
    summary: ExportSummary,
}

impl SkipReason {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::NoDecision => "the policy was not evaluated",
            Self::TokenRequest => "the supervisor's own request for a token",
            Self::Summarized => "stands for denials that were only counted",
            Self::Duplicate => "repeats the decision of an `open` record",
            Self::EngineError => "the engine failed, so the call was denied",
            Self::BadInput => "modified, or from a newer release",
            Self::NoBundle => "add the revision's bundle with --bundles",
        }
    }
}

impl ExportSummary {
    /// Returns whether a decision was left out that an intact log and a complete set of bundles would have yielded.
    pub(super) fn is_incomplete(&self) -> bool {
        [SkipReason::BadInput, SkipReason::NoBundle].iter().any(|reason| self.skipped.contains_key(reason))
    }
}

impl Exporter {
    /// Reads the revisions of `bundles`, which are files or directories, and creates `dir` with mode 0700.
    pub(super) fn create(dir: &Path, bundles: &[PathBuf]) -> Result<Self, CliError> {
        let bundles = index_bundles(bundles)?;
        let create = || {
            DirBuilder::new().mode(0o700).create(dir)?;
            fs::write(dir.join("check.rego"), include_str!("check.rego"))?;
            File::create(dir.join("skipped.jsonl"))
        };

        let skipped = create().map(BufWriter::new).map_err(|error| {
            let remedy = "pass --out a new directory whose parent is writable";
            CliError::BadInput(format!("failed to create {}: {error}; {remedy}", dir.display()))
        })?;

        Ok(Self {
            dir: dir.to_owned(),
            bundles,
            revisions: HashMap::new(),
            batch: HashMap::new(),
            open_calls: OpenCalls::default(),
            skipped,
            summary: ExportSummary::default(),
        })
    }

    /// Exports the record at `location`, or lists it in `skipped.jsonl`.
    pub(super) fn add(&mut self, location: &str, line: &[u8]) -> io::Result<()> {
        // Every line is read as a network record, so that no forged kind hides a grant.
        let record: NetworkRecord = serde_json::from_slice(line).unwrap_or_default();
        let revision = record.revision.as_str();
        let bundle = self.bundles.get(revision).ok_or(SkipReason::NoBundle);
        let (input, bundle) = match recorded_input(&record).and_then(|input| Ok((input, bundle?))) {
            Ok(found) => found,
            Err(reason) => return self.skip(location, &record, reason),
        };

        if self.open_calls.is_duplicate(&record) {
            return self.skip(location, &record, SkipReason::Duplicate);
        }

        let next = self.dir.join((self.revisions.len() + 1).to_string());
        let dir = self.revisions.entry(revision.to_owned()).or_insert_with(|| next.clone());
        if *dir == next {
            fs::create_dir(&next)?;
            fs::copy(bundle, next.join("bundle.tar.gz"))?;
        }

        self.batch.entry(dir.clone()).or_default().push(json!({
            "location": location,
            "decision_id": record.id(),
            "revision": revision,
            "input": input,
            "recorded": result_fields(&record),
        }));

        self.summary.exported += 1;
        if self.summary.exported.is_multiple_of(MAX_BATCH as u64) { self.write_batch() } else { Ok(()) }
    }

    pub(super) fn finish(mut self) -> io::Result<ExportSummary> {
        self.write_batch()?;
        self.skipped.flush()?;
        Ok(ExportSummary { revisions: self.revisions.len(), ..self.summary })
    }

    fn skip(&mut self, location: &str, record: &NetworkRecord, reason: SkipReason) -> io::Result<()> {
        *self.summary.skipped.entry(reason).or_default() += 1;
        let fields = skipped_fields(record);
        writeln!(self.skipped, "{}", json!({"location": location, "skipped": reason, "recorded": fields}))
    }

    fn write_batch(&mut self) -> io::Result<()> {
        let name = format!("decisions-{}.json", self.summary.exported.div_ceil(MAX_BATCH as u64));
        for (dir, decisions) in self.batch.drain() {
            fs::write(dir.join(&name), serde_json::to_vec(&BTreeMap::from([("decisions", decisions)]))?)?;
        }
        Ok(())
    }
}

fn recorded_input(record: &NetworkRecord) -> Result<Input, SkipReason> {
    if record.kind.is_absent() {
        return Err(SkipReason::BadInput);
    }
    if record.kind == RecordKind::Summary && !record.is_repeat_summary() {
        return Err(SkipReason::Summarized);
    }

    let Some(input) = Input::from_audit_record(record).map_err(|_| SkipReason::BadInput)? else {
        if record.rule == TOKEN_RULE {
            return Err(SkipReason::TokenRequest);
        }

        // Only the policy can grant a call, so such a record must have an input. A guest's connection to the
        // supervisor is not a call.
        let is_allowed = record.verdict == Verdict::Allow || record.verdict == Verdict::WouldDeny;
        let is_grant = record.reason == Reason::Rule
            || record.reason == Reason::WouldDeny
            || (is_allowed && !record.is_guest_link());
        return Err(if is_grant { SkipReason::BadInput } else { SkipReason::NoDecision });
    };

    let reason = if record.policy_reason.is_absent() { &record.reason } else { &record.policy_reason };
    match reason.as_str().parse().ok() {
        Some(DecisionReason::EngineError) if record.verdict == Verdict::Deny => Err(SkipReason::EngineError),
        // An allowed call is exported whatever its reason, so that OPA reports it.
        None if record.verdict == Verdict::Deny || record.verdict == Verdict::Error => Err(SkipReason::BadInput),
        _ => Ok(input),
    }
}

/// Returns the fields of a record that `check.rego` compares with OPA's result, and a summary's count.
fn result_fields(record: &NetworkRecord) -> Value {
    without_absent(json!({
        "verdict": record.verdict,
        "reason": record.reason,
        "policy_reason": record.policy_reason,
        "rule": record.rule,
        "credential": record.credential,
        "count": record.count,
    }))
}

/// Returns the fields that identify a record in `skipped.jsonl`.
fn skipped_fields(record: &NetworkRecord) -> Value {
    without_absent(json!({
        "kind": record.kind,
        "decision_id": record.decision_id,
        "revision": record.revision,
        "verdict": record.verdict,
        "reason": record.reason,
        "count": record.count,
    }))
}

fn without_absent(mut fields: Value) -> Value {
    if let Value::Object(fields) = &mut fields {
        fields.retain(|_, value| !value.is_null() && value.as_str() != Some(""));
    }
    fields
}

/// Returns the path of each revision's bundle. Signatures are not checked, since the auditor must do that anyway.
fn index_bundles(sources: &[PathBuf]) -> Result<HashMap<String, PathBuf>, CliError> {
    let mut found = HashMap::new();
    for source in sources {
        let paths = if source.is_dir() {
            let entries = fs::read_dir(source).and_then(|dir| dir.map(|entry| Ok(entry?.path())).collect());
            let entries: Vec<PathBuf> = entries.map_err(|error| bad_bundle(source, &error))?;
            entries.into_iter().filter(|path| path.to_string_lossy().ends_with(".tar.gz")).collect()
        } else {
            vec![source.clone()]
        };
        for path in paths {
            let bytes = files::read(&path, MAX_BUNDLE_BYTES).map_err(|error| bad_bundle(&path, &error))?;
            let bundle = nova_bundle::inspect(&bytes).map_err(|error| bad_bundle(&path, &error))?;
            let revision = cell(&bundle.manifest.revision);
            let (hash, first) =
                found.entry(bundle.manifest.revision).or_insert_with(|| (bundle.sha256.clone(), path.clone()));

            if *hash != bundle.sha256 {
                let first = first.display();
                let second = path.display();
                let problem = format!("{first} and {second} differ, but both have revision {revision}");
                return Err(CliError::BadInput(format!("{problem}; pass only the one that this node used")));
            }
        }
    }

    Ok(found.into_iter().map(|(revision, (_, path))| (revision, path)).collect())
}

fn bad_bundle(path: &Path, error: &impl std::fmt::Display) -> CliError {
    let remedy = "pass --bundles the supervisor's policy.store, as a user that can read it";
    CliError::BadInput(format!("failed to read bundles from {}: {error}; {remedy}", path.display()))
}
