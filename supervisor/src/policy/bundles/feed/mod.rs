//! From the bundle file to the active policy.
//!
//! ```text
//!   bundle file ──read──╮
//!   bundle server ─fetch┴─verify──serial──load──self-test──store──activate──> PolicyCell
//!   store (at start) ────verify─────────load──self-test─────────activate──> PolicyCell
//! ```
//! Any failure on the way keeps what is active. Time is a parameter everywhere, so that expiry can be tested.

mod clock;
mod watch;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest;
use nova_daemon::file_watch;
use nova_daemon::file_watch::{Fingerprint, fingerprint};
use nova_daemon::part::Component;
use nova_engine::engine::Policy;
use nova_proto::ids::WorkloadId;

use super::MAX_BUNDLE_BYTES;
use super::http::FetchTiming;
use super::refusal::BundleRejection;
use super::status::{FeedStatus, ActiveBundle, FeedState};
use super::store::{BundleStore, StoreError};
use super::verifier::{self, Verifier};
use crate::config::{BundleSource, PolicyConfig};
use crate::policy::active::PolicyCell;

/// A bundle that was refused for a cause that may pass (a full disk, a wrong clock) is tried again after this time.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Called with each policy just before it decides: certificates of external CAs must be trusted by then.
pub type OnActivate = Box<dyn Fn(&Policy) + Send + Sync>;

/// What a look at the files led to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedOutcome {
    /// Nothing new.
    Unchanged,
    /// The bundle with this serial is active now.
    Activated(u64),
    /// The file was refused for this reason; what was active is still active.
    Rejected(&'static str),
    /// The active bundle is past its expiry and its grace: everything is denied.
    Expired,
}

/// Keeps [`PolicyCell`] at the newest good bundle. One per process.
pub struct BundleFeed {
    cell: Arc<PolicyCell>,
    store: BundleStore,
    verifier: Verifier,
    source: BundleSource,
    timing: FetchTiming,
    keys: PathBuf,
    grace: Duration,
    min_serial: u64,
    on_activate: OnActivate,
    /// One change at a time.
    poll_state: Mutex<PollState>,
    state: Mutex<FeedState>,
}

/// What the last look at the files saw.
#[derive(Default)]
struct PollState {
    files: Option<(Option<Fingerprint>, Option<Fingerprint>)>,
    /// When a bundle was refused for a cause that may pass although the files stay as they are.
    transient_failure_at: Option<SystemTime>,
    /// The newest stored bundle that the clock keeps from deciding, and when it was tried last.
    suspended: Option<(u64, SystemTime)>,
}

impl BundleFeed {
    /// Takes the store of the configuration. Nothing is active before [`BundleFeed::start`].
    ///
    /// # Errors
    /// When the store cannot be used, others could write into it, or another supervisor has it.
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
            keys: config.keys.clone(),
            grace: config.stale_grace,
            min_serial: config.min_serial,
            on_activate,
            poll_state: Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// The same for a node of this trust domain.
    #[must_use]
    pub fn with_trust_domain(self, trust_domain: &str) -> Self {
        Self { verifier: self.verifier.with_trust_domain(trust_domain), ..self }
    }

    /// The same for an instance that serves one workload alone, if any: it also takes bundles that are for no other instance.
    #[must_use]
    pub fn dedicated_to(self, dedicated: Option<WorkloadId>) -> Self {
        Self { verifier: self.verifier.dedicated_to(dedicated), ..self }
    }

    /// The same, with another timing of the questions to a server.
    #[must_use]
    pub fn with_timing(self, timing: FetchTiming) -> Self {
        Self { timing, ..self }
    }

    /// Activates the newest stored bundle that is whole, if it verifies again; then looks at the file.
    pub fn start(&self, now: SystemTime) -> FeedOutcome {
        let restored = self.restore(&mut lock(&self.poll_state), now);
        match self.poll(now) {
            FeedOutcome::Unchanged => restored,
            outcome => outcome,
        }
    }

    /// Looks once at the files and at the clock.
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

    /// Takes what a server sent, with the same checks as for a file.
    pub fn offer(&self, bytes: &[u8], now: SystemTime) -> FeedOutcome {
        let _guard = lock(&self.poll_state);
        self.apply(self.prepare(bytes, now), now)
    }

    /// What is active, since when, and what went wrong.
    #[must_use]
    pub fn status(&self, now: SystemTime) -> FeedStatus {
        lock(&self.state).status(now)
    }

    /// The policy of an earlier revision, if its bundle is still in the store and still verifies. For `replay` only: it
    /// may be expired.
    #[must_use]
    pub fn by_revision(&self, revision: &str, now: SystemTime) -> Option<Arc<Policy>> {
        let is_active = lock(&self.state).active.as_ref().is_some_and(|is_active| is_active.revision == revision);
        if let Some(policy) = is_active.then(|| self.cell.load()).flatten() {
            return Some(policy);
        }
        let serials = self.store.serials().ok()?;
        serials.into_iter().find_map(|serial| {
            let bytes = self.store.read(serial).ok()?;
            let bundle = self.verifier.verify(&bytes, now, Duration::MAX).ok()?;
            (bundle.manifest().revision == revision).then(|| self.verifier.load(bundle).ok().map(Arc::new)).flatten()
        })
    }

