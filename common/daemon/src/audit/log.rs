//! The way into a log, for every thread.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::health::LogHealth;
use super::output::{LogFile, count_lines};
use super::writer::{self, WriterMessage, LogDescription};

/// A thread hands over its lines at least this often.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// A thread hands over its lines at this many bytes.
pub const FLUSH_BYTES: usize = 64 * 1024;
/// How long a flush may take.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two tries to hand a flush to the writer.
const FLUSH_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Buffers on the way to the writer; beyond it a thread keeps its lines until the writer has caught up.
const QUEUE_CAPACITY: usize = 1024;
/// A thread that keeps more than this counts the log as not writable: a burst of one guest's lines is no reason to refuse
/// everybody's requests, a writer that stands still is.
const BACKLOG_THRESHOLD: usize = 1024 * 1024;
/// What a thread keeps at most; after that further lines are counted.
const MAX_BACKLOG: usize = 16 * 1024 * 1024;

/// A log that is open. Clones lead into the same one.
#[derive(Clone)]
pub struct AuditLog {
    sender: SyncSender<WriterMessage>,
    health: Arc<LogHealth>,
    lost: Arc<AtomicU64>,
    description: LogDescription,
}

/// Lines that a thread has yet to hand over.
#[derive(Default)]
pub struct RecordBuffer {
    bytes: Vec<u8>,
    /// When the first of them came.
    oldest: Option<Instant>,
    /// Bytes of the last hand-over: room for as many is made at once.
    capacity_hint: usize,
}

impl AuditLog {
    /// Opens a file for appending (0600) and starts its writer.
    ///
    /// # Errors
    /// When the file cannot be opened, or is none.
    pub fn open(path: &Path, description: LogDescription) -> io::Result<Self> {
        let lost = Arc::default();
        Self::start(LogFile::open(path, &lost)?, lost, description)
    }

    /// As [`Self::open`]; each line, a JSON object, also says which one it follows on, see [`super::verify`].
    ///
    /// # Errors
    /// When the file cannot be opened, or is none.
    pub fn open_chained(path: &Path, description: LogDescription) -> io::Result<Self> {
        let lost = Arc::default();
        Self::start(LogFile::open(path, &lost)?.chained(), lost, description)
    }

    fn start(output: LogFile, lost: Arc<AtomicU64>, description: LogDescription) -> io::Result<Self> {
        let health = Arc::clone(output.health());
        let (sender, receiver) = sync_channel(QUEUE_CAPACITY);
        let write = move || writer::run(output, description, &receiver);
        std::thread::Builder::new().name("audit".into()).spawn(write)?;
        Ok(Self { sender, health, lost, description })
    }

    /// Writes one line now. For programs that write seldom: whoever writes for every request has [`Lines`].
    pub fn record(&self, record: &impl Serialize) {
        let mut buffer = RecordBuffer::default();
        self.append(&mut buffer, true, |out| {
            serde_json::to_writer(&mut *out, record)?;
            out.push(b'\n');
            serde_json::Result::Ok(())
        });
        self.finish(buffer);
    }

    /// Hands over the last lines of somebody who writes no more. Those for which the writer has no room are counted as lost.
    pub fn finish(&self, mut buffer: RecordBuffer) {
        self.submit(&mut buffer);
        self.lost.fetch_add(count_lines(&buffer.bytes), Ordering::Relaxed);
    }

