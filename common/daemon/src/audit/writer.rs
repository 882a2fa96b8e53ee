//! The one thread that writes.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use super::output::LogFile;

/// The writer writes at once what waits for it, up to about this much.
const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// Lines that the disk refuses are tried again this often.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What a log is, for the messages about its troubles.
#[derive(Debug, Clone, Copy)]
pub struct LogDescription {
    /// `the audit log`
    pub name: &'static str,
    /// What happens while it cannot be written: `new requests are refused until it can`.
    pub impact: &'static str,
}

/// What threads hand over.
pub(super) enum WriterMessage {
    /// Whole lines.
    Lines(Vec<u8>),
    /// A thread waits until everything is written, and for the number of lines that could not be.
    Flush(SyncSender<u64>),
}

/// Writes what threads hand over, until all of them are gone.
pub(super) fn run(mut log: LogFile, description: LogDescription, receiver: &Receiver<WriterMessage>) {
    loop {
        let message = receiver.recv_timeout(RETRY_INTERVAL);
        let is_closed = matches!(message, Err(RecvTimeoutError::Disconnected));
        let flush_request = message.ok().and_then(|message| coalesce(&mut log, message, receiver));
        if let Some(problem) = log.write() {
            let LogDescription { name, impact } = description;
            tracing::error!(
                %problem,
                "{name} cannot be written: {impact}; free space on its disk, or let this user write its folder"
            );
        }
        if let Some(reply) = flush_request {
            // Fails when the thread waits no longer.
            let _ = reply.send(log.pending_lines());
        }
        if is_closed {
            return;
        }
    }
}

/// Takes what waits in the queue, so that a flood of short messages costs few writes. Stops at a flush.
fn coalesce(log: &mut LogFile, first: WriterMessage, receiver: &Receiver<WriterMessage>) -> Option<SyncSender<u64>> {
    let (mut message, mut batch_len) = (first, 0);
    loop {
        match message {
            WriterMessage::Flush(reply) => return Some(reply),
            WriterMessage::Lines(lines) => {
                batch_len += lines.len();
                log.enqueue(&lines);
            }
        }
        if batch_len >= MAX_BATCH_BYTES {
            return None;
        }
        message = receiver.try_recv().ok()?;
    }
}
