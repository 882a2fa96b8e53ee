//! The timer behind a client connection's idle and response timeouts.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::sync::lock;

/// One Tokio timer for the successive deadlines of one task.
///
/// Every request moves the deadline, but few reach it. The timer is therefore not postponed until it fires, so a busy
/// connection rarely touches the timer wheel. It is `Sync` because hyper requires that.
#[derive(Clone, Default)]
pub struct ConnectionTimer(Arc<Mutex<Option<Pin<Box<Sleep>>>>>);

impl ConnectionTimer {
    /// Polls until `deadline` has passed. Only the most recent caller is woken.
    pub(crate) fn poll_until(&self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let mut sleep = lock(&self.0);
        let sleep = sleep.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if sleep.deadline() < deadline {
            ready!(sleep.as_mut().poll(cx));
        }
        if sleep.deadline() != deadline {
            sleep.as_mut().reset(deadline);
        }

        sleep.as_mut().poll(cx)
    }
}

impl hyper::rt::Timer for ConnectionTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(HyperSleep { timer: self.clone(), deadline: deadline.into() })
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into()
    }
}

struct HyperSleep {
    timer: ConnectionTimer,
    deadline: Instant,
}

impl Future for HyperSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.timer.poll_until(self.deadline, cx)
    }
}

impl hyper::rt::Sleep for HyperSleep {}

#[cfg(test)]
mod tests {
    use hyper::rt::Timer;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fires_at_the_latest_deadline() {
        let timer = ConnectionTimer::default();
        for [abandoned, latest] in [[10, 60], [60, 10], [5, 5]].map(|pair| pair.map(Duration::from_secs)) {
            let start = Instant::now();
            assert!(futures_util::poll!(timer.sleep(abandoned)).is_pending());
            timer.sleep(latest).await;
            assert_eq!(start.elapsed(), latest);
        }
    }
}