    /// Adds what `write` writes, which is one line or none, and hands over if it is time or has to be at once. Returns its length.
    pub fn append<E>(
        &self,
        buffer: &mut RecordBuffer,
        immediately: bool,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> usize {
        if buffer.bytes.is_empty() {
            buffer.bytes.reserve(buffer.capacity_hint);
        }
        let previous_len = buffer.bytes.len();
        if write(&mut buffer.bytes).is_err() {
            buffer.bytes.truncate(previous_len);
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        let written = buffer.bytes.len() - previous_len;
        let oldest = *buffer.oldest.get_or_insert_with(Instant::now);
        if immediately || buffer.bytes.len() >= FLUSH_BYTES || oldest.elapsed() >= FLUSH_INTERVAL {
            self.submit(buffer);
        }
        // The writer stands still. What is kept already says how that began.
        if buffer.bytes.len() > MAX_BACKLOG {
            buffer.bytes.truncate(previous_len);
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        written
    }

    /// Hands over this thread's lines if they are old enough. Each thread that writes calls it every [`FLUSH_EVERY`].
    pub fn tick(&self, buffer: &mut RecordBuffer) {
        if buffer.oldest.is_some_and(|oldest| oldest.elapsed() >= FLUSH_INTERVAL) {
            self.submit(buffer);
        }
        if self.health.is_newly_stalled() {
            let LogDescription { name, impact } = self.description;
            tracing::error!("a write to {name} does not return: {impact}; look at its disk");
        }
    }

    /// Hands over this thread's lines and waits until everything handed over so far is in the file. Gives the number of lines
    /// that could not be written and are held; `None`: the writer stands still.
    pub fn flush(&self, buffer: &mut RecordBuffer) -> Option<u64> {
        self.submit(buffer);
        let (done_tx, done_rx) = sync_channel(1);
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let mut message = WriterMessage::Flush(done_tx);
        // A writer that stands still leaves the queue full: then this must not wait for ever.
        while let Err(error) = self.sender.try_send(message) {
            match error {
                TrySendError::Full(unsent) if Instant::now() < deadline => message = unsent,
                _ => return None,
            }
            std::thread::sleep(FLUSH_RETRY_INTERVAL);
        }
        done_rx.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    }

    /// Whether it takes lines, and has room for those that are still to come.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.health.is_healthy() && self.health.space.problem().is_none()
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
    pub fn health(&self) -> &Arc<LogHealth> {
        &self.health
    }

    fn submit(&self, buffer: &mut RecordBuffer) {
        buffer.oldest = None;
        if buffer.bytes.is_empty() {
            return;
        }
        let bytes = std::mem::take(&mut buffer.bytes);
        buffer.capacity_hint = bytes.len().min(FLUSH_BYTES);
        match self.sender.try_send(WriterMessage::Lines(bytes)) {
            Ok(()) => {}
            Err(TrySendError::Full(WriterMessage::Lines(bytes))) => self.retain(buffer, bytes),
            Err(_) => {
                self.health.mark_overrun();
                self.lost.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Keeps lines because the writer is behind.
    fn retain(&self, buffer: &mut RecordBuffer, bytes: Vec<u8>) {
        if bytes.len() > BACKLOG_THRESHOLD {
            self.health.mark_overrun();
        }
        buffer.bytes = bytes;
        buffer.oldest = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DESCRIPTION: LogDescription = LogDescription { name: "a log", impact: "nothing happens" };

    #[test]
    fn flush_counts_unwritten_records() {
        let log = AuditLog::open(Path::new("/dev/full"), DESCRIPTION).expect("opened");
        log.record(&1);
        log.record(&2);
        assert_eq!(log.flush(&mut RecordBuffer::default()), Some(2));
        assert!(!log.is_writable() && log.lost() == 0);
    }

    #[test]
    fn full_backlog_drops_newest_records() {
        let (sender, _stalled_receiver) = sync_channel(0);
        let log = AuditLog { sender, health: Arc::default(), lost: Arc::default(), description: DESCRIPTION };
        let mut buffer = RecordBuffer::default();
        for number in 0..20 {
            let line = [vec![b'a' + number; MAX_BACKLOG / 16 - 1], vec![b'\n']].concat();
            log.append(&mut buffer, true, |out| {
                out.extend_from_slice(&line);
                Ok::<_, ()>(())
            });
        }
        assert_eq!((buffer.bytes.len(), buffer.bytes.first(), log.lost()), (MAX_BACKLOG, Some(&b'a'), 4));
        log.finish(buffer);
        assert_eq!(log.lost(), 20, "nobody will write them any more");
    }

    #[test]
    fn discards_and_counts_partial_record() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("log");
        let log = AuditLog::open(&path, DESCRIPTION).expect("opened");
        let mut buffer = RecordBuffer::default();
        let partial_write = |out: &mut Vec<u8>| {
            out.extend_from_slice(b"{half");
            Err(())
        };
        assert_eq!(log.append(&mut buffer, false, partial_write), 0);
        log.record(&3);
        assert_eq!((log.flush(&mut buffer), log.lost()), (Some(0), 1));
        assert_eq!(std::fs::read(&path).expect("a log"), b"3\n");
    }
}
