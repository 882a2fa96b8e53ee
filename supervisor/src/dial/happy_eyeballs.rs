//! Happy Eyeballs (RFC 8305): races connection attempts across the addresses of one host.
//!
//! Address families alternate, starting with IPv6. A new attempt starts every 250 ms or as soon as one fails, and the
//! first connection wins.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nova_audit::Reason;

use super::UpstreamDialError;

/// The delay that RFC 8305 recommends.
pub(super) const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

pub(super) fn shuffle<T>(list: &mut [T]) {
    let hasher = RandomState::new();
    let mut index = 0_usize;
    list.sort_by_cached_key(|_| {
        index += 1;
        hasher.hash_one(index)
    });
}

/// Alternates address families, starting with IPv6 and preserving the order within each family.
pub(super) fn interleave_families(addresses: &[IpAddr]) -> Vec<IpAddr> {
    let (mut v6, mut v4): (Vec<_>, Vec<_>) = addresses.iter().copied().partition(IpAddr::is_ipv6);
    v6.reverse();
    v4.reverse();

    let mut ordered = Vec::with_capacity(addresses.len());
    while !(v6.is_empty() && v4.is_empty()) {
        ordered.extend(v6.pop());
        ordered.extend(v4.pop());
    }

    ordered
}

/// Returns the first connection to succeed, along with its address.
///
/// `addresses` keeps the candidates that neither failed nor won, even if the race is cancelled. If every attempt fails,
/// returns the last error.
pub(super) async fn race<A: Clone + PartialEq, T>(
    addresses: &mut Vec<A>,
    connect: impl AsyncFn(A) -> Result<T, UpstreamDialError>,
) -> Result<(T, A), UpstreamDialError> {
    let mut pending = addresses.clone().into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = UpstreamDialError::new(Reason::ResolveFailed);
    loop {
        if let Some(addr) = pending.next() {
            let connect = &connect;
            attempts.push(async move { (addr.clone(), connect(addr).await) });
        }
        tokio::select! {
            finished = attempts.next() => match finished {
                None => return Err(last_error),
                Some((addr, result)) => {
                    addresses.retain(|other| *other != addr);
                    match result {
                        Ok(connection) => return Ok((connection, addr)),
                        Err(failure) => last_error = failure,
                    }
                }
            },
            () = tokio::time::sleep(CONNECTION_ATTEMPT_DELAY), if pending.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::net::SocketAddr;

    use tokio::time::Instant;

    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| SocketAddr::new(text.parse().unwrap(), 80)).collect()
    }

    /// Runs `future` with paused time and returns its output and the elapsed virtual time.
    fn run<T>(future: impl Future<Output = T>) -> (T, Duration) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let started = Instant::now();
            (future.await, started.elapsed())
        })
    }

    #[test]
    fn interleaves_families_ipv6_first() {
        let all = ["1.1.1.1", "1.1.1.2", "1.1.1.3", "2606::1", "2606::2"].map(|text| text.parse().unwrap());
        let ordered: Vec<_> = interleave_families(&all).iter().map(ToString::to_string).collect();
        assert_eq!(ordered, ["2606::1", "1.1.1.1", "2606::2", "1.1.1.2", "1.1.1.3"]);
    }

    #[test]
    fn starts_next_attempt_after_delay() {
        let mut remaining = addresses(&["2606::1", "1.1.1.1", "1.1.1.2"]);
        let (result, elapsed) = run(race(&mut remaining, async |addr: SocketAddr| match addr.is_ipv6() {
            true => std::future::pending().await,
            false => Ok(addr.ip()),
        }));
        assert_eq!(result.map(|(_, addr)| addr.to_string()), Ok("1.1.1.1:80".to_owned()));
        assert!(elapsed >= CONNECTION_ATTEMPT_DELAY && elapsed < CONNECTION_ATTEMPT_DELAY * 2, "{elapsed:?}");

        // The in-flight address and the untried one remain for the next attempt.
        assert_eq!(remaining, addresses(&["2606::1", "1.1.1.2"]));
    }

    #[test]
    fn starts_next_attempt_on_failure() {
        let tried = RefCell::new(Vec::new());
        let all = addresses(&["1.1.1.1", "1.1.1.2", "1.1.1.3", "1.1.1.4"]);
        let (result, elapsed) = run(race(&mut all.clone(), async |addr| {
            tried.borrow_mut().push(addr);
            if addr == all[2] { Ok(()) } else { Err(UpstreamDialError::for_addr(Reason::UpstreamRefused, addr)) }
        }));
        assert_eq!(result.map(|((), addr)| addr), Ok(all[2]));
        assert_eq!(*tried.borrow(), all[..3]);
        assert!(elapsed < CONNECTION_ATTEMPT_DELAY, "{elapsed:?}");
    }

    #[test]
    fn returns_last_error() {
        let mut all = addresses(&["1.1.1.1", "1.1.1.2"]);
        let (result, _) =
            run(race(&mut all, async |addr| Err::<(), _>(UpstreamDialError::for_addr(Reason::UpstreamTimeout, addr))));
        assert_eq!(result, Err(UpstreamDialError::for_addr(Reason::UpstreamTimeout, addresses(&["1.1.1.2"])[0])));
        assert!(all.is_empty());
    }
}
