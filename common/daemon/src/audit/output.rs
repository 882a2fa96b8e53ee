//! A file that is only appended to, under a path that others may move, remove or fill.

use std::fs::{File, FileType, Metadata, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::chain::Chain;
use super::health::LogHealth;
use crate::files;

/// Most bytes that are held while the disk refuses them: denials are recorded until then, and after that counted.
const MAX_PENDING_BYTES: usize = 64 * 1024 * 1024;
/// With nothing to write, the path is looked at this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The file, and what it has yet to take.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    /// Whole lines. The file may have the first bytes of the first one already.
    pending: Vec<u8>,
    /// How many bytes of the first line the file has.
    partial_len: usize,
    path_checked_at: Instant,
    /// When the free space was looked at.
    space_checked_at: Instant,
    lost: Arc<AtomicU64>,
    health: Arc<LogHealth>,
    chain: Option<Chain>,
}

impl LogFile {
    /// Opens a file (0600). `lost` counts the lines that it could not take.
    pub(super) fn open(path: &Path, lost: &Arc<AtomicU64>) -> io::Result<Self> {
        let (path, file, lost, now) = (path.to_owned(), open(path)?, Arc::clone(lost), Instant::now());
        let (pending, health) = (Vec::new(), Arc::default());
        let mut output = Self { path, file, pending, partial_len: 0, path_checked_at: now, space_checked_at: now, lost, health, chain: None };
        output.health.space.refresh(&output.file);
        output.terminate_torn_line()?;
        Ok(output)
    }

    /// From now on each line says which one it follows on.
    pub(super) fn chained(mut self) -> Self {
        self.chain = Some(Chain::resume(&self.path, &mut self.pending));
        self
    }

    pub(super) fn health(&self) -> &Arc<LogHealth> {
        &self.health
    }

    /// Lines that are not in the file.
    pub(super) fn pending_lines(&self) -> u64 {
        count_lines(&self.pending)
    }

    pub(super) fn enqueue(&mut self, lines: &[u8]) {
        if self.pending.len() + lines.len() > MAX_PENDING_BYTES {
            return self.count_lost(count_lines(lines));
        }
        match &mut self.chain {
            Some(chain) => chain.link(lines, &mut self.pending),
            None => self.pending.extend_from_slice(lines),
        }
    }

    pub(super) fn count_lost(&self, lines: u64) {
        self.lost.fetch_add(lines, Ordering::Relaxed);
    }

    /// Writes what is held, to the file that is at the path now; what a full disk refuses stays held and is tried again. The
    /// problem, if there is a new one.
    pub(super) fn write(&mut self) -> Option<String> {
        if self.pending.is_empty() && self.path_checked_at.elapsed() < CHECK_INTERVAL {
            return None;
        }
        let health = Arc::clone(&self.health);
        let outcome = {
            let _timer = health.track_syscall();
            self.reopen_if_rotated()
        };
        let written = outcome.and_then(|()| self.write_pending());
        if self.space_checked_at.elapsed() >= CHECK_INTERVAL {
            self.space_checked_at = Instant::now();
            let _timer = health.track_syscall();
            health.space.refresh(&self.file);
        }
        health.record_write(written)
    }

    /// Goes on in a new file when ours is no longer the one at the path: it was moved away or removed.
    fn reopen_if_rotated(&mut self) -> io::Result<()> {
        self.path_checked_at = Instant::now();
        let current = self.file.metadata()?;
        if std::fs::metadata(&self.path).is_ok_and(|metadata| is_same_file(&metadata, &current)) {
            return Ok(());
        }
        self.file = open(&self.path)?;
        if self.pending.get(self.partial_len) == Some(&b'\n') {
            // The old file has all of the line but its end.
            self.advance(1);
        }
        // A line that only began in the old file has to be whole in this one.
        if let (written @ 1.., Some(chain)) = (std::mem::take(&mut self.partial_len), &mut self.chain) {
            chain.cover_partial_write(written, &mut self.pending);
        }
        tracing::info!(file = %self.path.display(), "the log was moved or removed: it goes on in a new file");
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
        Ok(())
    }

