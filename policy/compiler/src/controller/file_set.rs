//! Watches input files. Each is debounced by itself, so one that keeps changing delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_daemon::file_watch::{self, Fingerprint};
use nova_daemon::report::Diagnostic;
use nova_model::yaml::MAX_FILE_BYTES;

/// Time for which a file must be absent to count as deleted. Editors and `git checkout` remove files briefly.
const DELETION_DELAY: Duration = Duration::from_secs(5);
/// Time after reading a file of a directory, for each MiB of it, in which it is not read again. Other changes wait while
/// a file is parsed and compiled, so a large file that keeps changing must get only a share of the time.
const REREAD_INTERVAL_PER_MIB: Duration = Duration::from_secs(1);

/// A function that lists the files at a path, and fails if there are none.
type ListFiles = fn(&Path) -> io::Result<Vec<PathBuf>>;

/// A directory of files, or one file.
pub(super) struct FileSet {
    path: PathBuf,
    list: ListFiles,
    /// The files at the last poll, or the reason why there were none.
    listing: Result<Vec<PathBuf>, String>,
    /// The files that are present or not yet considered deleted, by name.
    members: BTreeMap<String, Member>,
}

#[derive(Default)]
struct Member {
    file: WatchedFile,
    absent_since: Option<Instant>,
    /// The time at which its text was last read, and the delay until it can be read again.
    pause: Option<(Instant, Duration)>,
}

/// The last settled contents of a file.
#[derive(Default)]
pub(super) struct WatchedFile {
    /// The version at the previous poll.
    seen: Option<Fingerprint>,
    /// The version that was last read, with its contents.
    read: Option<(Option<Fingerprint>, Contents)>,
}

/// The text of a file, `None` if it is not UTF-8, or an error message.
type Contents = Result<Option<Arc<str>>, String>;

impl FileSet {
    /// `known` names the files of the previous run.
    pub(super) fn new(path: PathBuf, list: ListFiles, known: BTreeSet<String>) -> Self {
        let members = known.into_iter().map(|name| (name, Member::default())).collect();
        Self { path, list, listing: Ok(Vec::new()), members }
    }

    /// Reads the files that have changed and then stayed the same since the previous poll. Returns whether there were
    /// any, or one is missing now. With `is_settled`, all changes count at once.
    pub(super) fn poll(&mut self, is_settled: bool) -> bool {
        let listing = (self.list)(&self.path).map_err(|error| error.to_string());
        let mut has_changed = listing.as_ref().err() != self.listing.as_ref().err();
        self.listing = listing;

        let is_directory = self.is_directory();
        let mut present = BTreeSet::new();
        for path in self.listing.iter().flatten() {
            let member = self.members.entry(file_name(path).to_owned()).or_default();
            member.absent_since = None;
            has_changed |=
                if is_directory { member.poll(path, is_settled) } else { member.file.poll(path, is_settled) };
            present.insert(file_name(path));
        }

        let count = self.members.len();
        self.members.retain(|name, member| {
            if present.contains(name.as_str()) {
                return true;
            }
            has_changed |= std::mem::take(&mut member.file).is_read();

            // An empty directory is more likely an unmounted volume than the wish to revoke everything.
            if present.is_empty() {
                member.absent_since = None;
                return true;
            }
            !is_settled && member.absent_since.get_or_insert_with(Instant::now).elapsed() < DELETION_DELAY
        });

        has_changed || self.members.len() < count
    }

