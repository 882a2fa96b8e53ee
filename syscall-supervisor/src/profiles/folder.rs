//! The signed files of the folder, as they were when they were good last.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use nova_bundle::VerifyKeys;
use nova_daemon::file_watch;
use nova_daemon::file_watch::Fingerprint;
use nova_profile::Verified;

use super::revoked::Revoked;
use super::serials::Serials;
use super::{Active, Approved, subject};

/// Most bytes of a profile.
const MAX_PROFILE: u64 = 1024 * 1024;
/// Most profiles of a node.
const MOST: usize = 20_000;

/// What was read.
pub(super) struct Folder {
    /// The keys that the files were verified with.
    keys: String,
    files: BTreeMap<PathBuf, Kept>,
    revoked: Revoked,
    serials: Serials,
}

struct Kept {
    version: Option<Fingerprint>,
    approved: Arc<Approved>,
}

impl Folder {
    pub(super) fn new(serials: Option<PathBuf>, revoked: Revoked) -> Self {
        Self { keys: String::new(), files: BTreeMap::new(), revoked, serials: Serials::load(serials) }
    }

    /// Reads the files that are new or have changed; the mistakes in them.
    ///
    /// # Errors
    /// When the folder cannot be read: then nothing changes.
    pub(super) fn read(&mut self, dir: &Path, keys_text: String, keys: &VerifyKeys) -> Result<Vec<String>, String> {
        let paths = list(dir)?;
        if self.keys != keys_text {
            // Under other keys a profile has to show again that it counts.
            self.files.clear();
            self.keys = keys_text;
        }
        let mut mistakes: Vec<String> = self.revoked.read(keys, &mut self.serials).into_iter().collect();
        self.files.retain(|path, _| paths.contains(path));
        for path in paths {
            let version = file_watch::fingerprint(&path);
            if self.files.get(&path).is_some_and(|kept| kept.version == version) {
                continue;
            }
            match approved(&path, keys) {
                Ok(approved) => drop(self.files.insert(path, Kept { version, approved: Arc::new(approved) })),
                Err(mistake) => mistakes.push(mistake),
            }
        }
        Ok(mistakes)
    }

    /// Why no profile may count now: an old or a revoked one could be among them.
    pub(super) fn problem(&self) -> Option<String> {
        let unknown = "no policy bundle was read since the start, so nobody knows which profiles are revoked; see [profiles] bundle";
        self.serials.problem.clone().or_else(|| self.revoked.is_unknown().then(|| unknown.to_owned()))
    }

    /// What is in force now, after `before`; and the newest files that are not, with what to do.
    pub(super) fn choose(&mut self, before: &Active) -> (Active, Vec<String>) {
        if self.problem().is_some() {
            return (Active::default(), Vec::new());
        }
        let mut highest: HashMap<String, Arc<Approved>> = HashMap::new();
        for Kept { approved, .. } in self.files.values() {
            let profile = &approved.profile;
            let subject = subject(profile.tenant.as_str(), profile.workload.as_str(), profile.image.as_str());
            let rank = |one: &Approved| (one.profile.serial, self.serials.is_of(&subject, &one.sha256));
            if highest.get(&subject).is_none_or(|other| rank(approved) > rank(other)) {
                highest.insert(subject, Arc::clone(approved));
            }
        }
        let mut ignored = Vec::new();
        highest.retain(|subject, approved| {
            // A revoked profile keeps its serial: what was there before it is no better.
            let seen = self.serials.see(subject, approved.profile.serial, &approved.sha256);
            let is_old = seen.err().map(|seen| old(approved, seen));
            let why = if self.revoked.has(approved) { Some(revoked(approved)) } else { is_old };
            let is_in_force = why.is_none();
            ignored.extend(why);
            is_in_force
        });
        ignored.sort();
        for (subject, approved) in &mut highest {
            if let Some(same) = before.get(subject).filter(|before| before.sha256 == approved.sha256) {
                *approved = Arc::clone(same);
            }
        }
        (highest, ignored)
    }

    /// The newest file for a subject, in force or not, and the serial that the next one needs.
    pub(super) fn newest(&self, of: &str) -> (Option<PathBuf>, u64) {
        let all = self.files.values().map(|kept| &kept.approved);
        let own = all.filter(|approved| {
            let profile = &approved.profile;
            subject(profile.tenant.as_str(), profile.workload.as_str(), profile.image.as_str()) == of
        });
        let newest = own.max_by_key(|approved| (approved.profile.serial, self.serials.is_of(of, &approved.sha256)));
        (newest.map(|approved| approved.path.clone()), self.serials.next(of))
    }

    /// Keeps the serials that were seen; why it cannot.
    pub(super) fn save(&mut self) -> Option<String> {
        self.serials.save()
    }
}

fn revoked(Approved { path, profile, .. }: &Approved) -> String {
    let next = profile.serial.saturating_add(1);
    let remedy = format!("sign one with serial {next} and approvals for everything, without --from");
    format!("{} is not in force: it is revoked, or builds on a profile that is; {remedy}", path.display())
}

fn old(Approved { path, profile, .. }: &Approved, seen: u64) -> String {
    let problem = format!("its serial is {}, and this node has seen another profile with {seen}", profile.serial);
    let remedy = format!("have one with serial {} approved and signed (propose --serial)", seen.saturating_add(1));
    format!("{} is not in force: {problem}; {remedy}", path.display())
}

/// The files whose names end in `.json`.
fn list(dir: &Path) -> Result<BTreeSet<PathBuf>, String> {
    let wrong = |error| format!("{}: {error}; make the folder, and let this daemon's user read it", dir.display());
    let mut paths = BTreeSet::new();
    for entry in std::fs::read_dir(dir).map_err(wrong)? {
        let path = entry.map_err(wrong)?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            paths.insert(path);
        }
    }
    if paths.len() > MOST {
        return Err(format!("{} has more than {MOST} profiles; remove those that no pod needs", dir.display()));
    }
    Ok(paths)
}

fn approved(path: &Path, keys: &VerifyKeys) -> Result<Approved, String> {
    let bytes = file_watch::read(path, MAX_PROFILE).map_err(|error| error.to_string())?;
    let verified = nova_profile::verify(&bytes, keys).map_err(|error| format!("{}: {error}", path.display()))?;
    let Verified { profile, sha256, approvals, from } = verified;
    Ok(Approved { profile, sha256: sha256.into(), path: path.to_owned(), approvals, from, since: SystemTime::now() })
}
