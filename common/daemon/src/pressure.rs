//! Exponential backoff for accept loops that run out of descriptors or memory.
//!
//! The error persists as long as the shortage does, so a loop that retried immediately would spin. The node is not
//! ready while any loop is backing off.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use nova_proto::admin::Problem;
use tokio::task::coop::unconstrained;

use crate::component::Component;

const INITIAL_DELAY: Duration = Duration::from_millis(5);
/// Also bounds how long it takes to notice that the shortage has ended.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// The number of accept loops in the process that are backing off.
#[derive(Debug, Clone, Default)]
pub struct AcceptPressure(Arc<AtomicUsize>);

impl AcceptPressure {
    /// Returns `true` if no accept loop is backing off.
    fn is_clear(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// Creates the backoff state for a new accept loop.
    pub fn accept_loop(&self) -> AcceptBackoff {
        AcceptBackoff { pressure: self.clone(), delay: None }
    }
}

impl Component for AcceptPressure {
    fn name(&self) -> String {
        "accept".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        let message = "cannot accept connections: out of file descriptors or memory; raise the open file limit \
             (LimitNOFILE), or lower max_connections of the endpoints";
        (!self.is_clear()).then(|| Problem::other(message))
    }
}

/// The backoff state of one accept loop. Dropping it removes the loop from the [`AcceptPressure`] count.
#[derive(Debug)]
pub struct AcceptBackoff {
    pressure: AcceptPressure,
    delay: Option<Duration>,
}

impl AcceptBackoff {
    /// Returns the next connection from `accept`, backing off on resource errors. `listener` names the loop in log
    /// messages.
    pub async fn next<T, A: Future<Output = io::Result<T>>>(&mut self, listener: &str, accept: impl Fn() -> A) -> T {
        loop {
            let accepted = if self.delay.is_some() {
                // `Pending` also means that the shortage has ended, even if no connection arrives.
                let Some(accepted) = unconstrained(accept()).now_or_never() else {
                    self.on_success();
                    continue;
                };
                accepted
            } else {
                accept().await
            };
            match accepted {
                Ok(accepted) => {
                    self.on_success();
                    return accepted;
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    let delay = self.on_failure(&error, listener);
                    tokio::time::sleep(delay).await;
                }
            }
        }
    }

    /// Records a failed accept and returns the next delay. Only the first failure is logged.
    fn on_failure(&mut self, error: &io::Error, listener: &str) -> Duration {
        let delay = match self.delay {
            Some(delay) => (delay * 2).min(MAX_DELAY),
            None => {
                tracing::warn!(%error, listener, "cannot accept connections; backing off");
                self.pressure.0.fetch_add(1, Ordering::Relaxed);
                INITIAL_DELAY
            }
        };

        self.delay = Some(delay);
        delay
    }

    fn on_success(&mut self) {
        if self.delay.take().is_some() {
            self.pressure.0.fetch_sub(1, Ordering::Relaxed);
            tracing::warn!("accepting connections again");
        }
    }
}

impl Drop for AcceptBackoff {
    fn drop(&mut self) {
        if self.delay.take().is_some() {
            self.pressure.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Returns `true` if `error` affects only one connection, so the next accept may succeed.
fn is_connection_error(error: &io::Error) -> bool {
    use nix::libc::{EHOSTDOWN, EHOSTUNREACH, ENETDOWN, ENETUNREACH, ENONET, ENOPROTOOPT, EOPNOTSUPP, EPROTO};
    // accept(2) also reports network errors that are already pending on the new connection.
    let network_errors = [ENETDOWN, EPROTO, ENOPROTOOPT, EHOSTDOWN, ENONET, EHOSTUNREACH, EOPNOTSUPP, ENETUNREACH];
    let kinds = [io::ErrorKind::ConnectionAborted, io::ErrorKind::ConnectionReset, io::ErrorKind::Interrupted];
    kinds.contains(&error.kind()) || error.raw_os_error().is_some_and(|code| network_errors.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn emfile() -> io::Error {
        io::Error::from_raw_os_error(nix::libc::EMFILE)
    }

    #[test]
    fn doubles_delay_and_resets_on_success() {
        let pressure = AcceptPressure::default();
        let mut backoff = pressure.accept_loop();
        let delays: Vec<_> = (0..10).map(|_| backoff.on_failure(&emfile(), "a port").as_millis()).collect();
        assert_eq!(delays, [5, 10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
        backoff.on_success();
        assert_eq!(backoff.on_failure(&emfile(), "a port"), INITIAL_DELAY);
    }

    #[test]
    fn reports_pressure_from_any_loop() {
        let pressure = AcceptPressure::default();
        let mut first = pressure.accept_loop();
        let mut second = pressure.accept_loop();
        first.on_failure(&emfile(), "a port");
        first.on_failure(&emfile(), "a port");
        second.on_failure(&emfile(), "a guest");
        first.on_success();
        assert!(!pressure.is_clear());

        drop(second);
        assert!(pressure.is_clear(), "a dropped loop no longer counts");
    }

    #[test]
    fn classifies_accept_errors() {
        for code in [nix::libc::EMFILE, nix::libc::ENFILE, nix::libc::ENOMEM, nix::libc::ENOBUFS] {
            assert!(!is_connection_error(&io::Error::from_raw_os_error(code)));
        }
        assert!(is_connection_error(&io::ErrorKind::ConnectionAborted.into()));
        assert!(is_connection_error(&io::Error::from_raw_os_error(nix::libc::EPROTO)));
    }
}
