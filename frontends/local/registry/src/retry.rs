//! Repeats requests after transient failures.

use std::io;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

use crate::error::describe;
use crate::progress::{PullEvent, Reporter};

/// Bridges an outage of 15 to 30 seconds.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(500)).with_max_times(5).with_jitter();
/// A longer `Retry-After` means an exhausted quota, which the user should hear about at once.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// A failure that another attempt may not have.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct TransientError {
    pub(crate) message: String,
    /// The server's `Retry-After`, or zero.
    pub(crate) retry_after: Duration,
}

/// The remaining attempts of one request.
pub(crate) struct Retries<'a> {
    delays: ExponentialBackoff,
    reporter: Reporter<'a>,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(reporter: Reporter<'a>) -> Self {
        Self { delays: BACKOFF.build(), reporter }
    }

    pub(crate) fn run<T>(mut self, attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        loop {
            match attempt() {
                Ok(result) => return Ok(result),
                Err(error) => self.wait(error)?,
            }
        }
    }

    /// Sleeps until the next attempt, or returns `error` if there is none.
    pub(crate) fn wait(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        let Some(transient) = find_transient(&error) else { return Err(error) };
        let delay = match self.delays.next() {
            Some(delay) if transient.retry_after <= MAX_RETRY_AFTER => delay.max(transient.retry_after),
            _ => anyhow::bail!("{error:#}; try again later"),
        };

        self.reporter.report(PullEvent::Warning(&format!(
            "{}; retrying in {:.1}s",
            describe(&error),
            delay.as_secs_f32()
        )));
        std::thread::sleep(delay);
        Ok(())
    }
}

impl TransientError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), retry_after: Duration::ZERO }
    }
}

fn find_transient(error: &anyhow::Error) -> Option<&TransientError> {
    match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref()?.downcast_ref(),
        None => error.downcast_ref(),
    }
}
