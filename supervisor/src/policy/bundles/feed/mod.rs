//! The pipeline from a bundle to the active policy.
//!
//! ```text
//!   bundle file ──read──╮
//!   bundle server ─fetch┴─verify──serial──load──self-test──store──activate──> PolicyCell
//!   store (at start) ────verify─────────load──self-test─────────activate──> PolicyCell
//! ```
//! A failure at any step leaves the active policy in place. The current time is always a parameter, so that expiry can
//! be tested.

mod expiry;
mod loader;
mod watch;

use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest;
use nova_daemon::component::Component;
use nova_daemon::file_watch::{self, Fingerprint, fingerprint};
use nova_daemon::metrics::MetricsSnapshot;
use nova_engine::engine::Policy;
use nova_model::WorkloadRef;
use nova_proto::admin::supervisor::PolicyView;
use nova_proto::admin::{Problem, ProblemCode};
use nova_supervisor_config::{BundleSource, PolicyConfig};

use super::MAX_BUNDLE_BYTES;
use super::clock::ClockReading;
use super::http::FetchTiming;
use super::rejection::BundleLoadError;
use super::status::{ActiveBundle, FeedState};
use super::store::{BundleStore, StoreError};
use super::verifier::{self, Verifier};
use crate::policy::active::PolicyCell;
use crate::sync::lock;

/// Delay before retrying a bundle that was rejected for a transient cause, such as a full disk or a wrong clock.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A callback invoked just before a policy becomes active, so that its external CAs are trusted in time.
pub type OnActivate = Box<dyn Fn(&Policy) + Send + Sync>;

/// The result of a poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedOutcome {
    Unchanged,
    /// The bundle with this serial is now active.
    Activated(u64),
    /// The bundle was rejected with this reason code. The active policy is unchanged.
    Rejected(&'static str),
    /// The active bundle is past its expiry and grace period, so everything is denied.
    Expired,
}

/// Keeps the [`PolicyCell`] at the newest valid bundle. There is one per process.
pub struct BundleFeed {
    cell: Arc<PolicyCell>,
    store: BundleStore,
    verifier: Verifier,
    source: BundleSource,
    timing: FetchTiming,
    grace: Duration,
    min_serial: u64,
    on_activate: OnActivate,
    /// Also serializes updates.
    poll_state: Mutex<PollState>,
    state: Mutex<FeedState>,
    /// The activated bundles that may still be in memory.
    resident: Mutex<Vec<Weak<dyn Send + Sync>>>,
}

/// State carried from one poll to the next.
#[derive(Default)]
struct PollState {
    files: Option<(Option<Fingerprint>, Option<Fingerprint>)>,
    /// When a bundle was last rejected for a cause that can clear without a change to the files.
    transient_failure_at: Option<SystemTime>,
    /// The serial of the newest stored bundle that is inactive only because of the clock, and when it was last tried.
    suspended: Option<(u64, SystemTime)>,
}