    /// Returns the names of the files that are present, or not yet considered deleted.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.members.keys().map(String::as_str)
    }

    /// Returns the files at the last poll.
    pub(super) fn present(&self) -> impl Iterator<Item = &Path> {
        self.listing.iter().flatten().map(PathBuf::as_path)
    }

    /// Returns whether the last poll found a file.
    pub(super) fn is_listed(&self) -> bool {
        self.present().next().is_some()
    }

    /// Returns whether the last poll found files in a directory.
    pub(super) fn is_directory(&self) -> bool {
        self.present().next().is_some_and(|first| first.as_os_str() != self.path.as_os_str())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of a file beside those of the set.
    pub(super) fn sibling(&self, name: &str) -> PathBuf {
        self.present().next().unwrap_or(&self.path).with_file_name(name)
    }

    pub(super) fn listing_problem(&self) -> Option<Diagnostic> {
        self.listing.as_ref().err().map(|error| problem(&self.path, error))
    }

    /// Returns the last settled contents of a file.
    pub(super) fn text(&self, path: &Path) -> Result<&Arc<str>, Box<Diagnostic>> {
        settled_text(self.members.get(file_name(path)).map(|member| &member.file), path)
    }
}

impl Member {
    fn poll(&mut self, path: &Path, is_settled: bool) -> bool {
        let is_paused = self.pause.is_some_and(|(start, delay)| start.elapsed() < delay);
        if is_paused || !self.file.poll(path, is_settled) {
            return false;
        }

        let size = settled_text(Some(&self.file), path).map_or(0, |text| text.len());
        let mib = u32::try_from(size >> 20).unwrap_or(u32::MAX);
        self.pause = Some((Instant::now(), REREAD_INTERVAL_PER_MIB * mib));
        true
    }
}

impl WatchedFile {
    /// Reads the file if it has changed and then settled, and returns whether it did.
    pub(super) fn poll(&mut self, path: &Path, is_settled: bool) -> bool {
        let version = file_watch::fingerprint(path);
        let is_stable = std::mem::replace(&mut self.seen, version) == version;
        if !(is_stable || is_settled) || matches!(&self.read, Some((read, Ok(_))) if *read == version) {
            return false;
        }

        let content = file_watch::read(path, MAX_FILE_BYTES as u64).map_err(|error| error.to_string());
        let content = content.map(|bytes| String::from_utf8(bytes).ok().map(Arc::from));
        self.read.replace((version, content)) != self.read
    }

    pub(super) fn is_read(&self) -> bool {
        self.read.is_some()
    }
}

/// Returns the contents of the `file` at `path`.
pub(super) fn settled_text<'a>(file: Option<&'a WatchedFile>, path: &Path) -> Result<&'a Arc<str>, Box<Diagnostic>> {
    match file.and_then(|file| file.read.as_ref()) {
        Some((_, Ok(text))) => text.as_ref().ok_or_else(|| problem(path, "it is not UTF-8").into()),
        Some((_, Err(error))) => Err(problem(path, error).into()),
        None => Err(problem(path, "it is missing or still being written").into()),
    }
}

/// Returns a diagnostic about a file that cannot be used.
pub(super) fn problem(path: &Path, cause: &str) -> Diagnostic {
    let file = path.display().to_string();
    let message = format!("failed to load: {cause}");
    let remedy = "repair it; until then it changes nothing".to_owned();
    Diagnostic { file, line: 0, column: 0, subject: String::new(), message, remedy, code: None }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_file_pauses_only_itself() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        let mut files = FileSet::new(dir.path().to_owned(), crate::workloads::list_files, BTreeSet::new());

        write("large.yaml", &" ".repeat(MAX_FILE_BYTES));
        write("small.yaml", "1");
        assert!(files.poll(true));

        write("large.yaml", "changed");
        write("small.yaml", "changed");
        assert!(files.poll(true));
        assert_eq!(files.text(Path::new("large.yaml")).unwrap().len(), MAX_FILE_BYTES);
        assert_eq!(&**files.text(Path::new("small.yaml")).unwrap(), "changed");

        files.members.get_mut("large.yaml").unwrap().pause = Some((Instant::now(), Duration::ZERO));
        assert!(files.poll(true));
        assert_eq!(&**files.text(Path::new("large.yaml")).unwrap(), "changed");
    }
}
