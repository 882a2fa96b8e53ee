//! What an accept loop does without descriptors or memory: it rests, longer each time, and the node is not ready until
//! the loop can accept again. Without a rest it would spin: the error stays for as long as the lack does.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::coop::unconstrained;

use crate::part::Component;

/// First rest of a loop that cannot accept.
const INITIAL_DELAY: Duration = Duration::from_millis(5);
/// Longest rest: also how long the end of the lack may go unseen.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// How many accept loops of the process cannot accept.
#[derive(Debug, Clone, Default)]
pub struct AcceptPressure(Arc<AtomicUsize>);

impl AcceptPressure {
    /// Whether all accept loops can accept.
    #[must_use]
    pub fn is_clear(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// The state of one more accept loop.
    #[must_use]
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

    fn problem(&self) -> Option<String> {
        let message = "connections cannot be accepted: no open files or no memory left; raise the limit of open files \
                       (LimitNOFILE), or lower max_connections of the endpoints";
        (!self.is_clear()).then(|| message.to_owned())
    }
}

/// One accept loop that may be in trouble. Dropping it ends its trouble.
#[derive(Debug)]
pub struct AcceptBackoff {
    pressure: AcceptPressure,
    delay: Option<Duration>,
}

impl AcceptBackoff {
    /// The next connection that `accept` gives; rests while the process lacks what it needs to accept.
    pub async fn next<T, A: Future<Output = io::Result<T>>>(&mut self, listener: &str, accept: impl Fn() -> A) -> T {
        loop {
            let accepted = if self.delay.is_some() {
                // Accepting works again if it would wait for a connection, even if none comes.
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

    /// Notes a failed accept and says how long to rest. Logged when it begins, not each time.
    fn on_failure(&mut self, error: &io::Error, listener: &str) -> Duration {
        let delay = match self.delay {
            Some(delay) => (delay * 2).min(MAX_DELAY),
            None => {
                tracing::warn!(%error, listener, "connections cannot be accepted; resting");
                self.pressure.0.fetch_add(1, Ordering::Relaxed);
                INITIAL_DELAY
            }
        };
        self.delay = Some(delay);
        delay
    }

    /// Notes that accepting works.
    fn on_success(&mut self) {
        if self.delay.take().is_some() {
            self.pressure.0.fetch_sub(1, Ordering::Relaxed);
            tracing::warn!("connections are accepted again");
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

/// Whether a failed accept is about one connection alone, so that the next one may work.
fn is_connection_error(error: &io::Error) -> bool {
    use nix::libc;
    // accept(2) also returns errors that the network already has for the new connection.
    let network_errors = [
        libc::ENETDOWN,
        libc::EPROTO,
        libc::ENOPROTOOPT,
        libc::EHOSTDOWN,
        libc::ENONET,
        libc::EHOSTUNREACH,
        libc::EOPNOTSUPP,
        libc::ENETUNREACH,
    ];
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
        let (mut first, mut second) = (pressure.accept_loop(), pressure.accept_loop());
        let _ = (first.on_failure(&emfile(), "a port"), first.on_failure(&emfile(), "a port"), second.on_failure(&emfile(), "a guest"));
        first.on_success();
        assert!(!pressure.is_clear());
        drop(second);
        assert!(pressure.is_clear(), "a loop that ends has no trouble any more");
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
