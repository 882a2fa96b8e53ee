//! One side of a copy, and what its writes have said of it.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::net::stream::{Prefixed, Stream};

/// What a side said before it took no more is for the other one. If that takes nothing of it for so long, it is not waited for.
pub(super) const LAST_WORDS: Duration = Duration::from_secs(5);
/// Between two looks at what the kernel has not delivered yet.
const LOOK: Duration = Duration::from_millis(20);

/// A connection that bytes are copied from and to.
pub struct Side {
    /// Read of it already, and not passed on yet.
    pub first: Bytes,
    /// The connection.
    pub stream: Stream,
    /// Why it takes no more.
    pub(super) refused: Option<io::ErrorKind>,
    /// It was reset: what it said last is followed by a reset, even if it reads like an end.
    pub(super) is_reset: bool,
}

impl Side {
    /// Notes that a write has failed. Nothing more is written then.
    pub fn refuse(&mut self, error: &io::Error) {
        self.refused = Some(error.kind());
        // The kernel tells of a reset only once, here, and reads end as if all were well. It says BrokenPipe where the end did
        // come first. TLS has an end of its own.
        self.is_reset = error.kind() != io::ErrorKind::BrokenPipe && self.stream.plaintext().is_some();
    }

    /// Waits until the other end has got all that was written, or takes nothing of it for too long.
    pub(super) async fn until_heard(&self) {
        let (mut left, mut since) = (u32::MAX, Instant::now());
        while since.elapsed() < LAST_WORDS {
            match self.stream.undelivered() {
                0 => return,
                now if now < left => (left, since) = (now, Instant::now()),
                _ => {}
            }
            sleep(LOOK).await;
        }
    }
}

impl From<Prefixed> for Side {
    fn from(side: Prefixed) -> Self {
        let (first, stream) = side.into_parts();
        Self { first, stream, refused: None, is_reset: false }
    }
}

impl From<Stream> for Side {
    fn from(stream: Stream) -> Self {
        Prefixed::from(stream).into()
    }
}
