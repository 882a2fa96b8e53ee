//! What an accept loop does without descriptors or memory: it rests, longer each time, and the node is not ready until
//! the loop can accept again. Without a rest it would spin: the error stays for as long as the lack does.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::coop::unconstrained;

use crate::part::Part;

/// First rest of a loop that cannot accept.
const FIRST_REST: Duration = Duration::from_millis(5);
/// Longest rest: also how long the end of the lack may go unseen.
const LAST_REST: Duration = Duration::from_secs(1);

/// How many accept loops of the process cannot accept.
#[derive(Debug, Clone, Default)]
pub struct Pressure(Arc<AtomicUsize>);

impl Pressure {
    /// Whether all accept loops can accept.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// The state of one more accept loop.
    #[must_use]
    pub fn accept_loop(&self) -> AcceptBackoff {
        AcceptBackoff { all: self.clone(), rest: None }
    }
}

impl Part for Pressure {
    fn name(&self) -> String {
        "accept".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        let problem = "connections cannot be accepted: no open files or no memory left; raise the limit of open files \
                       (LimitNOFILE), or lower max_connections of the endpoints";
        (!self.is_none()).then(|| problem.to_owned())
    }
}

/// One accept loop that may be in trouble. Dropping it ends its trouble.
#[derive(Debug)]
pub struct AcceptBackoff {
    all: Pressure,
    rest: Option<Duration>,
}

impl AcceptBackoff {
    /// The next connection that `accept` gives; rests while the process lacks what it needs to accept.
    pub async fn next<T, A: Future<Output = io::Result<T>>>(&mut self, what: &str, accept: impl Fn() -> A) -> T {
        loop {
            let accepted = if self.rest.is_some() {
                // Accepting works again if it would wait for a connection, even if none comes.
                let Some(accepted) = unconstrained(accept()).now_or_never() else {
                    self.end();
                    continue;
                };
                accepted
            } else {
                accept().await
            };
            match accepted {
                Ok(accepted) => {
                    self.end();
                    return accepted;
                }
                Err(error) if is_about_one_connection(&error) => {}
                Err(error) => {
                    let rest = self.begin(&error, what);
                    tokio::time::sleep(rest).await;
                }
            }
        }
    }

    /// Notes a failed accept and says how long to rest. Logged when it begins, not each time.
    fn begin(&mut self, error: &io::Error, what: &str) -> Duration {
        let rest = match self.rest {
            Some(rest) => (rest * 2).min(LAST_REST),
            None => {
                tracing::warn!(%error, what, "connections cannot be accepted; resting");
                self.all.0.fetch_add(1, Ordering::Relaxed);
                FIRST_REST
            }
        };
        self.rest = Some(rest);
        rest
    }

    /// Notes that accepting works.
    fn end(&mut self) {
        if self.rest.take().is_some() {
            self.all.0.fetch_sub(1, Ordering::Relaxed);
            tracing::warn!("connections are accepted again");
        }
    }
}

impl Drop for AcceptBackoff {
    fn drop(&mut self) {
        if self.rest.take().is_some() {
            self.all.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Whether a failed accept is about one connection alone, so that the next one may work.
fn is_about_one_connection(error: &io::Error) -> bool {
    use nix::libc;
    // accept(2) also returns errors that the network already has for the new connection.
    let of_the_network = [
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
    kinds.contains(&error.kind()) || error.raw_os_error().is_some_and(|code| of_the_network.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full() -> io::Error {
        io::Error::from_raw_os_error(nix::libc::EMFILE)
    }

    #[test]
    fn rests_grow_from_5_ms_to_1_s_and_start_anew_after_a_success() {
        let pressure = Pressure::default();
        let mut trouble = pressure.accept_loop();
        let rests: Vec<_> = (0..10).map(|_| trouble.begin(&full(), "a port").as_millis()).collect();
        assert_eq!(rests, [5, 10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
        trouble.end();
        assert_eq!(trouble.begin(&full(), "a port"), FIRST_REST);
    }

    #[test]
    fn the_process_is_under_pressure_while_any_loop_is() {
        let pressure = Pressure::default();
        let (mut one, mut two) = (pressure.accept_loop(), pressure.accept_loop());
        let _ = (one.begin(&full(), "a port"), one.begin(&full(), "a port"), two.begin(&full(), "a guest"));
        one.end();
        assert!(!pressure.is_none());
        drop(two);
        assert!(pressure.is_none(), "a loop that ends has no trouble any more");
    }

    #[test]
    fn a_lack_is_no_matter_of_one_connection() {
        for code in [nix::libc::EMFILE, nix::libc::ENFILE, nix::libc::ENOMEM, nix::libc::ENOBUFS] {
            assert!(!is_about_one_connection(&io::Error::from_raw_os_error(code)));
        }
        assert!(is_about_one_connection(&io::ErrorKind::ConnectionAborted.into()));
        assert!(is_about_one_connection(&io::Error::from_raw_os_error(nix::libc::EPROTO)));
    }
}
