//! Bundles over HTTP(S), as OPA fetches them: an entity tag, and a long poll where the server offers one.
//!
//! ```text
//!   GET, If-None-Match, Prefer: modes=snapshot;wait=30 --> 304 nothing new, ask again
//!                                                      --> 200 bundle --offer--> the same checks as for a file
//!                                                      --> anything else, or nothing: back off and ask again
//! ```
//! The body is only bytes until the verifier has accepted it: a malicious server can be slow or silent, nothing more.

mod fetch;

use std::time::Duration;

use thiserror::Error;

use super::MAX_BUNDLE_BYTES;

pub(super) use fetch::{Fetched, BundleClient};

/// When to ask again.
#[derive(Debug, Clone)]
pub struct FetchTiming {
    /// Wait after the first failure; it doubles with each further one.
    pub initial_backoff: Duration,
    /// Longest wait after a failure.
    pub max_backoff: Duration,
    /// Between two questions to a server that has no long poll.
    pub interval: Duration,
    /// Between two questions in any case: a server that answers a long poll at once is not asked in a loop.
    pub min_interval: Duration,
    /// Longest time to connect, and to wait for the answer beyond the time of the long poll.
    pub timeout: Duration,
}

impl Default for FetchTiming {
    fn default() -> Self {
        Self {
            initial_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(60),
            interval: Duration::from_secs(10),
            min_interval: Duration::from_millis(500),
            timeout: Duration::from_secs(20),
        }
    }
}

impl FetchTiming {
    /// How long to wait after so many failures in a row: between half and the whole of the doubled time, so that a
    /// fleet does not come back all at once.
    pub(super) fn backoff(&self, failures: u32) -> Duration {
        let delay = self.initial_backoff.saturating_mul(1 << failures.saturating_sub(1).min(16)).min(self.max_backoff);
        jitter(delay)
    }
}

/// Between half and the whole.
pub(super) fn jitter(delay: Duration) -> Duration {
    let mut byte = [0; 1];
    // Without entropy there is no jitter, and nothing else is wrong.
    let _ = getrandom::fill(&mut byte);
    delay.mul_f64(0.5 + f64::from(byte[0]) / 510.0)
}

/// Why a bundle could not be fetched.
#[derive(Debug, Error)]
pub enum BundleFetchError {
    /// The TLS settings cannot be used.
    #[error("policy.ca: {0}")]
    Ca(String),
    /// Nothing answers, or the answer is not HTTP.
    #[error("{server} cannot be asked for a bundle: {problem}; check policy.url and the server")]
    Unreachable {
        /// The server.
        server: String,
        /// Why not.
        problem: String,
    },
    /// The server took too long.
    #[error("{server} did not send a whole answer in time; check the server and the way to it")]
    TimedOut {
        /// The server.
        server: String,
    },
    /// The server redirects.
    #[error("{server} redirects ({status}); redirects are not followed: write the last address into policy.url")]
    Redirect {
        /// The server.
        server: String,
        /// Its status.
        status: u16,
    },
    /// Another status.
    #[error("{server} answered {status}; check that it serves a bundle at policy.url")]
    Status {
        /// The server.
        server: String,
        /// Its status.
        status: u16,
    },
    /// The answer is larger than any bundle.
    #[error("{server} sends more than {MAX_BUNDLE_BYTES} bytes; that is not a bundle of this system")]
    TooLarge {
        /// The server.
        server: String,
    },
}
