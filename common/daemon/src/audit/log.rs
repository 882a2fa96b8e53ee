//! The producer side of an audit log.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use nova_proto::admin::{Problem, ProblemCode};
use serde::Serialize;

use super::health::LogHealth;
use super::output::{LogFile, count_lines};
use super::retention::LogLimits;
use super::writer::{self, LogDescription, WriterMessage};

/// Maximum time that a record stays in a thread's buffer.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// Buffer size at which a thread submits its records, in bytes.
const FLUSH_BYTES: usize = 64 * 1024;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to enqueue a flush request.
const FLUSH_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Capacity of the writer's queue, in batches. When it is full, threads keep their records until the writer catches up.
const QUEUE_CAPACITY: usize = 1024;
/// Per-thread backlog, in bytes, above which the log is reported as not writable. Sized so that a stalled writer trips
/// it, but a burst from one guest does not deny everyone's requests.
const BACKLOG_THRESHOLD: usize = 1024 * 1024;
/// Maximum per-thread backlog, in bytes. Further records are dropped and counted as lost.
const MAX_BACKLOG: usize = 16 * 1024 * 1024;

/// A handle to an open audit log. Clones share the same writer.
#[derive(Clone)]
pub struct AuditLog {
    sender: SyncSender<WriterMessage>,
    health: Arc<LogHealth>,
    description: LogDescription,
}

/// A per-thread buffer of records that have not been submitted to the writer yet.
#[derive(Default)]
pub struct RecordBuffer {
    bytes: Vec<u8>,
    /// Size of the previous batch, used to preallocate the next one.
    capacity_hint: usize,
}

impl AuditLog {
    /// Opens `path` for appending and starts the writer thread. New files have mode 0600, or 0640 in a setgid directory.
    ///
    /// # Errors
    /// Fails if the path cannot be opened or has an unsupported file type.
    pub fn open(path: &Path, description: LogDescription) -> io::Result<Self> {
        Self::start(LogFile::open(path)?, description)
    }

    /// Like [`Self::open`], but adds the hash of the previous record to each record, which must be a JSON object. See
    /// [`super::verify_log`]. The writer also enforces `limits`.
    pub fn open_chained(path: &Path, limits: LogLimits, description: LogDescription) -> io::Result<Self> {
        Self::start(LogFile::open(path)?.chained(limits), description)
    }

    fn start(output: LogFile, description: LogDescription) -> io::Result<Self> {
        let health = Arc::clone(output.health());
        let (sender, receiver) = sync_channel(QUEUE_CAPACITY);
        let write = move || writer::run(output, description, &receiver);
        std::thread::Builder::new().name("audit".into()).spawn(write)?;
        Ok(Self { sender, health, description })
    }

    /// Submits one record immediately. Threads that log every request should batch with a [`RecordBuffer`] instead.
    pub fn record(&self, record: &impl Serialize) {
        let mut buffer = RecordBuffer::default();
        self.append(&mut buffer, true, |out| {
            serde_json::to_writer(&mut *out, record)?;
            out.push(b'\n');
            serde_json::Result::Ok(())
        });
        self.finish(buffer);
    }

    /// Submits the remaining records of a buffer that is being discarded. If the writer's queue is full, they are
    /// counted as lost.
    pub fn finish(&self, mut buffer: RecordBuffer) {
        self.submit(&mut buffer);
        self.health.count_lost(count_lines(&buffer.bytes));
    }

