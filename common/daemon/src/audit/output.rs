//! An append-only log file that rotates itself, and tolerates external rotation, deletion and a full disk.

use std::fs::{File, FileType, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;
use nova_audit::LogRecord;

use super::backlog::Charge;
use super::chain::Chain;
use super::health::LogHealth;
use super::retention::{LogLimits, rotation_record, timestamp};
use super::rotation;
use crate::files::{self, FileError};

/// Interval between checks for free space and, while idle, for rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for expired files, and between attempts to rotate after a failure.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// Capacity in bytes that the buffer of pending lines keeps. A slow or full disk can grow it to the entire backlog.
const RETAINED_CAPACITY: usize = 256 * 1024;

/// An open log file and the lines that have not been written to it yet.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    /// Complete lines waiting to be written. The first one may be partially written.
    pending: Vec<u8>,
    /// Number of bytes of the first pending line that are already in the file.
    partial_len: usize,
    charges: Vec<Charge>,
    /// The part of [`LogHealth::lost`] that is in `discarded` records.
    logged_loss: u64,
    path_checked_at: Instant,
    space_checked_at: Instant,
    health: Arc<LogHealth>,
    chain: Option<Chain>,
    limits: LogLimits,
    /// Size of the open file in bytes, or `None` for a device.
    size: Option<u64>,
    maintained_at: Option<Instant>,
}

