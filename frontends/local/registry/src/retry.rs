//! Repeats requests after transient failures.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

use crate::error::{ImageError, describe};
use crate::progress::{PullEvent, Reporter};

/// Bridges an outage of 15 to 30 seconds.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(500)).with_max_times(5).with_jitter();
/// A longer `Retry-After` means an exhausted quota, which the user should hear about at once.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// The remaining attempts of one request.
pub(crate) struct Retries<'a> {
    delays: ExponentialBackoff,
    reporter: Reporter<'a>,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(reporter: Reporter<'a>) -> Self {
        Self { delays: BACKOFF.build(), reporter }
    }

    pub(crate) fn run<T>(mut self, attempt: impl Fn() -> Result<T, ImageError>) -> Result<T, ImageError> {
        loop {
            match attempt() {
                Ok(result) => return Ok(result),
                Err(error) => self.wait(error)?,
            }
        }
    }

    /// Sleeps until the next attempt, or returns `error` if there is none.
    pub(crate) fn wait(&mut self, error: ImageError) -> Result<(), ImageError> {
        let Some(retry_after) = error.retry_after() else { return Err(error) };
        let delay = match self.delays.next() {
            Some(delay) if retry_after <= MAX_RETRY_AFTER => delay.max(retry_after),
            _ => return Err(ImageError::RetriesExhausted { cause: Box::new(error) }),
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
