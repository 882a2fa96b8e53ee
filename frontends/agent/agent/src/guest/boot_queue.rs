//! Limits the number of guests that boot at once.
//!
//! Hundreds of simultaneous boots would share the CPU, and then time out together.

use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::wait_for_relay;

/// More than one, because a boot also waits for I/O.
const BOOTS_PER_CORE: usize = 4;
/// Time after which a slow or hung boot no longer delays others.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// A first-in, first-out queue of boots.
#[derive(Debug)]
pub(crate) struct BootQueue(Arc<Semaphore>);

/// Permission to boot. Dropping it admits the next guest.
pub(crate) struct BootTurn {
    _permit: OwnedSemaphorePermit,
}

impl BootQueue {
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self(Arc::new(Semaphore::new(cores * BOOTS_PER_CORE)))
    }

    /// Waits for a turn. The queue is never closed, so there always is one.
    pub(crate) async fn next_turn(&self) -> Option<BootTurn> {
        let permit = Arc::clone(&self.0).acquire_owned().await.ok()?;
        Some(BootTurn { _permit: permit })
    }
}

impl BootTurn {
    /// Keeps the turn until the guest reports its relay on `console`, which needs no supervisor.
    pub(crate) async fn hold_until_ready(self, console: PathBuf) {
        let _ = timeout(TURN_TIMEOUT, wait_for_relay(&console)).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turn_ends_when_ready_or_overdue() {
        let queue = BootQueue(Arc::new(Semaphore::new(1)));
        let console = tempfile::NamedTempFile::new().unwrap();
        for (output, delay) in [("", TURN_TIMEOUT), (nova_proto::link::RELAY_READY, Duration::ZERO)] {
            std::fs::write(&console, output).unwrap();
            let start = Instant::now();
            tokio::spawn(queue.next_turn().await.unwrap().hold_until_ready(console.path().to_owned()));

            queue.next_turn().await.unwrap();
            assert_eq!(start.elapsed(), delay);
        }
    }
}
