//! Health check settings.

use std::time::Duration;

use nova_daemon::report::InvalidFieldError;

use super::settings::settings;
use crate::protocol::Protocol;

/// The probe that checks the health of a port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum HealthCheck {
    /// Succeeds if the app accepts a connection.
    #[default]
    Connect,
    /// Succeeds if a GET request for this path returns a 2xx status.
    Http(String),
    /// Succeeds if `grpc.health.v1.Health` reports `SERVING` for the whole server.
    Grpc,
    /// The port is never probed.
    Disabled,
}

settings! {
    /// The timing of health checks. An endpoint uses the strictest values among its ports.
    HealthPlan {
        /// Time between checks once the app has responded.
        interval: Duration = Duration::from_secs(2), "interval_ms" in 50..=60_000;
        /// Time after which a check fails.
        timeout: Duration = Duration::from_secs(1), "timeout_ms" in 1..=60_000;
        /// Number of consecutive failures that mark the app unhealthy.
        unhealthy_after: u32 = 3, "unhealthy_after" in 1..=1_000;
    }
}

impl HealthCheck {
    /// Builds a check from the settings in a file or control message.
    ///
    /// # Errors
    /// Fails if the settings contradict each other, or if the path is invalid.
    pub fn new(http_path: Option<&str>, grpc: bool, disabled: bool) -> Result<Self, InvalidFieldError> {
        match http_path {
            None if disabled && !grpc => Ok(Self::Disabled),
            _ if disabled => {
                Err(InvalidFieldError::new("health", "health is disabled but has http_path or grpc", "keep one"))
            }
            Some(_) if grpc => Err(InvalidFieldError::new("health", "health has both http_path and grpc", "keep one")),
            Some(path) if is_plain_path(path) => Ok(Self::Http(path.to_owned())),
            Some(_) => Err(InvalidFieldError::new(
                "http_path",
                "http_path is not a plain absolute path",
                "use an absolute path of printable ASCII, without a query",
            )),
            None => Ok(if grpc { Self::Grpc } else { Self::Connect }),
        }
    }

    /// Returns a diagnostic if this check cannot work on a port with `protocol`.
    pub(super) fn check_protocol(&self, protocol: Protocol) -> Option<InvalidFieldError> {
        let (message, remedy) = match (self, protocol) {
            (Self::Http(_), Protocol::Grpc) => {
                ("http_path checks use HTTP/1.1, but the app on a grpc port speaks HTTP/2", "set grpc: true")
            }
            (Self::Grpc, Protocol::Http) => {
                ("grpc checks use HTTP/2, but the app on an http port speaks HTTP/1.1", "set http_path: /health")
            }
            _ => return None,
        };
        Some(InvalidFieldError::new("health", message, remedy))
    }
}

impl HealthPlan {
    /// Combines the plans of several ports by taking the minimum of each setting.
    pub fn strictest(plans: impl IntoIterator<Item = Self>) -> Self {
        let stricter = |a: Self, b: Self| Self {
            interval: a.interval.min(b.interval),
            timeout: a.timeout.min(b.timeout),
            unhealthy_after: a.unhealthy_after.min(b.unhealthy_after),
        };
        plans.into_iter().reduce(stricter).unwrap_or_default()
    }
}

/// Returns whether `path` is absolute, printable ASCII, at most 1,024 bytes long, and has no query or fragment.
fn is_plain_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= 1024 && path.bytes().all(|b| b.is_ascii_graphic() && b != b'#' && b != b'?')
}