    /// Forgets the lines that are whole in the file.
    fn advance(&mut self, written: usize) {
        self.partial_len += written;
        let complete_len = self.pending[..self.partial_len].iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
        self.pending.drain(..complete_len);
        self.partial_len -= complete_len;
    }

    /// Ends a line that an earlier process could not finish, on a full disk or killed: the next one begins on its own.
    fn terminate_torn_line(&mut self) -> io::Result<()> {
        if self.file.metadata()?.is_file() && !ends_with_newline(&self.path)? {
            self.pending.insert(0, b'\n');
        }
        Ok(())
    }
}

pub(super) fn count_lines(lines: &[u8]) -> u64 {
    lines.iter().filter(|byte| **byte == b'\n').count() as u64
}

fn is_same_file(a: &Metadata, b: &Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}

fn open(path: &Path) -> io::Result<File> {
    if let Ok(metadata) = std::fs::metadata(path) {
        check_file_type(metadata.file_type())?;
    }
    // Something else may have come there in the meantime: opening it must not wait.
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    let file = OpenOptions::new().create(true).append(true).mode(0o600).custom_flags(flags.bits()).open(path)?;
    let kind = file.metadata()?.file_type();
    check_file_type(kind)?;
    // Held with the file, however the process ends. Where files cannot be locked, nobody is kept out.
    if kind.is_file() && matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(io::Error::other("another process writes to it; each instance needs a log of its own"));
    }
    // A device may make a write wait, which is watched.
    fcntl(&file, FcntlArg::F_SETFL(OFlag::O_APPEND))?;
    Ok(file)
}

