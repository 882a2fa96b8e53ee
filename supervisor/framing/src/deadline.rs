//! A lazily allocated, restartable timer.

use std::future::Future as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// A timer that runs between [`Self::start`] and [`Self::stop`].
#[derive(Debug, Default)]
pub struct LazyTimer {
    sleep: Option<Pin<Box<Sleep>>>,
    running: bool,
}

impl LazyTimer {
    /// Starts the timer unless it is already running.
    #[inline]
    pub fn start(&mut self, duration: Duration) {
        if std::mem::replace(&mut self.running, true) {
            return;
        }
        match &mut self.sleep {
            Some(sleep) => sleep.as_mut().reset(Instant::now() + duration),
            None => self.sleep = Some(Box::pin(tokio::time::sleep(duration))),
        }
    }

    /// Stops the timer, and keeps its allocation for the next start.
    #[inline]
    pub fn stop(&mut self) {
        self.running = false;
    }

    /// Polls for expiry. Always pending while the timer is stopped.
    #[inline]
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.sleep {
            Some(sleep) if self.running => sleep.as_mut().poll(cx),
            _ => Poll::Pending,
        }
    }

    /// Returns `Ready` if the timer is stopped or has expired, and stops it in the latter case.
    #[inline]
    pub fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.running {
            ready!(self.poll(cx));
            self.stop();
        }
        Poll::Ready(())
    }
}
