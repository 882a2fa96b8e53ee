//! One side of a bidirectional copy, and its write-failure state.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::net::stream::{PrefixedStream, Stream};

/// After a write to one peer fails, data received from it is still flushed to the other. Give up after this long
/// without progress.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling the kernel's count of undelivered bytes.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One of the two connections in a bidirectional copy.
pub(crate) struct CopySide {
    /// Bytes already read from `stream` but not yet forwarded.
    pub prefix: Bytes,
    pub stream: Stream,
    /// The error that ended writing to this side.
    pub(super) write_error: Option<io::ErrorKind>,
    /// Whether the peer reset the connection. The reset must be propagated after its remaining data, even though reads
    /// report EOF.
    pub(super) is_reset: bool,
}

impl CopySide {
    /// Records a failed write. Nothing more is written to this side.
    pub(crate) fn on_write_error(&mut self, error: &io::Error) {
        self.write_error = Some(error.kind());
        // The kernel reports a reset only once, to this write, and later reads return a clean EOF. `BrokenPipe` means
        // that a FIN did come first. TLS has its own `close_notify`.
        self.is_reset = error.kind() != io::ErrorKind::BrokenPipe && self.stream.plaintext().is_some();
    }

    /// Waits until the peer has received everything written, or makes no progress for `FLUSH_TIMEOUT`.
    pub(super) async fn until_delivered(&self) {
        let mut remaining = u32::MAX;
        let mut last_progress = Instant::now();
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
