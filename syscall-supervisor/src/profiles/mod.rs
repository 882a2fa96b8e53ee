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
use nova_daemon::file_watch::Versions;
use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;
use nova_profile::Profile;
use nova_proto::ids::ImageDigest;

use self::folder::Folder;
use self::revoked::Revoked;
use crate::config::ProfileConfig;
use crate::endpoints::App;

/// Most bytes of the keys.
const MAX_KEYS: u64 = 1024 * 1024;

/// A profile that may be in force.
pub(crate) struct Approved {
    /// What it allows.
    pub(crate) profile: Profile,
    /// Its hash.
    pub(crate) sha256: Arc<str>,
    /// Its file.
    pub(crate) path: PathBuf,
    /// Who approved it, for people.
    pub(crate) approvals: Vec<String>,
    /// Hashes of the profiles whose approvals it builds on.
    pub(crate) from: Vec<String>,
    /// When this process read it first.
    pub(crate) since: SystemTime,
}

/// What is in force, by [`subject`].
type Active = HashMap<String, Arc<Approved>>;

/// The profiles of a node.
pub struct Profiles {
    config: ProfileConfig,
    folder: Mutex<Folder>,
    active: ArcSwap<Active>,
    /// Why keys or folder cannot be used.
    problem: ArcSwapOption<String>,
    /// Good files that are not in force although they are the newest, and what to do.
    ignored: ArcSwap<Vec<String>>,
}

impl Profiles {
    /// For this node. Nothing is read yet.
    #[must_use]
    pub fn new(config: &ProfileConfig, node: &str) -> Self {
        let revoked = Revoked::new(config.bundle.clone(), node);
        Self {
            config: config.clone(),
            folder: Mutex::new(Folder::new(config.serials.clone(), revoked)),
            active: ArcSwap::default(),
            problem: ArcSwapOption::empty(),
            ignored: ArcSwap::default(),
        }
    }

    /// The profile that this app runs under.
    pub(crate) fn of(&self, app: &App) -> Option<Arc<Approved>> {
        let subject = subject(app.tenant.as_str(), app.workload.as_str(), app.image.as_ref()?.as_str());
        self.active.load().get(&subject).cloned()
    }

    /// The newest file for this app, in force or not, and the serial that the next one needs.
    pub(crate) fn newest(&self, app: &App) -> (Option<PathBuf>, u64) {
        let image = app.image.as_ref().map(ImageDigest::as_str).unwrap_or_default();
        self.folder().newest(&subject(app.tenant.as_str(), app.workload.as_str(), image))
    }

    /// Whether this app has one.
    #[must_use]
    pub fn has(&self, app: &App) -> bool {
        self.of(app).is_some()
    }

    /// Reads what has changed, and keeps the serials over a restart: for the daemon alone. The mistakes, each with its file.
    pub(crate) fn read(&self) -> Vec<String> {
        let mut mistakes = self.look();
        mistakes.extend(self.folder().save());
        mistakes
    }

    /// Reads what has changed, and writes nothing. The mistakes, each with its file.
    pub fn look(&self) -> Vec<String> {
        let mut folder = self.folder();
        let mistakes = match self.keys().and_then(|(text, keys)| folder.read(&self.config.dir, text, &keys)) {
            Ok(mistakes) => {
                self.problem.store(folder.problem().map(Arc::new));
                mistakes
            }
            Err(problem) => {
                self.problem.store(Some(Arc::new(problem.clone())));
                return vec![problem];
            }
        };
        let (active, ignored) = folder.choose(&self.active.load());
        self.ignored.store(Arc::new(ignored));
        self.active.store(Arc::new(active));
        mistakes
    }

    /// The newest files that do not count, each with what to do: old ones and revoked ones.
    pub(crate) fn ignored(&self) -> Vec<String> {
        self.ignored.load().to_vec()
    }

    fn folder(&self) -> MutexGuard<'_, Folder> {
        // Changes of its state are whole, or repeated by the next reading.
        self.folder.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keys(&self) -> Result<(String, VerifyKeys), String> {
        let wrong = |why: String| format!("{why} ([profiles] keys names it)");
        let bytes = file_watch::read(&self.config.keys, MAX_KEYS).map_err(|error| wrong(error.to_string()))?;
        let shown = self.config.keys.display();
        let text = String::from_utf8(bytes).map_err(|_| wrong(format!("{shown} is not UTF-8")))?;
        let keys = VerifyKeys::from_json(&text).map_err(|error| wrong(format!("{shown}: {error}")))?;
        Ok((text, keys))
    }
}

impl Part for Profiles {
    fn name(&self) -> String {
        "profiles".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        self.problem.load().as_deref().cloned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.ignored()
    }

    fn measure(&self, sheet: &mut Sheet) {
        let count = self.active.load().len() as u64;
        sheet.gauge("nova_syscall_profiles", "Profiles that are in force.", &[], count);
    }

    fn files(&self) -> Versions {
        let mut all = file_watch::versions_in(&self.config.dir);
        all.extend(file_watch::versions(self.config.bundle.iter().chain([&self.config.keys]).cloned()));
        all
    }

    fn reload(&self) -> Result<(), String> {
        let mistakes = self.read();
        if mistakes.is_empty() { Ok(()) } else { Err(format!("{}; what was in force stays", mistakes.join("; "))) }
    }
}

/// What a profile is for. None of the parts has a slash.
fn subject(tenant: &str, workload: &str, image: &str) -> String {
    format!("{tenant}/{workload}/{image}")
}
