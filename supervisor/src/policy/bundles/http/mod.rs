//! Fetches bundles with OPA's bundle protocol, using ETags and, if the server supports it, long polling.
//!
//! ```text
//! GET, If-None-Match, Prefer: modes=snapshot;wait=30
//!   --> 304: unchanged, poll again
//!   --> 200: offer the bundle to the same checks as a file
//!   --> any other status or an error: back off and retry
//! ```
//!
//! The body is untrusted until the verifier accepts it, so a malicious server can only delay or withhold updates.

mod fetch;

use std::time::Duration;

use thiserror::Error;

use super::MAX_BUNDLE_BYTES;

pub(crate) use fetch::read_token;
pub(super) use fetch::{BundleClient, Fetched};

/// Polling intervals, backoff and timeouts for a bundle server.
#[derive(Debug, Clone)]
pub struct FetchTiming {
    /// Backoff after the first failure. Doubles with each further one.
    pub initial_backoff: Duration,
    pub max_backoff: Duration,
    /// Maximum polling interval for a server without long polling. With the time to load a bundle, the default stays
    /// below a second.
    pub interval: Duration,
    /// Minimum time between requests, which prevents a busy loop if the server ends long polls immediately.
    pub min_interval: Duration,
    /// Timeout for connecting, and for the response in addition to the long poll's wait.
    pub timeout: Duration,
}

impl Default for FetchTiming {
    fn default() -> Self {
        Self {
            initial_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(60),
            interval: Duration::from_millis(900),
            min_interval: Duration::from_millis(500),
            timeout: Duration::from_secs(20),
        }
    }
}

impl FetchTiming {
    /// Returns the exponential backoff after `failures` consecutive failures, with jitter so that a fleet does not
    /// retry in lockstep.
    pub(super) fn backoff(&self, failures: u32) -> Duration {
        let delay = self.initial_backoff.saturating_mul(1 << failures.saturating_sub(1).min(16)).min(self.max_backoff);
        jitter(delay)
    }
}

/// Returns a random duration between half of `delay` and all of it.
pub(super) fn jitter(delay: Duration) -> Duration {
    let mut byte = [0; 1];
    // Without entropy there is no jitter, which is harmless.
    let _ = getrandom::fill(&mut byte);
    delay.mul_f64(0.5 + f64::from(byte[0]) / 510.0)
}

/// A failure to fetch a bundle from the server.
#[derive(Debug, Error)]
pub enum BundleFetchError {
    #[error("policy.ca: {0}")]
    Ca(String),
    #[error("policy.client_chain and policy.client_key: {0}")]
    ClientCertificate(String),
    #[error("policy.token_file: {0}")]
    Token(String),
    #[error("{server} requires a valid token (401); set policy.token_file, or renew the token in that file")]
    Unauthorized { server: String },
    /// The connection failed, or the response was not HTTP.
    #[error("failed to fetch a bundle from {server}: {problem}; check policy.url and the server")]
    Unreachable { server: String, problem: String },
    #[error("{server} did not send a complete response in time; check the server and the network path to it")]
    TimedOut { server: String },
    #[error("{server} redirects ({status}); redirects are not followed: set policy.url to the final address")]
    Redirect { server: String, status: u16 },
    #[error("{server} returned status {status}; check policy.url, and policy.client_chain or policy.token_file")]
    Status { server: String, status: u16 },
    #[error("{server} sent more than {MAX_BUNDLE_BYTES} bytes, the maximum size of a bundle")]
    TooLarge { server: String },
}