impl BundleFeed {
    /// Opens and locks the bundle store. No policy is active until [`BundleFeed::start`] is called.
    pub fn open(
        config: &PolicyConfig,
        node: &str,
        cell: Arc<PolicyCell>,
        on_activate: OnActivate,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            cell,
            store: BundleStore::open(&config.store)?,
            verifier: Verifier::new(config.keys.clone(), config.key_id.clone(), node.to_owned()),
            source: config.source.clone(),
            timing: FetchTiming::default(),
            grace: config.stale_grace,
            min_serial: config.min_serial,
            on_activate,
            poll_state: Mutex::default(),
            state: Mutex::default(),
            resident: Mutex::default(),
        })
    }

    #[must_use]
    pub(crate) fn with_trust_domain(mut self, trust_domain: &str) -> Self {
        trust_domain.clone_into(&mut self.verifier.trust_domain);
        self
    }

    /// Sets the workload that this instance is dedicated to, if any, so that it also accepts bundles scoped to that
    /// workload.
    #[must_use]
    pub fn dedicated_to(mut self, dedicated: Option<WorkloadRef>) -> Self {
        self.verifier.dedicated = dedicated;
        self
    }

    #[must_use]
    pub fn with_timing(self, timing: FetchTiming) -> Self {
        Self { timing, ..self }
    }

    /// Activates the newest intact stored bundle if it still verifies, then polls the bundle file.
    pub fn start(&self, now: SystemTime) -> FeedOutcome {
        let restored = self.restore(&mut lock(&self.poll_state), now);
        match self.poll(now) {
            FeedOutcome::Unchanged => restored,
            outcome => outcome,
        }
    }

    /// Checks once for changed files and for expiry.
    pub fn poll(&self, now: SystemTime) -> FeedOutcome {
        let mut poll_state = lock(&self.poll_state);
        let outcome = match &self.source {
            BundleSource::File(file) => self.poll_file(file, &mut poll_state, now),
            BundleSource::Http(_) => FeedOutcome::Unchanged,
        };

        if self.expire(&mut poll_state, now) {
            return FeedOutcome::Expired;
        }

        self.resume_suspended(&mut poll_state, now).map_or(outcome, FeedOutcome::Activated)
    }

    /// Processes a bundle from the server, with the same checks as for a file.
    pub fn offer(&self, bytes: &[u8], now: SystemTime) -> FeedOutcome {
        let _guard = lock(&self.poll_state);
        self.apply(self.prepare(bytes, now), now)
    }

    /// Returns the active bundle, its activation time and the last errors.
    pub fn status(&self, now: SystemTime) -> PolicyView {
        lock(&self.state).status(now)
    }

    /// Loads the policy of an earlier revision, if its bundle is still stored and still verifies. The policy may have
    /// expired, so use it only for replay.
    pub fn by_revision(&self, revision: &str, now: SystemTime) -> Option<Arc<Policy>> {
        let is_active = lock(&self.state).active.as_ref().is_some_and(|active| active.revision == revision);
        if is_active && let Some(policy) = self.cell.load() {
            return Some(policy);
        }

        let mut serials = self.store.serials().ok()?;

        // The compiler's revisions end with the serial, which usually saves reading the other bundles.
        let likely = revision.rsplit('@').next().and_then(|serial| serial.parse().ok());
        serials.sort_by_key(|serial| Some(*serial) != likely);

        serials.into_iter().find_map(|serial| {
            let bytes = self.store.read(serial).ok()?;
            let bundle = self.verifier.verify(&bytes, now, Duration::MAX).ok()?;
            if bundle.manifest().revision == revision { self.verifier.load(bundle).ok().map(Arc::new) } else { None }
        })
    }

    fn restore(&self, poll_state: &mut PollState, now: SystemTime) -> FeedOutcome {
        let serials = match self.store.serials() {
            Ok(serials) => serials,
            Err(error) => return self.reject(&BundleLoadError::Store(error), now),
        };

        // A wiped store has lost the highest serial, which the operator can supply as `min_serial`.
        lock(&self.state).highest_serial = serials.first().copied().unwrap_or_default().max(self.min_serial);
        let mut outcome = FeedOutcome::Unchanged;
        for serial in serials.into_iter().take(super::store::MIN_STORED_BUNDLES) {
            match self.read_stored(serial, now) {
                Ok(policy) => {
                    self.activate(policy, now);
                    return FeedOutcome::Activated(serial);
                }
                Err(rejection) => {
                    if rejection.is_transient() {
                        poll_state.suspended.get_or_insert((serial, now));
                    }

                    outcome = self.reject(&rejection, now);
                    if !rejection.is_corruption() {
                        // This bundle superseded all older ones, and its rejection must not roll back to them.
                        break;
                    }
                }
            }
        }

        outcome
    }

    /// Loads a stored bundle. It was active before, so the grace period applies.
    fn read_stored(&self, serial: u64, now: SystemTime) -> Result<Policy, BundleLoadError> {
        if serial < self.min_serial {
            return Err(BundleLoadError::Serial { offered: serial, minimum: self.min_serial });
        }

        let bytes = self.store.read(serial).map_err(BundleLoadError::Read)?;
        let bundle = self.verifier.verify(&bytes, now, self.grace)?;
        match verifier::serial(&bundle)? {
            found if found == serial => self.verifier.load_stored(bundle),
            found => Err(BundleLoadError::Misnamed { named: serial, found }),
        }
    }

    fn poll_file(&self, file: &Path, poll_state: &mut PollState, now: SystemTime) -> FeedOutcome {
        let files = (fingerprint(file), fingerprint(&self.verifier.keys));
        let retry = poll_state.transient_failure_at.is_some_and(|since| is_retry_due(since, now));
        if poll_state.files == Some(files) && !retry {
            return FeedOutcome::Unchanged;
        }

        poll_state.files = Some(files);
        poll_state.transient_failure_at = None;

        let bytes = file_watch::read(file, MAX_BUNDLE_BYTES).map_err(BundleLoadError::Read);
        let candidate = bytes.and_then(|bytes| self.prepare(&bytes, now));
        if let Err(rejection) = &candidate {
            poll_state.transient_failure_at = rejection.is_transient().then_some(now);
        }

        self.apply(candidate, now)
    }

    fn apply(&self, candidate: Result<Option<Policy>, BundleLoadError>, now: SystemTime) -> FeedOutcome {
        match candidate {
            Ok(Some(policy)) => {
                let serial = policy.serial();
                self.activate(policy, now);
                FeedOutcome::Activated(serial)
            }
            Ok(None) => {
                lock(&self.state).clear_error();
                FeedOutcome::Unchanged
            }
            Err(rejection) => self.reject(&rejection, now),
        }
    }

    /// Verifies, self-tests and stores a published bundle. Returns `None` if it is already the active one.
    fn prepare(&self, bytes: &[u8], now: SystemTime) -> Result<Option<Policy>, BundleLoadError> {
        let (live, highest_serial) = {
            let state = lock(&self.state);
            (state.active.as_ref().map(|live| (live.serial, live.sha256.clone())), state.highest_serial)
        };

        let is_active = live.as_ref().is_some_and(|(_, sha256)| *sha256 == sha256_hex(bytes));
        // An expired bundle is never activated here. Only the active bundle gets the grace period, and it has its own
        // warning.
        let grace = if is_active { self.grace } else { Duration::ZERO };
        let bundle = self.verifier.verify(bytes, now, grace)?;

        if is_active {
            return Ok(None);
        }

        // The highest serial may be offered again if it is not active, because its stored copy may be corrupt.
        let minimum = live.map_or(0, |(serial, _)| serial.saturating_add(1)).max(highest_serial);
        let offered = verifier::serial(&bundle)?;
        if offered < minimum {
            return Err(BundleLoadError::Serial { offered, minimum });
        }

        let policy = self.verifier.load_tested(bundle)?;
        self.store.save(offered, bytes).map_err(BundleLoadError::Store)?;
        Ok(Some(policy))
    }

    fn activate(&self, policy: Policy, now: SystemTime) {
        let serial = policy.serial();
        let revision = policy.revision().to_owned();
        let engine = policy.engine_name();
        tracing::info!(serial, revision, engine, "policy bundle active");
        (self.on_activate)(&policy);
        lock(&self.resident).push(policy.downgrade());

        let live = ActiveBundle {
            serial,
            revision,
            only: policy.data().only.clone(),
            engine,
            sha256: policy.sha256().to_owned(),
            expires: UNIX_EPOCH.checked_add(Duration::from_secs(policy.expires_at())),
            grace: self.grace,
            activated: now,
        };

        let mut state = lock(&self.state);
        state.highest_serial = state.highest_serial.max(serial);
        state.active = Some(live);
        state.clocks.signer = policy.issued_at().and_then(|time| ClockReading::from_unix_seconds(time, Instant::now()));
        state.clear_error();
        self.cell.activate(Some(Arc::new(policy)));
    }

    fn resident_count(&self) -> usize {
        lock(&self.resident).iter().filter(|bundle| bundle.strong_count() > 0).count()
    }

    /// Returns the pages of dropped bundles to the kernel. They lie between live blocks, so glibc would keep them.
    fn release_dropped_bundles(&self) {
        let dropped = lock(&self.resident).extract_if(.., |bundle| bundle.strong_count() == 0).count();
        if dropped > 0 {
            nova_daemon::sys::trim_memory();
        }
    }

    fn reject(&self, rejection: &BundleLoadError, now: SystemTime) -> FeedOutcome {
        let reason = rejection.reason();
        if lock(&self.state).record_failure(rejection, now) {
            let consequence =
                if self.cell.load().is_some() { "keeping the active policy" } else { "everything is denied" };
            let failure = match rejection {
                BundleLoadError::Fetch(_) => "failed to fetch the policy bundle",
                BundleLoadError::Read(_) => "failed to read the policy bundle",
                _ => "policy bundle rejected",
            };
            tracing::error!(reason, error = %rejection, "{failure}: {consequence}");
        }
        FeedOutcome::Rejected(reason)
    }
}

