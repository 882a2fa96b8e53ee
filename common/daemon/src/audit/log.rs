//! The way into a log, for every thread.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::health::Health;
use super::output::{Output, count_lines};
use super::writer::{self, Message, Purpose};

/// A thread hands over its lines at least this often.
pub const FLUSH_EVERY: Duration = Duration::from_millis(100);
/// A thread hands over its lines at this many bytes.
pub const FLUSH_BYTES: usize = 64 * 1024;
/// How long a flush may take.
const FLUSH_TIME: Duration = Duration::from_secs(5);
/// Pause between two tries to hand a flush to the writer.
const FLUSH_LOOK: Duration = Duration::from_millis(10);
/// Buffers on the way to the writer; beyond it a thread keeps its lines until the writer has caught up.
const QUEUE: usize = 1024;
/// A thread that keeps more than this counts the log as not writable: a burst of one guest's lines is no reason to refuse
/// everybody's requests, a writer that stands still is.
const BEHIND: usize = 1024 * 1024;
/// What a thread keeps at most; after that further lines are counted.
const KEPT_MAX: usize = 16 * 1024 * 1024;

/// A log that is open. Clones lead into the same one.
#[derive(Clone)]
pub struct Log {
    to_writer: SyncSender<Message>,
    health: Arc<Health>,
    lost: Arc<AtomicU64>,
    purpose: Purpose,
}

/// Lines that a thread has yet to hand over.
#[derive(Default)]
pub struct Lines {
    bytes: Vec<u8>,
    /// When the first of them came.
    since: Option<Instant>,
    /// Bytes of the last hand-over: room for as many is made at once.
    usual: usize,
}

impl Log {
    /// Opens a file for appending (0600) and starts its writer.
    ///
    /// # Errors
    /// When the file cannot be opened, or is none.
    pub fn open(path: &Path, purpose: Purpose) -> io::Result<Self> {
        let lost = Arc::default();
        Self::start(Output::open(path, &lost)?, lost, purpose)
    }

    /// As [`Self::open`]; each line, a JSON object, also says which one it follows on, see [`super::verify`].
    ///
    /// # Errors
    /// When the file cannot be opened, or is none.
    pub fn open_chained(path: &Path, purpose: Purpose) -> io::Result<Self> {
        let lost = Arc::default();
        Self::start(Output::open(path, &lost)?.chained(), lost, purpose)
    }

    fn start(output: Output, lost: Arc<AtomicU64>, purpose: Purpose) -> io::Result<Self> {
        let health = Arc::clone(output.health());
        let (to_writer, from_threads) = sync_channel(QUEUE);
        let write = move || writer::run(output, purpose, &from_threads);
        std::thread::Builder::new().name("audit".into()).spawn(write)?;
        Ok(Self { to_writer, health, lost, purpose })
    }

    /// Writes one line now. For programs that write seldom: whoever writes for every request has [`Lines`].
    pub fn record(&self, line: &impl Serialize) {
        let mut lines = Lines::default();
        self.append(&mut lines, true, |to| {
            serde_json::to_writer(&mut *to, line)?;
            to.push(b'\n');
            serde_json::Result::Ok(())
        });
        self.finish(lines);
    }

    /// Hands over the last lines of somebody who writes no more. Those for which the writer has no room are counted as lost.
    pub fn finish(&self, mut lines: Lines) {
        self.hand_over(&mut lines);
        self.lost.fetch_add(count_lines(&lines.bytes), Ordering::Relaxed);
    }

