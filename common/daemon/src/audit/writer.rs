//! The audit log's writer thread.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use super::backlog::Charge;
use super::output::LogFile;
use crate::file_watch;

/// Approximate maximum number of queued bytes to coalesce into one write.
const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// Interval between retries of a failed write.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after the queue runs empty. Records that arrive meanwhile share one wakeup and one write.
const BATCH_DELAY: Duration = Duration::from_millis(2);

/// Text that identifies a log in error messages.
#[derive(Debug, Clone, Copy)]
pub struct LogDescription {
    /// A noun phrase, such as `the audit log`.
    pub name: &'static str,
    /// The consequence of the log not being writable, such as `new requests are denied`.
    pub impact: &'static str,
}

/// A message from a producer thread to the writer.
pub(super) enum WriterMessage {
    /// A batch of complete lines.
    Lines(Vec<u8>, Charge),
    /// A flush request. The writer replies with the number of lines that it could not write.
    Flush(SyncSender<u64>),
}

/// Writes submitted records until every sender has been dropped.
pub(super) fn run(mut log: LogFile, description: LogDescription, receiver: &Receiver<WriterMessage>) {
    let mut is_busy = false;
    loop {
        let message = receiver.try_recv().or_else(|_| {
            if is_busy {
                std::thread::sleep(BATCH_DELAY);
            }
            receiver.recv_timeout(check_delay(&log))
        });
        is_busy = message.is_ok();

        let is_closed = matches!(message, Err(RecvTimeoutError::Disconnected));
        let flush_request = message.ok().and_then(|message| coalesce(&mut log, message, receiver));

        if let Some(problem) = log.write() {
            let LogDescription { name, impact } = description;
            tracing::error!(
                error = %problem,
                "{name} cannot be written: {impact}; free up disk space or grant this user write access to \
                 its directory"
            );
        }

        if let Some(reply) = flush_request {
            // Fails only if the requester has timed out.
            let _ = reply.send(log.pending_lines());
        }

        if is_closed {
            return;
        }
    }
}

/// Returns the time after which the log's path and disk are checked even if no record arrives.
fn check_delay(log: &LogFile) -> Duration {
    let health = log.health();
    let is_writable = health.is_healthy() && health.space.problem().is_none();
    if is_writable { file_watch::idle_delay().max(RETRY_INTERVAL) } else { RETRY_INTERVAL }
}

/// Coalesces queued batches so that a flood of small messages needs few writes. Stops at a flush request and returns
/// its reply channel.
fn coalesce(log: &mut LogFile, first: WriterMessage, receiver: &Receiver<WriterMessage>) -> Option<SyncSender<u64>> {
    let mut message = first;
    let mut batch_len = 0;
    loop {
        match message {
            WriterMessage::Flush(reply) => return Some(reply),
            WriterMessage::Lines(lines, charge) => {
                batch_len += lines.len();
                log.enqueue(&lines);
                log.hold_until_written(charge);
            }
        }

        if batch_len >= MAX_BATCH_BYTES {
            return None;
        }

        message = receiver.try_recv().ok()?;
    }
}
