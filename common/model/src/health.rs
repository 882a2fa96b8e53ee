//! How an app is asked whether it is well.

use std::time::Duration;

use nova_daemon::report::InvalidFieldError;

use super::settings::settings;
use crate::protocol::Protocol;

/// What an app is asked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum HealthCheck {
    /// It accepts a connection.
    #[default]
    Connect,
    /// It answers a GET of this path with 2xx.
    Http(String),
    /// Its `grpc.health.v1.Health` says SERVING of the whole server.
    Grpc,
}

settings! {
    /// How often it is asked. The strictest plan of its ports is the endpoint's.
    HealthPlan {
        /// Between checks of an app that has answered.
        interval: Duration = Duration::from_secs(2), "interval_ms" in 50..=60_000;
        /// Until a check counts as failed.
        timeout: Duration = Duration::from_secs(1), "timeout_ms" in 1..=60_000;
        /// Failed checks in a row until an app counts as unhealthy.
        unhealthy_after: u32 = 3, "unhealthy_after" in 1..=1_000;
    }
}

impl HealthCheck {
    /// From what people and novalet write.
    ///
    /// # Errors
    /// When both are asked for, or the path cannot be.
    pub fn new(http_path: Option<&str>, grpc: bool) -> Result<Self, InvalidFieldError> {
        match http_path {
            Some(_) if grpc => Err(InvalidFieldError::new("health", "health has both http_path and grpc", "keep one")),
            Some(path) if is_plain_path(path) => Ok(Self::Http(path.to_owned())),
            Some(_) => Err(InvalidFieldError::new(
                "http_path",
                "http_path is not a plain absolute path",
                "write an absolute path of printable ASCII, without a query",
            )),
            None => Ok(if grpc { Self::Grpc } else { Self::Connect }),
        }
    }

    /// Why an app that speaks `protocol` could not answer.
    pub(super) fn check_protocol(&self, protocol: Protocol) -> Option<InvalidFieldError> {
        let (message, remedy) = match (self, protocol) {
            (Self::Http(_), Protocol::Grpc) => {
                ("http_path asks in HTTP/1.1, which an app of grpc does not speak", "write grpc: true")
            }
            (Self::Grpc, Protocol::Http) => {
                ("grpc asks in HTTP/2, which an app of http is not spoken to in", "write http_path: /health")
            }
            _ => return None,
        };
        Some(InvalidFieldError::new("health", message, remedy))
    }
}

impl HealthPlan {
    /// The one of several ports.
    #[must_use]
    pub fn strictest(plans: impl IntoIterator<Item = Self>) -> Self {
        let stricter = |a: Self, b: Self| Self {
            interval: a.interval.min(b.interval),
            timeout: a.timeout.min(b.timeout),
            unhealthy_after: a.unhealthy_after.min(b.unhealthy_after),
        };
        plans.into_iter().reduce(stricter).unwrap_or_default()
    }
}

/// Whether `path` can be asked for: absolute, printable ASCII, at most 1,024 bytes, without query and fragment.
fn is_plain_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= 1024 && path.bytes().all(|b| b.is_ascii_graphic() && b != b'#' && b != b'?')
}
