//! The producer side of an audit log.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SendError, Sender, channel, sync_channel};
use std::time::Duration;

use nova_proto::admin::{Problem, ProblemCode};
use serde::Serialize;

use super::backlog::{BacklogShare, MAX_BACKLOG, Tally};
use super::health::LogHealth;
use super::output::{LogFile, count_lines};
use super::retention::LogLimits;
use super::writer::{self, LogDescription, WriterMessage};

/// Maximum time that a record stays in a thread's buffer.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// Buffer size at which a thread submits its records, in bytes.
const FLUSH_BYTES: usize = 64 * 1024;
/// How long a flush waits for a writer that makes no progress.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an open audit log. Clones share the same writer.
#[derive(Clone)]
pub struct AuditLog {
    sender: Sender<WriterMessage>,
    /// The sum of all shares.
    backlog: BacklogShare,
    health: Arc<LogHealth>,
    description: LogDescription,
}

/// A per-thread buffer of records that have not been submitted to the writer yet.
#[derive(Default)]
pub struct RecordBuffer {
    bytes: Vec<u8>,
    tally: Tally,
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
        let (sender, receiver) = channel();
        let write = move || writer::run(output, description, &receiver);
        std::thread::Builder::new().name("audit".into()).spawn(write)?;
        Ok(Self { sender, backlog: BacklogShare::default(), health, description })
    }

    /// Submits one record immediately. Threads that log every request should batch with a [`RecordBuffer`] instead.
    pub fn record(&self, record: &impl Serialize) {
        self.append(&mut RecordBuffer::default(), &BacklogShare::default(), true, |out| {
            serde_json::to_writer(&mut *out, record)?;
            out.push(b'\n');
            serde_json::Result::Ok(())
        });
    }

    /// Appends the output of `write` (one line or nothing) to `buffer` and returns its length. The line counts towards
    /// `share` until it is in the file, and is accepted even if that share is full.
    ///
    /// The buffer is submitted if `immediately` is set or it is full, and otherwise by the next [`Self::tick`].
    pub fn append<E>(
        &self,
        buffer: &mut RecordBuffer,
        share: &BacklogShare,
        immediately: bool,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> usize {
        if buffer.bytes.is_empty() {
            buffer.bytes.reserve(buffer.capacity_hint);
        }

        let previous_len = buffer.bytes.len();
        if write(&mut buffer.bytes).is_err() {
            buffer.bytes.truncate(previous_len);
            self.count_discarded();
        }

        let written = buffer.bytes.len() - previous_len;
        buffer.tally.add(share, written);
        if immediately || buffer.bytes.len() >= FLUSH_BYTES {
            self.submit(buffer);
        }

        written
    }

    /// Returns whether so many records of `share` wait for the disk that its producer must not cause any more.
    pub fn is_backlogged(&self, share: &BacklogShare) -> bool {
        // A log that is failing may never drain, so the minimum shares of ever more producers would add up.
        share.is_full(&self.backlog) || (self.backlog.bytes() > MAX_BACKLOG && !self.health.is_healthy())
    }

    /// Notes that a record was not appended. The writer logs the count in a `discarded` record.
    pub fn count_discarded(&self) {
        self.health.count_lost(1);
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
        self.sender.send(WriterMessage::Flush(done_tx)).ok()?;

        loop {
            let backlog = self.backlog.bytes();
            match done_rx.recv_timeout(FLUSH_TIMEOUT) {
                Err(RecvTimeoutError::Timeout) if self.backlog.bytes() < backlog => {}
                result => return result.ok(),
            }
        }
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

        buffer.tally.add(&self.backlog, bytes.len());
        let charge = std::mem::take(&mut buffer.tally).charge();

        if let Err(SendError(WriterMessage::Lines(bytes, _))) = self.sender.send(WriterMessage::Lines(bytes, charge)) {
            self.health.mark_writer_stopped();
            self.health.count_lost(count_lines(&bytes));
        }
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
    fn holds_backlog_until_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let log = AuditLog::open(&path, DESCRIPTION).unwrap();

        let busy = BacklogShare::default();
        let mut buffer = RecordBuffer::default();
        let line = [vec![b'a'; (1 << 20) - 1], vec![b'\n']].concat();
        let mut append = |count| {
            for _ in 0..count {
                log.append(&mut buffer, &busy, true, |out| io::Write::write_all(out, &line));
            }
            log.flush(&mut buffer)
        };

        assert_eq!(append(40), Some(40));
        assert!(log.is_backlogged(&busy) && !log.is_backlogged(&BacklogShare::default()));

        assert_eq!(append(30), Some(70));
        assert!(log.is_backlogged(&BacklogShare::default()));

        std::fs::remove_file(&path).unwrap();
        assert_eq!((log.flush(&mut buffer), log.lost(), busy.bytes()), (Some(0), 0, 0));
        assert_eq!(path.metadata().unwrap().len(), 70 << 20);
    }

    #[test]
    fn discards_and_counts_partial_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = AuditLog::open_chained(&path, LogLimits::default(), DESCRIPTION).unwrap();
        let mut buffer = RecordBuffer::default();

        let partial_write = |out: &mut Vec<u8>| {
            out.extend_from_slice(b"{half");
            Err(())
        };
        for _ in 0..2 {
            assert_eq!(log.append(&mut buffer, &BacklogShare::default(), false, partial_write), 0);
        }
        assert_eq!((log.flush(&mut buffer), log.lost()), (Some(0), 2));

        let report = crate::audit::verify_log(&[path], None, |_, _, _| {}).unwrap();
        assert!(report.faults.is_empty() && report.discarded == 2, "{report:?}");
    }
}