/// Whether a log may be written to what is at a path: a pipe or a socket keeps nothing, and waits for its reader.
///
/// # Errors
/// What is there instead.
pub fn check_file_type(kind: FileType) -> io::Result<()> {
    if kind.is_file() || kind.is_char_device() {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, format!("it is {}, not a regular file", files::describe_type(kind))))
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

    use super::*;

    fn append_and_read(path: &Path, lines: &[u8]) -> Vec<u8> {
        let mut output = LogFile::open(path, &Arc::default()).expect("opened");
        output.enqueue(lines);
        assert_eq!(output.write(), None);
        fs::read(path).expect("a log")
    }

    #[test]
    fn terminates_torn_line_on_open() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("audit.jsonl");
        assert_eq!(append_and_read(&path, b"{1}\n"), b"{1}\n");
        fs::write(&path, b"{1}\n{2").expect("half a line");
        assert_eq!(append_and_read(&path, b"{3}\n"), b"{1}\n{2\n{3}\n");
        assert_eq!(append_and_read(&path, b"{4}\n"), b"{1}\n{2\n{3}\n{4}\n");
    }

    #[test]
    fn rejects_locked_log() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("audit.jsonl");
        let first = LogFile::open(&path, &Arc::default()).expect("opened");
        let error = LogFile::open(&path, &Arc::default()).err().expect("refused").to_string();
        assert!(error.contains("each instance needs a log of its own"), "{error}");
        drop(first);
        assert!(LogFile::open(&path, &Arc::default()).is_ok());
    }

    #[test]
    fn reopens_moved_or_removed_log() {
        let dir = tempfile::tempdir().expect("a folder");
        let (path, moved) = (dir.path().join("audit.jsonl"), dir.path().join("audit.1"));
        let mut output = LogFile::open(&path, &Arc::default()).expect("opened");
        output.enqueue(b"{1}\n");
        assert_eq!(output.write(), None);
        fs::rename(&path, &moved).expect("moved");
        output.enqueue(b"{2}\n");
        assert_eq!(output.write(), None);
        assert_eq!(
            (fs::read(&moved).expect("the old"), fs::read(&path).expect("the new")),
            (b"{1}\n".into(), b"{2}\n".into())
        );
        fs::remove_file(&path).expect("removed");
        output.enqueue(b"{3}\n");
        assert_eq!(output.write(), None);
        assert_eq!(fs::read(&path).expect("the third"), b"{3}\n");
        fs::rename(&path, &moved).expect("moved");
        fs::write(&path, b"{made by another").expect("written");
        output.enqueue(b"{4}\n");
        assert_eq!(output.write(), None);
        assert_eq!(fs::read(&path).expect("the fourth"), b"{made by another\n{4}\n");
    }

    #[test]
    fn retains_lines_while_reopen_fails() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path().join("logs");
        fs::create_dir(&dir).expect("a folder");
        let path = dir.join("audit.jsonl");
        let mut output = LogFile::open(&path, &Arc::default()).expect("opened");
        fs::remove_dir_all(&dir).expect("removed");
        output.enqueue(b"{1}\n");
        assert!(output.write().is_some_and(|problem| problem.contains("No such file")));
        assert!(!output.health().is_healthy() && output.pending_lines() == 1);
        assert_eq!(output.write(), None, "it is said once");
        fs::create_dir(&dir).expect("a folder");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
        assert!(output.write().is_some_and(|problem| problem.contains("a pipe, not a regular file")));
        fs::remove_file(&path).expect("removed");
        assert_eq!(output.write(), None);
        assert!(output.health().is_healthy());
        assert_eq!(fs::read(&path).expect("a log"), b"{1}\n");
    }

    #[test]
    fn rewrites_partial_line_after_rotation() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("audit.jsonl");
        let mut output = LogFile::open(&path, &Arc::default()).expect("opened");
        output.enqueue(b"{1}\n{22}\n");
        // What a full disk took of it.
        output.advance(6);
        assert_eq!((output.partial_len, output.pending_lines()), (2, 1));
        fs::remove_file(&path).expect("moved away");
        assert_eq!(output.write(), None);
        assert_eq!(fs::read(&path).expect("a log"), b"{22}\n");
        output.enqueue(b"{3}\n{4}\n");
        output.advance(3);
        fs::remove_file(&path).expect("moved away");
        assert_eq!(output.write(), None);
        assert_eq!(fs::read(&path).expect("a log"), b"{4}\n", "the old file has the other one");
    }

    #[test]
    fn chain_survives_rotation_on_a_full_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = ["audit.3", "audit.2", "audit.1", "audit"].map(|name| dir.path().join(name));
        fs::write(&files[3], b"{\"a\":").expect("a torn line");
        let mut output = LogFile::open(&files[3], &Arc::default()).expect("opened").chained();
        output.enqueue(b"{\"a\":1}\n{\"a\":2}\n");
        // The disk takes nothing, then part of a line, then whole lines and part of the next one.
        for (rotated, written) in files.iter().zip([0, 5, 400]) {
            output.file.write_all(&output.pending[..written]).expect("written");
            output.advance(written);
            fs::rename(&files[3], rotated).expect("rotated");
            output.reopen_if_rotated().expect("reopened");
        }
        assert_eq!(output.write(), None);
        let report = crate::audit::verify(&files, None).expect("readable");
        assert!(report.faults.is_empty() && (report.torn.len(), report.lines) == (3, 5), "{report:?}");
    }

    #[test]
    fn detects_stall_and_recovery() {
        let dir = tempfile::tempdir().expect("a folder");
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let mut output = LogFile::open(&dir.path().join("audit.jsonl"), &Arc::default()).expect("opened");
        let health = Arc::clone(output.health());
        output.file = File::from(std::os::fd::OwnedFd::from(writer));
        // More than a pipe holds whose reader stands still.
        let line = [vec![b'x'; 255], vec![b'\n']].concat();
        let data = line.repeat(4096);
        output.enqueue(&data);
        let writer_thread = std::thread::spawn(move || output.write_pending().map(|()| output));
        let wait_for_health = |healthy: bool| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while health.is_healthy() != healthy {
                assert!(Instant::now() < deadline, "never {healthy}");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        wait_for_health(false);
        assert!(health.problem().is_some_and(|problem| problem.contains("does not return")));
        assert!(health.is_newly_stalled() && !health.is_newly_stalled(), "it is told once");
        let mut content = vec![0; data.len()];
        reader.read_exact(&mut content).expect("all of it");
        let output = writer_thread.join().expect("no panic").expect("written");
        wait_for_health(true);
        assert!(content == data && output.pending_lines() == 0);
    }
}
