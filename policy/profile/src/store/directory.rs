//! The last valid contents of each signed file in the profile directory.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use nova_bundle::VerifyKeys;
use nova_daemon::file_watch::{self, Fingerprint};

use super::error::ProfileStoreError;
use super::revoked::RevocationList;
use super::serials::SerialStore;
use super::{ActiveProfiles, ApprovedProfile};
use crate::VerifiedProfile;

/// Maximum size of a profile, in bytes.
const MAX_PROFILE_BYTES: u64 = 1024 * 1024;
const MAX_PROFILES: usize = 20_000;

/// The loaded profiles, along with revocation and rollback state.
pub(super) struct ProfileDirectory {
    /// The contents of the keys file that the profiles were verified with.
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

    /// Loads new and changed files, returning an error for each invalid one.
    ///
    /// # Errors
    /// Fails without changing any state if the directory cannot be listed.
    pub(super) fn refresh(
        &mut self,
        dir: &Path,
        keys_text: String,
        keys: &VerifyKeys,
    ) -> Result<Vec<ProfileStoreError>, ProfileStoreError> {
        let paths = list_profiles(dir)?;
        if self.keys != keys_text {
            // The keys have changed, so every profile must be verified again.
            self.files.clear();
            self.keys = keys_text;
        }

        let mut errors =
            Vec::from_iter(self.revoked.refresh(keys, &mut self.serials).err().map(ProfileStoreError::Revocations));
        self.files.retain(|path, _| paths.contains(path));

        for path in paths {
            let version = file_watch::fingerprint(&path);
            if self.files.get(&path).is_some_and(|file| file.version == version) {
                continue;
            }

            match load_profile(&path, keys) {
                Ok(approved) => drop(self.files.insert(path, LoadedFile { version, approved: Arc::new(approved) })),
                Err(error) => errors.push(error),
            }
        }

        Ok(errors)
    }

    /// Returns an error if rolled-back or revoked profiles cannot be detected, in which case no profile may be active.
    pub(super) fn problem(&self) -> Option<String> {
        let unknown = "no policy bundle has been read since startup, so the revoked profiles are unknown; see \
             [profiles] bundle";
        self.serials.problem.clone().or_else(|| self.revoked.is_unknown().then(|| unknown.to_owned()))
    }

    /// Selects the active profiles, reusing unchanged entries of `previous`. Also returns a warning for each newest
    /// profile that is not active.
    pub(super) fn select_active(&mut self, previous: &ActiveProfiles) -> (ActiveProfiles, Vec<String>) {
        if self.problem().is_some() {
            return (ActiveProfiles::default(), Vec::new());
        }

        let mut highest: HashMap<String, Arc<ApprovedProfile>> = HashMap::new();
        for LoadedFile { approved, .. } in self.files.values() {
            let subject = approved.subject();
            let rank = |candidate: &ApprovedProfile| {
                (candidate.profile.serial, self.serials.is_highest(&subject, &candidate.sha256))
            };
            if highest.get(&subject).is_none_or(|other| rank(approved) > rank(other)) {
                highest.insert(subject, Arc::clone(approved));
            }
        }

        let mut ignored = Vec::new();
        highest.retain(|subject, approved| {
            // A revoked profile still counts as the highest serial, so that its predecessor is not reactivated.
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

    /// Returns the path of a subject's newest profile, active or not, and the serial that its successor must use.
    pub(super) fn newest(&self, key: &str) -> (Option<PathBuf>, u64) {
        let profiles = self.files.values().map(|file| &file.approved);
        let matching = profiles.filter(|approved| approved.subject() == key);
        let newest =
            matching.max_by_key(|approved| (approved.profile.serial, self.serials.is_highest(key, &approved.sha256)));
        (newest.map(|approved| approved.path.clone()), self.serials.next_serial(key))
    }

    /// Persists the highest serials.
    pub(super) fn save(&mut self) -> Result<(), ProfileStoreError> {
        self.serials.save()
    }
}

fn revoked_warning(ApprovedProfile { path, profile, .. }: &ApprovedProfile) -> String {
    let next = profile.serial.saturating_add(1);
    let remedy = format!("sign a new one with serial {next} and full approvals, without --from");
    format!("{} is inactive: it is revoked or derived from a revoked profile; {remedy}", path.display())
}

fn rollback_warning(ApprovedProfile { path, profile, .. }: &ApprovedProfile, highest_serial: u64) -> String {
    let serial = profile.serial;
    let problem =
        format!("its serial is {serial}, but this node has seen another profile with serial {highest_serial}");
    let remedy = format!("approve and sign one with serial {} (propose --serial)", highest_serial.saturating_add(1));
    format!("{} is inactive: {problem}; {remedy}", path.display())
}

/// Lists the `*.json` files in `dir`.
fn list_profiles(dir: &Path) -> Result<BTreeSet<PathBuf>, ProfileStoreError> {
    let list_error = |error| ProfileStoreError::List(dir.to_owned(), error);
    let mut paths = BTreeSet::new();
    for entry in std::fs::read_dir(dir).map_err(list_error)? {
        let path = entry.map_err(list_error)?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            paths.insert(path);
        }
    }

    if paths.len() > MAX_PROFILES {
        return Err(ProfileStoreError::TooMany(dir.to_owned(), MAX_PROFILES));
    }

    Ok(paths)
}

fn load_profile(path: &Path, keys: &VerifyKeys) -> Result<ApprovedProfile, ProfileStoreError> {
    let bytes = file_watch::read(path, MAX_PROFILE_BYTES)?;
    let path = path.to_owned();
    let VerifiedProfile { profile, sha256, approvals, ancestors } =
        crate::verify(&bytes, keys).map_err(|error| ProfileStoreError::Invalid(path.clone(), error))?;
    Ok(ApprovedProfile { profile, sha256: sha256.into(), path, approvals, ancestors, loaded_at: SystemTime::now() })
}
