//! The one thread that writes.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use super::output::Output;

/// The writer writes at once what waits for it, up to about this much.
const WRITE_BYTES: usize = 1024 * 1024;
/// Lines that the disk refuses are tried again this often.
const RETRY: Duration = Duration::from_millis(500);

/// What a log is, for the messages about its troubles.
#[derive(Debug, Clone, Copy)]
pub struct Purpose {
    /// `the audit log`
    pub name: &'static str,
    /// What happens while it cannot be written: `new requests are refused until it can`.
    pub while_it_fails: &'static str,
}

/// What threads hand over.
pub(super) enum Message {
    /// Whole lines.
    Lines(Vec<u8>),
    /// A thread waits until everything is written, and for the number of lines that could not be.
    Flush(SyncSender<u64>),
}

/// Writes what threads hand over, until all of them are gone.
pub(super) fn run(mut log: Output, purpose: Purpose, from_threads: &Receiver<Message>) {
    loop {
        let message = from_threads.recv_timeout(RETRY);
        let is_over = matches!(message, Err(RecvTimeoutError::Disconnected));
        let waits = message.ok().and_then(|message| gather(&mut log, message, from_threads));
        if let Some(problem) = log.write() {
            let Purpose { name, while_it_fails } = purpose;
            tracing::error!(
                %problem,
                "{name} cannot be written: {while_it_fails}; free space on its disk, or let this user write its folder"
            );
        }
        if let Some(done) = waits {
            // Fails when the thread waits no longer.
            let _ = done.send(log.held());
        }
        if is_over {
            return;
        }
    }
}

/// Takes what waits in the queue, so that a flood of short messages costs few writes. Stops at a flush.
fn gather(log: &mut Output, first: Message, more: &Receiver<Message>) -> Option<SyncSender<u64>> {
    let (mut message, mut gathered) = (first, 0);
    loop {
        match message {
            Message::Flush(done) => return Some(done),
            Message::Lines(lines) => {
                gathered += lines.len();
                log.hold(&lines);
            }
        }
        if gathered >= WRITE_BYTES {
            return None;
        }
        message = more.try_recv().ok()?;
    }
}