impl LogFile {
    /// Opens `path`, and creates it if necessary.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut output = Self {
            path: path.to_owned(),
            file: open(path)?,
            pending: Vec::new(),
            partial_len: 0,
            charges: Vec::new(),
            logged_loss: 0,
            path_checked_at: Instant::now(),
            space_checked_at: Instant::now(),
            health: Arc::default(),
            chain: None,
            limits: LogLimits { rotate_bytes: None, ..LogLimits::default() },
            size: None,
            maintained_at: None,
        };

        output.health.space.refresh(&output.file);
        output.terminate_torn_line()?;
        Ok(output)
    }

    /// Enables hash chaining for all subsequent lines, and rotation and retention, which are recorded in the chain.
    pub(super) fn chained(mut self, limits: LogLimits) -> Self {
        self.limits = limits;
        self.chain = Some(Chain::resume(&self.path, &mut self.pending));
        self
    }

    pub(super) fn health(&self) -> &Arc<LogHealth> {
        &self.health
    }

    /// Returns the number of lines that have not been fully written.
    pub(super) fn pending_lines(&self) -> u64 {
        count_lines(&self.pending)
    }

    pub(super) fn enqueue(&mut self, lines: &[u8]) {
        match &mut self.chain {
            Some(chain) => chain.link(lines, &mut self.pending),
            None => self.pending.extend_from_slice(lines),
        }
    }

    /// Keeps `charge` until the pending lines are in the file.
    pub(super) fn hold_until_written(&mut self, charge: Charge) {
        self.charges.push(charge);
    }

    /// Writes pending lines to the file currently at `path`. Lines that cannot be written stay pending for the next
    /// call.
    ///
    /// Returns the error if it differs from the previous one.
    pub(super) fn write(&mut self) -> Option<io::Error> {
        let is_idle = self.pending.is_empty() && self.unlogged_loss() == 0;
        if is_idle && self.path_checked_at.elapsed() < CHECK_INTERVAL {
            return None;
        }

        let health = Arc::clone(&self.health);
        let outcome = {
            let _timer = health.track_syscall();
            self.reopen_if_rotated()
        };

        let written = outcome.and_then(|()| self.write_pending()).and_then(|()| self.log_loss());
        if written.is_ok() && self.is_maintenance_due() {
            let _timer = health.track_syscall();
            health.record_maintenance(self.maintain());
        }

        if self.space_checked_at.elapsed() >= CHECK_INTERVAL {
            self.space_checked_at = Instant::now();
            let _timer = health.track_syscall();
            health.space.refresh(&self.file);
        }

        health.record_write(written)
    }

    fn unlogged_loss(&self) -> u64 {
        self.health.lost() - self.logged_loss
    }

    /// Writes a `discarded` record if one is due. It follows a successful write, so none pile up while writes fail.
    fn log_loss(&mut self) -> io::Result<()> {
        let count = self.unlogged_loss();
        if count == 0 {
            return Ok(());
        }

        self.enqueue_record(&LogRecord::Discarded { time: timestamp(SystemTime::now()), count })?;
        self.logged_loss += count;
        self.write_pending()
    }

    fn is_maintenance_due(&self) -> bool {
        let is_periodic = self.maintained_at.is_none_or(|at| at.elapsed() >= MAINTENANCE_INTERVAL);
        let is_enabled = self.size.is_some() && self.limits.rotate_bytes.is_some();
        is_enabled && (is_periodic || (self.is_full() && !self.health.has_maintenance_failed()))
    }

    fn is_full(&self) -> bool {
        self.size.zip(self.limits.rotate_bytes).is_some_and(|(size, limit)| size >= limit)
    }

    /// Rotates the log and deletes expired files. Nothing may be pending, so that files end between lines.
    fn maintain(&mut self) -> io::Result<()> {
        self.maintained_at = Some(Instant::now());
        let now = SystemTime::now();
        let is_due = self.is_full() || self.limits.is_due_by_age(&self.path, now);
        let rotated = if is_due { self.rotate(now) } else { Ok(()) };
        // Deleting files may be what lets the next rotation succeed.
        rotated.and(self.delete_expired(now))
    }

    fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        // After a power failure, the new file must not refer to lines that never reached the disk.
        self.file.sync_data()?;
        let rotated = rotation::rename(&self.path, now)?;
        self.enqueue_record(&rotation_record(&rotated, self.size.unwrap_or_default(), now))?;
        self.reopen()?;
        self.write_pending()
    }

    /// A crash after the sync leaves files whose deletion is recorded. The next process records and deletes them again.
    fn delete_expired(&mut self, now: SystemTime) -> io::Result<()> {
        for (path, record) in self.limits.expired(&self.path, now)? {
            self.reopen_if_rotated()?;
            self.enqueue_record(&record)?;
            self.write_pending()?;
            let _timer = self.health.track_syscall();
            self.file.sync_data()?;

            // The file that holds the record may be new.
            File::open(files::parent_dir(&path))?.sync_all()?;
            files::unless_missing(std::fs::remove_file(&path))?;
        }
        Ok(())
    }

    fn enqueue_record(&mut self, record: &LogRecord) -> io::Result<()> {
        self.enqueue(&[serde_json::to_vec(record)?, vec![b'\n']].concat());
        Ok(())
    }

    /// Reopens `path` if the open file has been renamed or removed.
    fn reopen_if_rotated(&mut self) -> io::Result<()> {
        self.path_checked_at = Instant::now();
        let current = self.file.metadata()?;
        if std::fs::metadata(&self.path).is_ok_and(|metadata| is_same_file(&metadata, &current)) {
            self.size = current.is_file().then_some(current.len());
            return Ok(());
        }

        self.reopen()?;
        tracing::info!(file = %self.path.display(), "log file was moved or removed; continuing in a new file");
        Ok(())
    }

    fn reopen(&mut self) -> io::Result<()> {
        self.file = open(&self.path)?;
        if self.pending.get(self.partial_len) == Some(&b'\n') {
            // The old file received the entire line except its line feed.
            self.advance(1);
        }

        // A line that was partially written to the old file is rewritten in full.
        if let (written @ 1.., Some(chain)) = (std::mem::take(&mut self.partial_len), &mut self.chain) {
            chain.cover_partial_write(written, &mut self.pending);
        }

        self.terminate_torn_line()
    }

    fn write_pending(&mut self) -> io::Result<()> {
        while !self.pending.is_empty() {
            let written = {
                let _timer = self.health.track_syscall();
                self.file.write(&self.pending[self.partial_len..])
            };
            match written {
                Ok(written) => self.advance(written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        self.pending.shrink_to(RETAINED_CAPACITY);
        self.charges = Vec::new();
        Ok(())
    }

    /// Advances by `written` bytes and discards the lines that are now fully written.
    fn advance(&mut self, written: usize) {
        self.size = self.size.map(|size| size + written as u64);
        self.partial_len += written;
        let complete_len =
            self.pending[..self.partial_len].iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
        self.pending.drain(..complete_len);
        self.partial_len -= complete_len;
    }

    /// Terminates a torn line left by a previous process (killed or out of disk space), so that the next record starts
    /// on its own line.
    fn terminate_torn_line(&mut self) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        self.size = metadata.is_file().then_some(metadata.len());
        if metadata.is_file() && !ends_with_newline(&self.path)? {
            self.pending.insert(0, b'\n');
        }
        Ok(())
    }
}

pub(super) fn count_lines(lines: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', lines).count() as u64
}

fn is_same_file(a: &Metadata, b: &Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}

fn open(path: &Path) -> io::Result<File> {
    if let Ok(metadata) = std::fs::metadata(path) {
        check_file_type(metadata.file_type())?;
    }

    // The path may have been replaced since the check, for example by a FIFO, so the open must not block.
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    let mode = if is_shared_with_group(path) { 0o640 } else { 0o600 };
    let file = OpenOptions::new().create(true).append(true).mode(mode).custom_flags(flags.bits()).open(path)?;
    let kind = file.metadata()?.file_type();
    check_file_type(kind)?;

    if kind.is_file() {
        exclude_other_writers(&file)?;
    }

    // Clear `O_NONBLOCK`. Writes to a device may block, which `LogHealth` detects.
    fcntl(&file, FcntlArg::F_SETFL(OFlag::O_APPEND))?;
    Ok(file)
}

/// Returns whether the log's directory is setgid. The kernel then gives new files the directory's group, so the daemon
/// need not be a member, which would let it read the logs of other daemons.
fn is_shared_with_group(path: &Path) -> bool {
    let path = rotation::resolve(path);
    std::fs::metadata(files::parent_dir(&path)).is_ok_and(|dir| dir.mode() & libc::S_ISGID != 0)
}

/// Locks `file` until it is closed. It stays unlocked if a reader has locked it, or its file system has no locks.
///
/// A reader must not keep the writer out. Any reader can take an exclusive flock(2), but a write lock of fcntl(2)
/// requires write access.
fn exclude_other_writers(file: &File) -> io::Result<()> {
    let write_lock = whole_file_lock(libc::F_WRLCK)?;
    if fcntl(file, FcntlArg::F_OFD_SETLK(&write_lock)).is_ok() {
        return Ok(());
    }

    // Only a write lock conflicts with a read lock.
    let mut conflict = whole_file_lock(libc::F_RDLCK)?;
    let has_locks = fcntl(file, FcntlArg::F_OFD_GETLK(&mut conflict)).is_ok();
    if has_locks && conflict.l_type == write_lock.l_type {
        return Err(io::Error::other("locked by another process; each instance needs a log of its own"));
    }

    Ok(())
}

fn whole_file_lock(kind: libc::c_int) -> io::Result<libc::flock> {
    let l_type = kind.try_into().map_err(io::Error::other)?;
    Ok(libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 })
}