    fn restore(&self, poll_state: &mut PollState, now: SystemTime) -> FeedOutcome {
        let serials = match self.store.serials() {
            Ok(serials) => serials,
            Err(error) => return self.reject(&BundleRejection::Store(error), now),
        };
        // A store that was wiped does not know the highest serial any more; the operator may have set it.
        lock(&self.state).highest_serial = serials.first().copied().unwrap_or_default().max(self.min_serial);
        let mut outcome = FeedOutcome::Unchanged;
        for serial in serials {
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
                        // It had replaced all older ones: that it does not count any more does not bring them back.
                        break;
                    }
                }
            }
        }
        outcome
    }

    /// A stored bundle was active before, so it still has its grace.
    fn read_stored(&self, serial: u64, now: SystemTime) -> Result<Policy, BundleRejection> {
        if serial < self.min_serial {
            return Err(BundleRejection::Serial { offered: serial, minimum: self.min_serial });
        }
        let bytes = self.store.read(serial).map_err(BundleRejection::Read)?;
        let bundle = self.verifier.verify(&bytes, now, self.grace)?;
        match verifier::serial(&bundle)? {
            found if found == serial => self.verifier.load_tested(bundle),
            found => Err(BundleRejection::Misnamed { named: serial, found }),
        }
    }

    fn poll_file(&self, file: &Path, poll_state: &mut PollState, now: SystemTime) -> FeedOutcome {
        let files = (fingerprint(file), fingerprint(&self.keys));
        let retry = poll_state.transient_failure_at.is_some_and(|since| is_retry_due(since, now));
        if poll_state.files == Some(files) && !retry {
            return FeedOutcome::Unchanged;
        }
        poll_state.files = Some(files);
        poll_state.transient_failure_at = None;
        let bytes = file_watch::read(file, MAX_BUNDLE_BYTES).map_err(BundleRejection::Read);
        let candidate = bytes.and_then(|bytes| self.prepare(&bytes, now));
        if let Err(rejection) = &candidate {
            poll_state.transient_failure_at = rejection.is_transient().then_some(now);
        }
        self.apply(candidate, now)
    }

    fn apply(&self, candidate: Result<Option<Policy>, BundleRejection>, now: SystemTime) -> FeedOutcome {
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

    /// A published bundle, verified, tested and stored; `None` when it is the active one.
    fn prepare(&self, bytes: &[u8], now: SystemTime) -> Result<Option<Policy>, BundleRejection> {
        let (live, highest_serial) = {
            let state = lock(&self.state);
            (state.active.as_ref().map(|live| (live.serial, live.sha256.clone())), state.highest_serial)
        };
        let is_active = live.as_ref().is_some_and(|(_, sha256)| *sha256 == sha256_hex(bytes));
        // An expired bundle never becomes active here. The active one keeps its grace, since it has a warning already.
        let grace = if is_active { self.grace } else { Duration::ZERO };
        let bundle = self.verifier.verify(bytes, now, grace)?;
        if is_active {
            return Ok(None);
        }
        // The highest serial itself may come again if it is not active: the stored bundle with it may be damaged.
        let minimum = live.map_or(0, |(serial, _)| serial.saturating_add(1)).max(highest_serial);
        let offered = verifier::serial(&bundle)?;
        if offered < minimum {
            return Err(BundleRejection::Serial { offered, minimum });
        }
        let policy = self.verifier.load_tested(bundle)?;
        self.store.save(offered, bytes).map_err(BundleRejection::Store)?;
        Ok(Some(policy))
    }

    fn activate(&self, policy: Policy, now: SystemTime) {
        let (serial, revision) = (policy.serial(), policy.revision().to_owned());
        tracing::info!(serial, revision, "policy bundle active");
        (self.on_activate)(&policy);
        let live = ActiveBundle {
            serial,
            revision,
            sha256: policy.sha256().to_owned(),
            expires: UNIX_EPOCH.checked_add(Duration::from_secs(policy.expires_at())),
            grace: self.grace,
            activated: now,
        };
        let mut state = lock(&self.state);
        state.highest_serial = state.highest_serial.max(serial);
        state.active = Some(live);
        state.clear_error();
        self.cell.activate(Some(Arc::new(policy)));
    }

    fn reject(&self, rejection: &BundleRejection, now: SystemTime) -> FeedOutcome {
        let reason = rejection.reason();
        if lock(&self.state).record_failure(rejection, now) {
            let consequence = if self.cell.load().is_some() { "what was active stays active" } else { "everything is denied" };
            tracing::error!(reason, error = %rejection, "policy bundle refused: {consequence}");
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

    fn problem(&self) -> Option<String> {
        if self.cell.load().is_some() {
            return None;
        }
        let error = self.status(SystemTime::now()).last_error.map(|error| error.message);
        let remedy = || "publish a bundle for this node".to_owned();
        Some(format!("no policy is active, everything is denied: {}", error.unwrap_or_else(remedy)))
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        let status = self.status(now);
        let until = status.denies_at.filter(|_| status.stale);
        let stale = until
            .map(|until| format!("the policy bundle has expired and decides until {until} only; publish a fresh one"));
        let rejected = status.last_error;
        let rejected = rejected.map(|error| format!("the last bundle was refused ({}): {}", error.reason, error.message));
        stale.into_iter().chain(rejected).collect()
    }
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

/// Whether what failed then is tried again. A clock that went back is a reason, too.
fn is_retry_due(since: SystemTime, now: SystemTime) -> bool {
    now < since || now >= since + RETRY_DELAY
}

/// A panic in a loader must not stop the feed for good: each critical section leaves its value whole.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
