//! The signed files of the folder, as they were when they were good last.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use nova_bundle::VerifyKeys;
use nova_daemon::file_watch;
use nova_daemon::file_watch::Fingerprint;
use nova_profile::VerifiedProfile;

use super::revoked::RevocationList;
use super::serials::SerialStore;
use super::{ActiveProfiles, ApprovedProfile, subject};

/// Most bytes of a profile.
const MAX_PROFILE_BYTES: u64 = 1024 * 1024;
/// Most profiles of a node.
const MAX_PROFILES: usize = 20_000;

/// What was read.
pub(super) struct ProfileDirectory {
    /// The keys that the files were verified with.
    keys: String,
    files: BTreeMap<PathBuf, LoadedFile>,
    revoked: RevocationList,
    serials: SerialStore,
}

struct LoadedFile {
    version: Option<Fingerprint>,
    approved: Arc<ApprovedProfile>,
}

impl ProfileDirectory {
    pub(super) fn new(serials: Option<PathBuf>, revoked: RevocationList) -> Self {
        Self { keys: String::new(), files: BTreeMap::new(), revoked, serials: SerialStore::load(serials) }
    }

    /// Reads the files that are new or have changed; the mistakes in them.
    ///
    /// # Errors
    /// When the folder cannot be read: then nothing changes.
    pub(super) fn refresh(&mut self, dir: &Path, keys_text: String, keys: &VerifyKeys) -> Result<Vec<String>, String> {
        let paths = list_profiles(dir)?;
        if self.keys != keys_text {
            // Under other keys a profile has to show again that it counts.
            self.files.clear();
            self.keys = keys_text;
        }
        let mut diagnostics: Vec<String> = self.revoked.refresh(keys, &mut self.serials).into_iter().collect();
        self.files.retain(|path, _| paths.contains(path));
        for path in paths {
            let version = file_watch::fingerprint(&path);
            if self.files.get(&path).is_some_and(|file| file.version == version) {
                continue;
            }
            match load_profile(&path, keys) {
                Ok(approved) => drop(self.files.insert(path, LoadedFile { version, approved: Arc::new(approved) })),
                Err(error) => diagnostics.push(error),
            }
        }
        Ok(diagnostics)
    }

    /// Why no profile may count now: an old or a revoked one could be among them.
    pub(super) fn problem(&self) -> Option<String> {
        let unknown = "no policy bundle was read since the start, so nobody knows which profiles are revoked; see [profiles] bundle";
        self.serials.problem.clone().or_else(|| self.revoked.is_unknown().then(|| unknown.to_owned()))
    }

    /// What is in force now, after `before`; and the newest files that are not, with what to do.
    pub(super) fn select_active(&mut self, previous: &ActiveProfiles) -> (ActiveProfiles, Vec<String>) {
        if self.problem().is_some() {
            return (ActiveProfiles::default(), Vec::new());
        }
        let mut highest: HashMap<String, Arc<ApprovedProfile>> = HashMap::new();
        for LoadedFile { approved, .. } in self.files.values() {
            let profile = &approved.profile;
            let subject = subject(profile.tenant.as_str(), profile.workload.as_str(), profile.image.as_str());
            let rank = |candidate: &ApprovedProfile| (candidate.profile.serial, self.serials.is_highest(&subject, &candidate.sha256));
            if highest.get(&subject).is_none_or(|other| rank(approved) > rank(other)) {
                highest.insert(subject, Arc::clone(approved));
            }
        }
        let mut ignored = Vec::new();
        highest.retain(|subject, approved| {
            // A revoked profile keeps its serial: what was there before it is no better.
            let observed = self.serials.observe(subject, approved.profile.serial, &approved.sha256);
            let rollback = observed.err().map(|highest_serial| rollback_warning(approved, highest_serial));
            let warning = if self.revoked.contains(approved) { Some(revoked_warning(approved)) } else { rollback };
            let is_active = warning.is_none();
            ignored.extend(warning);
            is_active
        });
        ignored.sort();
        for (subject, approved) in &mut highest {
            if let Some(unchanged) = previous.get(subject).filter(|previous| previous.sha256 == approved.sha256) {
                *approved = Arc::clone(unchanged);
            }
        }
        (highest, ignored)
    }

    /// The newest file for a subject, in force or not, and the serial that the next one needs.
    pub(super) fn newest(&self, key: &str) -> (Option<PathBuf>, u64) {
        let profiles = self.files.values().map(|file| &file.approved);
        let matching = profiles.filter(|approved| {
            let profile = &approved.profile;
            subject(profile.tenant.as_str(), profile.workload.as_str(), profile.image.as_str()) == key
        });
        let newest = matching.max_by_key(|approved| (approved.profile.serial, self.serials.is_highest(key, &approved.sha256)));
        (newest.map(|approved| approved.path.clone()), self.serials.next_serial(key))
    }

    /// Keeps the serials that were seen; why it cannot.
    pub(super) fn save(&mut self) -> Option<String> {
        self.serials.save()
    }
}

fn revoked_warning(ApprovedProfile { path, profile, .. }: &ApprovedProfile) -> String {
    let next = profile.serial.saturating_add(1);
    let remedy = format!("sign one with serial {next} and approvals for everything, without --from");
    format!("{} is not in force: it is revoked, or builds on a profile that is; {remedy}", path.display())
}

fn rollback_warning(ApprovedProfile { path, profile, .. }: &ApprovedProfile, highest_serial: u64) -> String {
    let problem = format!("its serial is {}, and this node has seen another profile with {highest_serial}", profile.serial);
    let remedy = format!("have one with serial {} approved and signed (propose --serial)", highest_serial.saturating_add(1));
    format!("{} is not in force: {problem}; {remedy}", path.display())
}

/// The files whose names end in `.json`.
fn list_profiles(dir: &Path) -> Result<BTreeSet<PathBuf>, String> {
    let describe = |error| format!("{}: {error}; make the folder, and let this daemon's user read it", dir.display());
    let mut paths = BTreeSet::new();
    for entry in std::fs::read_dir(dir).map_err(describe)? {
        let path = entry.map_err(describe)?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            paths.insert(path);
        }
    }
    if paths.len() > MAX_PROFILES {
        return Err(format!("{} has more than {MAX_PROFILES} profiles; remove those that no pod needs", dir.display()));
    }
    Ok(paths)
}

fn load_profile(path: &Path, keys: &VerifyKeys) -> Result<ApprovedProfile, String> {
    let bytes = file_watch::read(path, MAX_PROFILE_BYTES).map_err(|error| error.to_string())?;
    let verified = nova_profile::verify(&bytes, keys).map_err(|error| format!("{}: {error}", path.display()))?;
    let VerifiedProfile { profile, sha256, approvals, ancestors } = verified;
    Ok(ApprovedProfile { profile, sha256: sha256.into(), path: path.to_owned(), approvals, ancestors, loaded_at: SystemTime::now() })
}
