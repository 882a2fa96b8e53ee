//! Loads signed syscall profiles from a watched directory.
//!
//! Each `*.json` file is verified. For every (tenant, workload, image), the profile with the highest serial becomes
//! active, unless a higher serial has been seen before or the policy bundle revokes it.
//!
//! If a file becomes invalid, its last valid contents stay in effect. If it is removed, the profile is deactivated and
//! no older one replaces it.
//!
//! The syscall supervisor decides from this store. Node agents read the same files through it, so that they do not
//! start an app that the supervisor would deny.

mod app;
mod directory;
mod error;
mod revoked;
mod serials;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use arc_swap::{ArcSwap, ArcSwapOption};
use nova_bundle::VerifyKeys;
use nova_daemon::component::Component;
use nova_daemon::error_chain::{BoxError, MultiError};
use nova_daemon::file_watch::{self, FileVersions};
use nova_daemon::metrics::MetricsSnapshot;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::ids::ImageDigest;

pub use self::app::AppIdentity;
use self::directory::ProfileDirectory;
use self::error::KeysError;
pub use self::error::ProfileStoreError;
use self::revoked::RevocationList;
use crate::Profile;

/// Maximum size of the keys file, in bytes.
const MAX_KEYS_BYTES: u64 = 1024 * 1024;

/// The files of a [`ProfileStore`], from the `[profiles]` section of `syscalls.toml`.
#[derive(Debug, Clone)]
pub struct ProfileConfig {
    /// Directory of signed profiles.
    pub dir: PathBuf,
    /// Public keys that verify profiles and bundles.
    pub keys: PathBuf,
    /// The node's policy bundle, or a directory of bundles. The newest supplies the revocation list.
    pub bundle: Option<PathBuf>,
    /// File that persists the highest serials across restarts. `None` disables persistence.
    pub serials: Option<PathBuf>,
}

/// A profile with a verified signature.
pub struct ApprovedProfile {
    /// The signed contents.
    pub profile: Profile,
    /// The profile's SHA-256 hash.
    pub sha256: Arc<str>,
    /// The file that it was read from.
    pub path: PathBuf,
    /// The approvers, for display.
    pub approvals: Vec<String>,
    /// Hashes of the earlier profiles whose approvals this one inherits.
    ancestors: Vec<String>,
    /// When this process first loaded it.
    pub loaded_at: SystemTime,
}

impl ApprovedProfile {
    fn subject(&self) -> String {
        subject(self.profile.tenant.as_str(), self.profile.workload.as_str(), self.profile.image.as_str())
    }
}

/// Active profiles, keyed by [`subject`].
type ActiveProfiles = HashMap<String, Arc<ApprovedProfile>>;

/// A node's syscall profiles.
pub struct ProfileStore {
    config: ProfileConfig,
    dir: Mutex<ProfileDirectory>,
    active: ArcSwap<ActiveProfiles>,
    /// The error that currently prevents profiles from being loaded, if any.
    problem: ArcSwapOption<String>,
    /// Warnings for valid profiles that are the newest for their app but are not active.
    ignored: ArcSwap<Vec<String>>,
}

impl ProfileStore {
    /// Creates an empty store for `node`. Nothing is read until [`ProfileStore::refresh`] is called.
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

    /// Returns the active profile for `app`.
    pub fn get(&self, app: &AppIdentity) -> Option<Arc<ApprovedProfile>> {
        let subject = subject(app.tenant.as_str(), app.workload.as_str(), app.image.as_ref()?.as_str());
        self.active.load().get(&subject).cloned()
    }

    /// Returns the images for which the app's workload has an active profile, in order.
    pub fn images(&self, app: &AppIdentity) -> BTreeSet<ImageDigest> {
        let active = self.active.load();
        let profiles = active.values().map(|approved| &approved.profile);
        let own = profiles.filter(|profile| profile.tenant == app.tenant && profile.workload == app.workload);
        own.map(|profile| profile.image.clone()).collect()
    }

    /// Returns the path of the app's newest profile, active or not, and the serial that its successor must use.
    pub fn newest(&self, app: &AppIdentity) -> (Option<PathBuf>, u64) {
        let image = app.image.as_ref().map(ImageDigest::as_str).unwrap_or_default();
        self.dir().newest(&subject(app.tenant.as_str(), app.workload.as_str(), image))
    }

    /// Returns whether `app` has an active profile.
    pub fn has_profile(&self, app: &AppIdentity) -> bool {
        self.get(app).is_some()
    }

    /// Like [`ProfileStore::refresh`], but also persists the serials. Only the daemon may call this.
    pub fn refresh_and_persist(&self) -> Vec<ProfileStoreError> {
        let mut diagnostics = self.refresh();
        diagnostics.extend(self.dir().save().err());
        diagnostics
    }

    /// Reloads changed files without writing anything, and returns an error for each invalid one.
    pub fn refresh(&self) -> Vec<ProfileStoreError> {
        let mut dir = self.dir();
        let keys = self.read_keys().map_err(ProfileStoreError::Keys);
        let diagnostics = match keys.and_then(|(text, keys)| dir.refresh(&self.config.dir, text, &keys)) {
            Ok(diagnostics) => {
                self.problem.store(dir.problem().map(Arc::new));
                diagnostics
            }
            Err(problem) => {
                self.problem.store(Some(Arc::new(problem.to_string())));
                return vec![problem];
            }
        };

        let (active, ignored) = dir.select_active(&self.active.load());
        self.ignored.store(Arc::new(ignored));
        self.active.store(Arc::new(active));
        diagnostics
    }

    /// Returns a warning for each newest profile that is rolled back or revoked.
    pub fn ignored(&self) -> Vec<String> {
        self.ignored.load().to_vec()
    }

    fn dir(&self) -> MutexGuard<'_, ProfileDirectory> {
        // Updates are either complete or redone by the next refresh, so poisoning is harmless.
        self.dir.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_keys(&self) -> Result<(String, VerifyKeys), KeysError> {
        let path = &self.config.keys;
        let text =
            String::from_utf8(file_watch::read(path, MAX_KEYS_BYTES)?).map_err(|_| KeysError::NotUtf8(path.clone()))?;
        let keys = VerifyKeys::from_json(&text).map_err(|error| KeysError::Invalid(path.clone(), error))?;
        Ok((text, keys))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}; keeping the active profiles")]
struct ProfileReloadError(MultiError);

impl Component for ProfileStore {
    fn name(&self) -> String {
        "profiles".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        self.problem.load().as_deref().map(Problem::other)
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        self.ignored().into_iter().map(|message| Problem::new(ProblemCode::ProfileIgnored, message)).collect()
    }

    fn collect_metrics(&self, metrics: &mut MetricsSnapshot) {
        let count = self.active.load().len() as u64;
        metrics.gauge("nova_syscall_profiles", "Active syscall profiles.", &[], count);
    }

    fn watched_files(&self) -> FileVersions {
        let mut versions = file_watch::versions_in(&self.config.dir);
        versions.extend(file_watch::versions(self.config.bundle.iter().chain([&self.config.keys]).cloned()));
        versions
    }

    fn reload(&self) -> Result<(), BoxError> {
        Ok(MultiError::check(self.refresh_and_persist()).map_err(ProfileReloadError)?)
    }
}

/// Returns the lookup key for a profile. It is unambiguous because no component contains a slash.
fn subject(tenant: &str, workload: &str, image: &str) -> String {
    format!("{tenant}/{workload}/{image}")
}
