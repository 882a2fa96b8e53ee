//! Polling change detection for files written by other processes.
//!
//! A partially written file can still parse (half a list is a valid list), so a change is reported only after two
//! consecutive polls agree. Polling uses stat(2), because an inotify watch on the file would miss renames and the
//! symlink swaps that Kubernetes performs.
//!
//! A large set of files is scanned less often while its directories are unchanged, which delays only in-place writes.
//!
//! A writer that has finished can skip all delays by sending `SIGHUP`, which calls [`check_now`].

use std::convert::Infallible;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use thiserror::Error;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::files::{self, FileError, remedy};

/// Interval between polls, unless [`set_idle_interval`] has set another for unchanged files.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before unusable files are reread. By then a certificate may have become valid, or descriptors may be
/// available.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A watcher of unchanged files skips one poll for every this many files.
const FILES_PER_POLL: usize = 64;
/// Limits the time between two scans to five seconds, at the default interval.
const MAX_IDLE_POLLS: usize = 24;

static TIMERS: Timers = Timers::new();
static IDLE_SCHEDULE: OnceLock<Schedule> = OnceLock::new();

/// An error reading a watched file.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The file does not exist.
    #[error("{path} does not exist; publish the file at this path", path = .0.display())]
    Missing(PathBuf),
    /// The file exists but could not be read.
    #[error("{path} cannot be read: {source}; {remedy}", path = path.display(), remedy = remedy(source, "grant this daemon's user read access"))]
    Io {
        /// The path that was read.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The path is a pipe, directory, device or socket.
    #[error("{path} is not a regular file; publish a file there", path = .0.display())]
    NotAFile(PathBuf),
    /// The file exceeds the size limit.
    #[error("{path} is larger than {max_bytes} bytes; check that it is the right file", path = path.display())]
    TooLarge {
        /// The path that was read.
        path: PathBuf,
        /// The size limit, in bytes.
        max_bytes: u64,
    },
    /// The file was modified during the read.
    #[error("{path} changed while it was read; retrying (publish with a rename to avoid this)", path = .0.display())]
    ChangedDuringRead(PathBuf),
}

/// File metadata that identifies one version of a file. Renaming another file over the path changes the inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl From<&Metadata> for Fingerprint {
    fn from(meta: &Metadata) -> Self {
        Self {
            device: meta.dev(),
            inode: meta.ino(),
            size: meta.size(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        }
    }
}

/// Returns the current fingerprint of `path`. Follows symlinks, since mounted configuration is updated by swapping
/// them.
pub fn fingerprint(path: &Path) -> Option<Fingerprint> {
    std::fs::metadata(path).ok().map(|meta| Fingerprint::from(&meta))
}

/// Reads an entire file of at most `max_bytes`, failing if it changes during the read.
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, ReadError> {
    let to_read_error = |error: FileError| match error {
        FileError::Io(source) if source.kind() == io::ErrorKind::NotFound => ReadError::Missing(path.to_owned()),
        FileError::Io(source) => ReadError::Io { path: path.to_owned(), source },
        FileError::NotRegular(_) => ReadError::NotAFile(path.to_owned()),
        FileError::TooLarge(max_bytes) => ReadError::TooLarge { path: path.to_owned(), max_bytes },
    };

    let file = files::open(path).map_err(to_read_error)?;
    let fingerprint =
        || file.metadata().map(|meta| Fingerprint::from(&meta)).map_err(|error| to_read_error(error.into()));
    let before = fingerprint()?;
    let bytes = files::read_bounded(&file, max_bytes).map_err(to_read_error)?;
    if fingerprint()? == before { Ok(bytes) } else { Err(ReadError::ChangedDuringRead(path.to_owned())) }
}

/// A set of paths with their fingerprints. `None` marks a missing or inaccessible file.
pub type FileVersions = Vec<(PathBuf, Option<Fingerprint>)>;

/// Returns the current fingerprints of `paths`.
pub fn versions(paths: impl IntoIterator<Item = PathBuf>) -> FileVersions {
    paths.into_iter().map(|path| (path.clone(), fingerprint(&path))).collect()
}

/// Returns the current fingerprints of all entries in `dir`, or an empty set if it cannot be read.
pub fn versions_in(dir: &Path) -> FileVersions {
    let mut paths: Vec<_> = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort_unstable_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    versions(paths)
}

/// The reason that watched files must be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReloadReason {
    /// This is the first read, or the files have changed.
    Changed,
    /// The files are unchanged, but the previous attempt to use them failed.
    Retry,
}

