//! One side of a copy, and what its writes have said of it.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::net::stream::{PrefixedStream, Stream};

/// What a side said before it took no more is for the other one. If that takes nothing of it for so long, it is not waited for.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two looks at what the kernel has not delivered yet.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A connection that bytes are copied from and to.
pub struct CopySide {
    /// Read of it already, and not passed on yet.
    pub prefix: Bytes,
    /// The connection.
    pub stream: Stream,
    /// Why it takes no more.
    pub(super) write_error: Option<io::ErrorKind>,
    /// It was reset: what it said last is followed by a reset, even if it reads like an end.
    pub(super) is_reset: bool,
}

impl CopySide {
    /// Notes that a write has failed. Nothing more is written then.
    pub fn on_write_error(&mut self, error: &io::Error) {
        self.write_error = Some(error.kind());
        // The kernel tells of a reset only once, here, and reads end as if all were well. It says BrokenPipe where the end did
        // come first. TLS has an end of its own.
        self.is_reset = error.kind() != io::ErrorKind::BrokenPipe && self.stream.plaintext().is_some();
    }

    /// Waits until the other end has got all that was written, or takes nothing of it for too long.
    pub(super) async fn until_delivered(&self) {
        let (mut remaining, mut last_progress) = (u32::MAX, Instant::now());
        while last_progress.elapsed() < FLUSH_TIMEOUT {
            match self.stream.unsent_bytes() {
                0 => return,
                unsent if unsent < remaining => (remaining, last_progress) = (unsent, Instant::now()),
                _ => {}
            }
            sleep(FLUSH_POLL_INTERVAL).await;
        }
    }
}

impl From<PrefixedStream> for CopySide {
    fn from(side: PrefixedStream) -> Self {
        let (prefix, stream) = side.into_parts();
        Self { prefix, stream, write_error: None, is_reset: false }
    }
}

impl From<Stream> for CopySide {
    fn from(stream: Stream) -> Self {
        PrefixedStream::from(stream).into()
    }
}