    /// Appends the output of `write` (one line or nothing) to `buffer` and returns its length.
    ///
    /// The buffer is submitted if `immediately` is set or it is full, and otherwise by the next [`Self::tick`].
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
            self.health.count_lost(1);
        }

        let written = buffer.bytes.len() - previous_len;
        if immediately || buffer.bytes.len() >= FLUSH_BYTES {
            self.submit(buffer);
        }

        // The writer has stalled. Drop the newest record, since the older ones show how the stall began.
        if buffer.bytes.len() > MAX_BACKLOG {
            buffer.bytes.truncate(previous_len);
            self.health.count_lost(1);
        }

        written
    }

    /// Submits `buffer` and reports a stalled writer. Each producer thread calls this every [`FLUSH_INTERVAL`].
    pub fn tick(&self, buffer: &mut RecordBuffer) {
        self.submit(buffer);
        if self.health.is_newly_stalled() {
            let LogDescription { name, impact } = self.description;
            tracing::error!("a write to {name} has stalled: {impact}; check its disk");
        }
    }

    /// Submits `buffer` and waits for the writer to process everything submitted so far.
    ///
    /// Returns the number of records that could not be written and remain in memory, or `None` if the writer has
    /// stalled.
    pub fn flush(&self, buffer: &mut RecordBuffer) -> Option<u64> {
        self.submit(buffer);
        let (done_tx, done_rx) = sync_channel(1);
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let mut message = WriterMessage::Flush(done_tx);

        // A stalled writer leaves the queue full, so a blocking send could hang forever.
        while let Err(error) = self.sender.try_send(message) {
            match error {
                TrySendError::Full(unsent) if Instant::now() < deadline => message = unsent,
                _ => return None,
            }
            std::thread::sleep(FLUSH_RETRY_INTERVAL);
        }

        done_rx.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    }

    /// Returns `true` if writes are succeeding and the disk has room for upcoming records.
    pub fn is_writable(&self) -> bool {
        self.health.is_healthy() && self.health.space.problem().is_none()
    }

    /// Describes why the log is not writable, if that is the case.
    pub fn problem(&self) -> Option<Problem> {
        self.health.problem().or_else(|| self.health.space.problem())
    }

    /// Returns a warning if the log's disk is running out of space, or if rotation or retention fails.
    pub fn warning(&self) -> Option<Problem> {
        self.health
            .maintenance_warning()
            .map(|message| Problem::new(ProblemCode::AuditMaintenance, message))
            .or_else(|| self.health.space.warning())
    }

    /// Returns the number of records lost since the log was opened.
    pub fn lost(&self) -> u64 {
        self.health.lost()
    }

    /// Returns the health state that the writer thread maintains.
    pub fn health(&self) -> &Arc<LogHealth> {
        &self.health
    }

    /// Passes the records in `buffer` to the writer, without waiting for it.
    pub fn submit(&self, buffer: &mut RecordBuffer) {
        if buffer.bytes.is_empty() {
            return;
        }

        let bytes = std::mem::take(&mut buffer.bytes);
        // The record that fills a batch ends beyond the threshold.
        buffer.capacity_hint = bytes.len().min(FLUSH_BYTES) * 17 / 16;

        match self.sender.try_send(WriterMessage::Lines(bytes)) {
            Ok(()) => {}
            Err(TrySendError::Full(WriterMessage::Lines(bytes))) => self.retain(buffer, bytes),
            Err(_) => {
                self.health.mark_overrun();
                self.health.count_lost(1);
            }
        }
    }

    /// Puts a batch back into `buffer` because the writer's queue is full.
    fn retain(&self, buffer: &mut RecordBuffer, bytes: Vec<u8>) {
        if bytes.len() > BACKLOG_THRESHOLD {
            self.health.mark_overrun();
        }
        buffer.bytes = bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DESCRIPTION: LogDescription = LogDescription { name: "a log", impact: "nothing happens" };

    #[test]
    fn flush_counts_unwritten_records() {
        let log = AuditLog::open(Path::new("/dev/full"), DESCRIPTION).unwrap();
        log.record(&1);
        log.record(&2);
        assert_eq!(log.flush(&mut RecordBuffer::default()), Some(2));
        assert!(!log.is_writable() && log.lost() == 0);
    }

    #[test]
    fn full_backlog_drops_newest_records() {
        let (sender, _stalled_receiver) = sync_channel(0);
        let log = AuditLog { sender, health: Arc::default(), description: DESCRIPTION };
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
        assert_eq!(log.lost(), 20, "unsubmitted records count as lost");
    }

    #[test]
    fn discards_and_counts_partial_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = AuditLog::open(&path, DESCRIPTION).unwrap();
        let mut buffer = RecordBuffer::default();

        let partial_write = |out: &mut Vec<u8>| {
            out.extend_from_slice(b"{half");
            Err(())
        };
        assert_eq!(log.append(&mut buffer, false, partial_write), 0);

        log.record(&3);
        assert_eq!((log.flush(&mut buffer), log.lost()), (Some(0), 1));
        assert_eq!(std::fs::read(&path).unwrap(), b"3\n");
    }
}