/// Sets the interval at which this process polls unchanged files. Only the first call has an effect.
pub fn set_idle_interval(interval: Duration) {
    IDLE_SCHEDULE.get_or_init(|| Schedule { start: Instant::now(), interval });
}

/// Returns the time until unchanged files are next polled.
pub fn idle_delay() -> Duration {
    IDLE_SCHEDULE.get().map_or(POLL_INTERVAL, Schedule::delay)
}

/// The times of idle polls. All watchers use the same ones, so that they share a wakeup.
struct Schedule {
    start: Instant,
    interval: Duration,
}

impl Schedule {
    fn delay(&self) -> Duration {
        let since_poll = self.start.elapsed().as_nanos() % self.interval.as_nanos();
        self.interval.saturating_sub(Duration::from_nanos_u128(since_poll))
    }
}

/// Makes every watcher in this process check its files immediately, and treat them as completely written.
pub fn check_now() -> Check {
    TIMERS.check_now()
}

/// A check in progress. Dropping it does not cancel the check.
pub struct Check(mpsc::Receiver<Infallible>);

impl Check {
    /// Waits until each watcher that existed at the request has handled its changes and is waiting again.
    pub async fn finished(mut self) {
        self.0.recv().await;
    }
}

/// Keeps a [`Check`] unfinished until it is dropped.
type CheckGuard = mpsc::Sender<Infallible>;

/// The request queues of all [`PollTimer`]s.
struct Timers(Mutex<Vec<mpsc::UnboundedSender<CheckGuard>>>);

impl Timers {
    const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    fn subscribe(&self) -> PollTimer {
        let (sender, requests) = mpsc::unbounded_channel();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(sender);
        PollTimer { requests, in_progress: Vec::new() }
    }

    fn check_now(&self) -> Check {
        let (guard, finished) = mpsc::channel(1);
        let mut timers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        timers.retain(|timer| timer.send(guard.clone()).is_ok());
        Check(finished)
    }
}

/// A subscription to [`check_now`]. It also sees a call that was made while it was not waiting.
pub struct PollTimer {
    requests: mpsc::UnboundedReceiver<CheckGuard>,
    /// The requests that ended the last wait. The next wait finishes them.
    in_progress: Vec<CheckGuard>,
}

impl PollTimer {
    /// Waits for [`idle_delay`], or returns `true` as soon as a check is requested. Cancel-safe.
    pub async fn wait(&mut self) -> bool {
        self.wait_for(idle_delay()).await
    }

    async fn wait_for(&mut self, delay: Duration) -> bool {
        self.in_progress.clear();
        let requested = self.requests.recv_many(&mut self.in_progress, usize::MAX);
        tokio::time::timeout(delay, requested).await.is_ok()
    }
}

impl Default for PollTimer {
    fn default() -> Self {
        TIMERS.subscribe()
    }
}

/// A debouncing watcher that decides when a set of files must be read.
#[derive(Default)]
pub struct FileWatcher {
    /// The versions that were last reported to the caller.
    reported: Option<FileVersions>,
    /// The versions seen by the previous poll.
    previous: Option<FileVersions>,
    /// When to report the files again even if they are unchanged.
    retry_at: Option<Instant>,
    timer: PollTimer,
}

impl FileWatcher {
    /// Waits until the files listed by `snapshot` must be read.
    ///
    /// Returns immediately on the first call, and afterwards when the files have changed or a retry from
    /// [`Self::schedule_retry`] is due.
    pub async fn next(&mut self, snapshot: impl Fn() -> FileVersions) -> ReloadReason {
        let mut is_requested = false;
        loop {
            // Taken first, so that a rename during the scan is noticed.
            let directories = self.directories();
            let current = snapshot();
            if is_requested {
                self.previous = Some(current.clone());
                self.retry_at = self.retry_at.map(|_| Instant::now());
            }

            if let Some(reason) = self.observe(current) {
                return reason;
            }

            is_requested = self.wait_for_scan(&directories).await;
        }
    }

    /// Returns the versions that made [`Self::next`] return last.
    pub fn reported(&self) -> &[(PathBuf, Option<Fingerprint>)] {
        self.reported.as_deref().unwrap_or_default()
    }

    /// Returns the current versions of the directories that hold a large set of files.
    fn directories(&self) -> FileVersions {
        let files = self.previous.iter().filter(|files| files.len() >= FILES_PER_POLL).flatten();
        let mut parents: Vec<_> = files.filter_map(|(path, _)| path.parent()).collect();
        parents.dedup();
        versions(parents.into_iter().map(Path::to_owned))
    }