impl Component for BundleFeed {
    fn name(&self) -> String {
        "policy".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        if self.cell.load().is_some() {
            return None;
        }
        let error = self.status(SystemTime::now()).last_error.map(|error| error.message);
        let remedy = || "publish a bundle for this node".to_owned();
        let message = format!("no policy is active, everything is denied: {}", error.unwrap_or_else(remedy));
        Some(Problem::new(ProblemCode::PolicyInactive, message))
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let status = self.status(now);
        let mut warnings = Vec::new();

        if status.expires_soon
            && let Some(expiry) = status.expires
        {
            let message = format!("the policy bundle expires soon, at {expiry}; publish a fresh one");
            warnings.push(Problem::new(ProblemCode::PolicyExpiring, message));
        }
        if status.stale
            && let Some(until) = status.denies_at
        {
            let message =
                format!("the policy bundle has expired and remains in effect only until {until}; publish a fresh one");
            warnings.push(Problem::new(ProblemCode::PolicyExpired, message));
        }
        if let Some(error) = status.last_error {
            let message = format!("failed to load the latest bundle ({}): {}", error.reason, error.message);
            warnings.push(Problem::new(error.code, message));
        }

        warnings.extend(lock(&self.state).clocks.warning(now, Instant::now()));
        warnings
    }

    fn collect_metrics(&self, metrics: &mut MetricsSnapshot) {
        lock(&self.state).collect_metrics(metrics, &self.verifier.scope);
        let help = "Bundles in memory. More than one only briefly after an activation.";
        metrics.gauge("nova_bundles_resident", help, &[], self.resident_count() as u64);
    }
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

/// Returns whether a failure at `since` should be retried, either because the delay has elapsed or because the clock
/// moved backwards.
fn is_retry_due(since: SystemTime, now: SystemTime) -> bool {
    now < since || now >= since + RETRY_DELAY
}