/// Checks that a log may be written to a file of this type. Pipes and sockets are rejected because they store nothing
/// and block on their reader.
///
/// # Errors
/// Returns `InvalidInput` unless `kind` is a regular file or a character device.
pub fn check_file_type(kind: FileType) -> io::Result<()> {
    if kind.is_file() || kind.is_char_device() {
        return Ok(());
    }
    Err(FileError::NotRegular(files::describe_type(kind)).into())
}

fn ends_with_newline(path: &Path) -> io::Result<bool> {
    let mut file = files::open(path)?;
    if file.metadata()?.len() == 0 {
        return Ok(true);
    }

    file.seek(SeekFrom::End(-1))?;
    let mut last = [0];
    file.read_exact(&mut last)?;
    Ok(last == *b"\n")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use nova_testkit::wait_until;

    use super::*;

    fn append(output: &mut LogFile, lines: &[u8]) {
        output.enqueue(lines);
        assert!(output.write().is_none());
    }

    fn append_and_read(path: &Path, lines: &[u8]) -> Vec<u8> {
        append(&mut LogFile::open(path).unwrap(), lines);
        fs::read(path).unwrap()
    }

    #[test]
    fn terminates_torn_line_on_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        assert_eq!(append_and_read(&path, b"{1}\n"), b"{1}\n");
        fs::write(&path, b"{1}\n{2").unwrap();
        assert_eq!(append_and_read(&path, b"{3}\n"), b"{1}\n{2\n{3}\n");
        assert_eq!(append_and_read(&path, b"{4}\n"), b"{1}\n{2\n{3}\n{4}\n");
    }

    #[test]
    fn rejects_locked_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let first = LogFile::open(&path).unwrap();
        let error = LogFile::open(&path).err().unwrap().to_string();
        assert!(error.contains("each instance needs a log of its own"), "{error}");
        drop(first);
        assert!(LogFile::open(&path).is_ok());
    }

    #[test]
    fn reader_cannot_lock_out_writer() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let reader = File::open(&log).unwrap();
        reader.lock().unwrap();
        fcntl(&reader, FcntlArg::F_OFD_SETLK(&whole_file_lock(libc::F_RDLCK).unwrap())).unwrap();

        assert_eq!(append_and_read(log.path(), b"{1}\n"), b"{1}\n");
    }

    #[test]
    fn shares_log_only_in_setgid_dir() {
        for (dir_mode, expected) in [(0o750, 0o600), (0o2750, 0o640)] {
            let dir = tempfile::tempdir().unwrap();
            fs::set_permissions(&dir, fs::Permissions::from_mode(dir_mode)).unwrap();
            let path = dir.path().join("audit.jsonl");
            LogFile::open(&path).unwrap().rotate(SystemTime::now()).unwrap();

            for file in [&path, &rotation::rotations(&path)[0]] {
                assert_eq!(file.metadata().unwrap().mode() & 0o7777, expected);
            }
        }
    }

    #[test]
    fn reopens_moved_or_removed_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let moved = dir.path().join("audit.1");
        let mut output = LogFile::open(&path).unwrap();
        append(&mut output, b"{1}\n");
        fs::rename(&path, &moved).unwrap();
        append(&mut output, b"{2}\n");
        assert_eq!((fs::read(&moved).unwrap(), fs::read(&path).unwrap()), (b"{1}\n".into(), b"{2}\n".into()));

        fs::remove_file(&path).unwrap();
        append(&mut output, b"{3}\n");
        assert_eq!(fs::read(&path).unwrap(), b"{3}\n");

        fs::rename(&path, &moved).unwrap();
        fs::write(&path, b"{external writer").unwrap();
        append(&mut output, b"{4}\n");
        assert_eq!(fs::read(&path).unwrap(), b"{external writer\n{4}\n");
    }

    #[test]
    fn retains_lines_while_reopen_fails() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("logs");
        fs::create_dir(&dir).unwrap();
        let path = dir.join("audit.jsonl");
        let mut output = LogFile::open(&path).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        output.enqueue(b"{1}\n");
        assert!(output.write().is_some_and(|error| error.to_string().contains("No such file")));
        assert!(!output.health().is_healthy() && output.pending_lines() == 1);
        assert!(output.write().is_none(), "a repeated error is reported once");

        fs::create_dir(&dir).unwrap();
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(output.write().is_some_and(|error| error.to_string().contains("a pipe, not a regular file")));

        fs::remove_file(&path).unwrap();
        assert!(output.write().is_none());
        assert!(output.health().is_healthy());
        assert_eq!(fs::read(&path).unwrap(), b"{1}\n");
    }

    #[test]
    fn frees_written_backlog() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut output = LogFile::open(log.path()).unwrap();

        append(&mut output, &b"{1}\n".repeat(RETAINED_CAPACITY));
        assert!(output.pending.capacity() <= RETAINED_CAPACITY);
    }

    #[test]
    fn rewrites_partial_line_after_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let mut output = LogFile::open(&path).unwrap();
        output.enqueue(b"{1}\n{22}\n");

        // Simulate a short write to a full disk.
        output.advance(6);
        assert_eq!((output.partial_len, output.pending_lines()), (2, 1));

        fs::remove_file(&path).unwrap();
        assert!(output.write().is_none());
        assert_eq!(fs::read(&path).unwrap(), b"{22}\n");

        output.enqueue(b"{3}\n{4}\n");
        output.advance(3);
        fs::remove_file(&path).unwrap();
        assert!(output.write().is_none());
        assert_eq!(fs::read(&path).unwrap(), b"{4}\n", "the first line is in the old file");
    }

    #[test]
    fn chain_survives_rotation_on_a_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["audit.3", "audit.2", "audit.1", "audit"].map(|name| dir.path().join(name));
        fs::write(&files[3], b"{\"a\":").unwrap();
        let mut output = LogFile::open(&files[3]).unwrap().chained(LogLimits::default());
        output.enqueue(b"{\"a\":1}\n{\"a\":2}\n");

        // The disk takes nothing, then part of a line, then whole lines and part of the next one.
        for (rotated, written) in files.iter().zip([0, 5, 400]) {
            output.file.write_all(&output.pending[..written]).unwrap();
            output.advance(written);
            fs::rename(&files[3], rotated).unwrap();
            output.reopen_if_rotated().unwrap();
        }

        assert!(output.write().is_none());
        let report = crate::audit::chain::verify(&files, None).unwrap();
        assert!(report.faults.is_empty() && (report.torn.len(), report.lines) == (3, 5), "{report:?}");
    }

    #[test]
    fn detects_stall_and_recovery() {
        let dir = tempfile::tempdir().unwrap();
        let (mut reader, writer) = std::io::pipe().unwrap();
        let mut output = LogFile::open(&dir.path().join("audit.jsonl")).unwrap();
        let health = Arc::clone(output.health());
        output.file = File::from(std::os::fd::OwnedFd::from(writer));

        // More than the pipe's capacity, so the write blocks until the reader drains it.
        let line = [vec![b'x'; 255], vec![b'\n']].concat();
        let data = line.repeat(4096);
        output.enqueue(&data);
        let writer_thread = std::thread::spawn(move || output.write_pending().map(|()| output));
        wait_until("the stall to be detected", || !health.is_healthy());
        assert!(health.problem().is_some_and(|error| error.to_string().contains("has stalled")));
        assert!(health.is_newly_stalled() && !health.is_newly_stalled(), "a stall is reported once");

        let mut content = vec![0; data.len()];
        reader.read_exact(&mut content).unwrap();
        let output = writer_thread.join().unwrap().unwrap();
        wait_until("the log to recover", || health.is_healthy());
        assert!(content == data && output.pending_lines() == 0);
    }
}