    /// Waits until the files must be scanned again. Returns `true` if [`check_now`] requested that.
    async fn wait_for_scan(&mut self, directories: &FileVersions) -> bool {
        let unchanged = match &self.previous {
            Some(files) if self.previous == self.reported => files.len(),
            _ => 0,
        };

        let is_idle = self.previous == self.reported && self.retry_at.is_none();
        for _ in 0..=(unchanged / FILES_PER_POLL).min(MAX_IDLE_POLLS) {
            let delay = if is_idle { idle_delay() } else { POLL_INTERVAL };
            if self.timer.wait_for(delay).await {
                return true;
            }
            if self.is_retry_due() || directories.iter().any(|(path, version)| fingerprint(path) != *version) {
                break;
            }
        }

        false
    }

    fn is_retry_due(&self) -> bool {
        self.retry_at.is_some_and(|retry_at| Instant::now() >= retry_at)
    }

    /// Schedules another read of files that were unusable but may become usable without changing.
    pub fn schedule_retry(&mut self) {
        self.retry_at.get_or_insert_with(|| Instant::now() + RETRY_DELAY);
    }

    fn observe(&mut self, current: FileVersions) -> Option<ReloadReason> {
        let is_stable = self.previous.as_ref() == Some(&current);
        let is_new = self.reported.as_ref().is_none_or(|reported| is_stable && *reported != current);

        let is_due = is_stable && self.is_retry_due();
        let reason = if is_new { Some(ReloadReason::Changed) } else { is_due.then_some(ReloadReason::Retry) };
        if reason.is_some() {
            self.reported = Some(current.clone());
            self.retry_at = None;
        }

        self.previous = Some(current);
        reason
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(size: u64) -> FileVersions {
        let fingerprint = Fingerprint { device: 1, inode: 1, size, modified: (0, 0), changed: (0, 0) };
        vec![(PathBuf::from("file"), Some(fingerprint))]
    }

    #[test]
    fn waits_until_file_is_stable() {
        let mut watcher = FileWatcher::default();
        assert_eq!(watcher.observe(version(10)), Some(ReloadReason::Changed), "the first poll reports immediately");
        let reported = [20, 30, 40, 40, 40, 10, 10].map(|size| watcher.observe(version(size)).is_some());
        assert_eq!(reported, [false, false, false, true, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn request_skips_poll_interval_and_settling() {
        let timers = Timers::new();
        let mut watcher = FileWatcher { timer: timers.subscribe(), ..FileWatcher::default() };
        let start = Instant::now();
        let size = std::cell::Cell::new(1);
        let growing = || version(size.replace(size.get() + 1));
        watcher.next(growing).await;
        assert!(tokio::time::timeout(POLL_INTERVAL * 5, watcher.next(growing)).await.is_err(), "never stable");

        timers.check_now();
        assert_eq!(watcher.next(growing).await, ReloadReason::Changed);
        assert_eq!(start.elapsed(), POLL_INTERVAL * 5);
    }

    #[tokio::test(start_paused = true)]
    async fn check_finishes_when_watchers_wait_again() {
        let timers = Timers::new();
        let mut timer = timers.subscribe();
        drop(timers.subscribe());

        let check = timers.check_now();
        assert!(timer.wait().await);
        assert!(!check.0.is_closed(), "the files are being read");

        assert!(!timer.wait().await);
        assert!(check.0.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn scans_many_files_rarely_unless_directory_changes() {
        for (changes_directory, polls) in [(true, 2), (false, 26)] {
            let dir = tempfile::tempdir().unwrap();
            let size = std::cell::Cell::new(1);
            let files = || vec![(dir.path().join("file"), version(size.get())[0].1); 2000];
            let mut watcher = FileWatcher::default();
            let start = Instant::now();
            watcher.next(files).await;

            let change = async {
                tokio::time::sleep(POLL_INTERVAL / 2).await;
                size.set(2);
                if changes_directory {
                    std::fs::File::open(&dir).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
                }
            };

            tokio::join!(watcher.next(files), change);
            assert_eq!(start.elapsed(), POLL_INTERVAL * polls);
        }
    }

    #[tokio::test]
    async fn retries_unchanged_files_on_request() {
        let mut watcher = FileWatcher::default();
        let start = Instant::now();
        assert_eq!(watcher.next(|| version(1)).await, ReloadReason::Changed);

        watcher.schedule_retry();
        assert_eq!(watcher.next(|| version(1)).await, ReloadReason::Retry);
        assert!(start.elapsed() >= RETRY_DELAY);

        let result = tokio::time::timeout(RETRY_DELAY * 2, watcher.next(|| version(1))).await;
        assert!(result.is_err(), "no retry was scheduled");
    }
}