    /// Adds what `write` writes, which is one line or none, and hands over if it is time or has to be at once. Returns its length.
    pub fn append<E>(
        &self,
        lines: &mut Lines,
        at_once: bool,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> usize {
        if lines.bytes.is_empty() {
            lines.bytes.reserve(lines.usual);
        }
        let before = lines.bytes.len();
        if write(&mut lines.bytes).is_err() {
            lines.bytes.truncate(before);
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        let written = lines.bytes.len() - before;
        let since = *lines.since.get_or_insert_with(Instant::now);
        if at_once || lines.bytes.len() >= FLUSH_BYTES || since.elapsed() >= FLUSH_EVERY {
            self.hand_over(lines);
        }
        // The writer stands still. What is kept already says how that began.
        if lines.bytes.len() > KEPT_MAX {
            lines.bytes.truncate(before);
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        written
    }

    /// Hands over this thread's lines if they are old enough. Each thread that writes calls it every [`FLUSH_EVERY`].
    pub fn tick(&self, lines: &mut Lines) {
        if lines.since.is_some_and(|since| since.elapsed() >= FLUSH_EVERY) {
            self.hand_over(lines);
        }
        if self.health.is_newly_stuck() {
            let Purpose { name, while_it_fails } = self.purpose;
            tracing::error!("a write to {name} does not return: {while_it_fails}; look at its disk");
        }
    }

    /// Hands over this thread's lines and waits until everything handed over so far is in the file. Gives the number of lines
    /// that could not be written and are held; `None`: the writer stands still.
    pub fn flush(&self, lines: &mut Lines) -> Option<u64> {
        self.hand_over(lines);
        let (done, wait) = sync_channel(1);
        let until = Instant::now() + FLUSH_TIME;
        let mut message = Message::Flush(done);
        // A writer that stands still leaves the queue full: then this must not wait for ever.
        while let Err(refused) = self.to_writer.try_send(message) {
            match refused {
                TrySendError::Full(back) if Instant::now() < until => message = back,
                _ => return None,
            }
            std::thread::sleep(FLUSH_LOOK);
        }
        wait.recv_timeout(until.saturating_duration_since(Instant::now())).ok()
    }

    /// Whether it takes lines, and has room for those that are still to come.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.health.is_good() && self.health.space.problem().is_none()
    }

    /// What keeps it from being written, for people.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.health.problem().or_else(|| self.health.space.problem())
    }

    /// What an operator should know before it can no longer be written.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        self.health.space.warning()
    }

    /// Lines that could not be written since the start.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// The state of the log, which its writer keeps up to date.
    #[must_use]
    pub fn health(&self) -> &Arc<Health> {
        &self.health
    }

    fn hand_over(&self, lines: &mut Lines) {
        lines.since = None;
        if lines.bytes.is_empty() {
            return;
        }
        let bytes = std::mem::take(&mut lines.bytes);
        lines.usual = bytes.len().min(FLUSH_BYTES);
        match self.to_writer.try_send(Message::Lines(bytes)) {
            Ok(()) => {}
            Err(TrySendError::Full(Message::Lines(bytes))) => self.keep(lines, bytes),
            Err(_) => {
                self.health.overrun();
                self.lost.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Keeps lines because the writer is behind.
    fn keep(&self, lines: &mut Lines, bytes: Vec<u8>) {
        if bytes.len() > BEHIND {
            self.health.overrun();
        }
        lines.bytes = bytes;
        lines.since = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PURPOSE: Purpose = Purpose { name: "a log", while_it_fails: "nothing happens" };

    #[test]
    fn a_flush_tells_how_many_lines_a_full_disk_refused() {
        let log = Log::open(Path::new("/dev/full"), PURPOSE).expect("opened");
        log.record(&1);
        log.record(&2);
        assert_eq!(log.flush(&mut Lines::default()), Some(2));
        assert!(!log.is_writable() && log.lost() == 0);
    }

    #[test]
    fn a_thread_that_can_keep_no_more_loses_what_comes_and_nothing_that_it_has() {
        let (to_writer, _stands_still) = sync_channel(0);
        let log = Log { to_writer, health: Arc::default(), lost: Arc::default(), purpose: PURPOSE };
        let mut lines = Lines::default();
        for number in 0..20 {
            let line = [vec![b'a' + number; KEPT_MAX / 16 - 1], vec![b'\n']].concat();
            log.append(&mut lines, true, |to| {
                to.extend_from_slice(&line);
                Ok::<_, ()>(())
            });
        }
        assert_eq!((lines.bytes.len(), lines.bytes.first(), log.lost()), (KEPT_MAX, Some(&b'a'), 4));
        log.finish(lines);
        assert_eq!(log.lost(), 20, "nobody will write them any more");
    }

    #[test]
    fn a_line_that_cannot_be_made_leaves_nothing_half_written_and_is_counted() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("log");
        let log = Log::open(&path, PURPOSE).expect("opened");
        let mut lines = Lines::default();
        let half = |to: &mut Vec<u8>| {
            to.extend_from_slice(b"{half");
            Err(())
        };
        assert_eq!(log.append(&mut lines, false, half), 0);
        log.record(&3);
        assert_eq!((log.flush(&mut lines), log.lost()), (Some(0), 1));
        assert_eq!(std::fs::read(&path).expect("a log"), b"3\n");
    }
}
