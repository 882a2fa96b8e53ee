//! The profiles that apps run under: signed files in a folder, followed.
//!
//! ```text
//! *.json --verify--> all that were good --highest serial of (tenant, workload, image)--> in force
//! serials that were seen, hashes that the policy bundle revokes -------^
//! ```
//!
//! A file that cannot be used changes nothing: what it held before stays. One that is removed is no longer in force, and nothing older
//! takes its place.

mod folder;
mod revoked;
mod serials;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use arc_swap::{ArcSwap, ArcSwapOption};
use nova_bundle::VerifyKeys;
use nova_daemon::file_watch;
use nova_daemon::file_watch::FileVersions;
use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::part::Component;
use nova_profile::Profile;
use nova_proto::ids::ImageDigest;

use self::folder::ProfileDirectory;
use self::revoked::RevocationList;
use crate::config::ProfileConfig;
use crate::endpoints::AppIdentity;

/// Most bytes of the keys.
const MAX_KEYS_BYTES: u64 = 1024 * 1024;

/// A profile that may be in force.
pub(crate) struct ApprovedProfile {
    /// What it allows.
    pub(crate) profile: Profile,
    /// Its hash.
    pub(crate) sha256: Arc<str>,
    /// Its file.
    pub(crate) path: PathBuf,
    /// Who approved it, for people.
    pub(crate) approvals: Vec<String>,
    /// Hashes of the profiles whose approvals it builds on.
    pub(crate) ancestors: Vec<String>,
    /// When this process read it first.
    pub(crate) loaded_at: SystemTime,
}

/// What is in force, by [`subject`].
type ActiveProfiles = HashMap<String, Arc<ApprovedProfile>>;

/// The profiles of a node.
pub struct ProfileStore {
    config: ProfileConfig,
    dir: Mutex<ProfileDirectory>,
    active: ArcSwap<ActiveProfiles>,
    /// Why keys or folder cannot be used.
    problem: ArcSwapOption<String>,
    /// Good files that are not in force although they are the newest, and what to do.
    ignored: ArcSwap<Vec<String>>,
}

impl ProfileStore {
    /// For this node. Nothing is read yet.
    #[must_use]
    pub fn new(config: &ProfileConfig, node: &str) -> Self {
        let revoked = RevocationList::new(config.bundle.clone(), node);
        Self {
            config: config.clone(),
            dir: Mutex::new(ProfileDirectory::new(config.serials.clone(), revoked)),
            active: ArcSwap::default(),
            problem: ArcSwapOption::empty(),
            ignored: ArcSwap::default(),
        }
    }

    /// The profile that this app runs under.
    pub(crate) fn get(&self, app: &AppIdentity) -> Option<Arc<ApprovedProfile>> {
        let subject = subject(app.tenant.as_str(), app.workload.as_str(), app.image.as_ref()?.as_str());
        self.active.load().get(&subject).cloned()
    }

    /// The newest file for this app, in force or not, and the serial that the next one needs.
    pub(crate) fn newest(&self, app: &AppIdentity) -> (Option<PathBuf>, u64) {
        let image = app.image.as_ref().map(ImageDigest::as_str).unwrap_or_default();
        self.dir().newest(&subject(app.tenant.as_str(), app.workload.as_str(), image))
    }

    /// Whether this app has one.
    #[must_use]
    pub fn has_profile(&self, app: &AppIdentity) -> bool {
        self.get(app).is_some()
    }

    /// Reads what has changed, and keeps the serials over a restart: for the daemon alone. The mistakes, each with its file.
    pub(crate) fn refresh_and_persist(&self) -> Vec<String> {
        let mut diagnostics = self.refresh();
        diagnostics.extend(self.dir().save());
        diagnostics
    }

    /// Reads what has changed, and writes nothing. The mistakes, each with its file.
    pub fn refresh(&self) -> Vec<String> {
        let mut dir = self.dir();
        let diagnostics = match self.read_keys().and_then(|(text, keys)| dir.refresh(&self.config.dir, text, &keys)) {
            Ok(diagnostics) => {
                self.problem.store(dir.problem().map(Arc::new));
                diagnostics
            }
            Err(problem) => {
                self.problem.store(Some(Arc::new(problem.clone())));
                return vec![problem];
            }
        };
        let (active, ignored) = dir.select_active(&self.active.load());
        self.ignored.store(Arc::new(ignored));
        self.active.store(Arc::new(active));
        diagnostics
    }

    /// The newest files that do not count, each with what to do: old ones and revoked ones.
    pub(crate) fn ignored(&self) -> Vec<String> {
        self.ignored.load().to_vec()
    }

    fn dir(&self) -> MutexGuard<'_, ProfileDirectory> {
        // Changes of its state are whole, or repeated by the next reading.
        self.dir.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_keys(&self) -> Result<(String, VerifyKeys), String> {
        let with_context = |error: String| format!("{error} ([profiles] keys names it)");
        let bytes = file_watch::read(&self.config.keys, MAX_KEYS_BYTES).map_err(|error| with_context(error.to_string()))?;
        let path = self.config.keys.display();
        let text = String::from_utf8(bytes).map_err(|_| with_context(format!("{path} is not UTF-8")))?;
        let keys = VerifyKeys::from_json(&text).map_err(|error| with_context(format!("{path}: {error}")))?;
        Ok((text, keys))
    }
}

impl Component for ProfileStore {
    fn name(&self) -> String {
        "profiles".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        self.problem.load().as_deref().cloned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.ignored()
    }

    fn collect_metrics(&self, metrics: &mut MetricsSnapshot) {
        let count = self.active.load().len() as u64;
        metrics.gauge("nova_syscall_profiles", "Profiles that are in force.", &[], count);
    }

    fn watched_files(&self) -> FileVersions {
        let mut versions = file_watch::versions_in(&self.config.dir);
        versions.extend(file_watch::versions(self.config.bundle.iter().chain([&self.config.keys]).cloned()));
        versions
    }

    fn reload(&self) -> Result<(), String> {
        let diagnostics = self.refresh_and_persist();
        if diagnostics.is_empty() { Ok(()) } else { Err(format!("{}; what was in force stays", diagnostics.join("; "))) }
    }
}

/// What a profile is for. None of the parts has a slash.
fn subject(tenant: &str, workload: &str, image: &str) -> String {
    format!("{tenant}/{workload}/{image}")
}
