//! Limits how many TLS handshakes of one endpoint go on at a time. One that finds no place waits; sources take turns.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::fair_queue::{Line, Source};

/// The places of one endpoint. The lock is the endpoint's own and taken twice per handshake.
#[derive(Default)]
pub(crate) struct Handshakes {
    now: Mutex<Now>,
}

#[derive(Default)]
struct Now {
    taken: usize,
    line: Line<HandshakePlace>,
}

/// The place of one handshake. When it is dropped, the next waiter has it.
pub struct HandshakePlace(Option<Arc<Handshakes>>);

impl Handshakes {
    /// Waits for one of `most` places. The caller sets a deadline.
    pub(crate) async fn place(self: &Arc<Self>, source: Source, most: usize) -> HandshakePlace {
        let given = {
            let mut now = self.lock();
            if now.taken < most {
                now.taken += 1;
                return HandshakePlace(Some(Arc::clone(self)));
            }
            now.line.join(source)
        };
        match given.await {
            Ok(place) => place,
            // Never happens: the line drops only waiters that have given up.
            Err(_) => std::future::pending().await,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Now> {
        // Nothing in a critical section can panic half-way.
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for HandshakePlace {
    fn drop(&mut self) {
        let Some(handshakes) = self.0.take() else { return };
        let mut now = handshakes.lock();
        if let Err(mut unused) = now.line.give(Self(Some(Arc::clone(&handshakes)))) {
            unused.0 = None;
            now.taken -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use futures_util::FutureExt;

    use super::*;

    fn of(last: u8) -> Source {
        IpAddr::from([192, 0, 2, last]).into()
    }

    #[test]
    fn one_more_than_the_places_waits_and_another_source_is_next() {
        let handshakes = Arc::<Handshakes>::default();
        let mut held: Vec<_> =
            (0..64).map(|_| handshakes.place(of(1), 64).now_or_never().expect("all for one who is alone")).collect();
        let mut more: Vec<_> = (0..3).map(|_| Box::pin(handshakes.place(of(1), 64))).collect();
        assert!(more.iter_mut().all(|place| place.now_or_never().is_none()));
        let mut other = Box::pin(handshakes.place(of(2), 64));
        assert!((&mut other).now_or_never().is_none());
        held.truncate(62);
        let second = other.now_or_never();
        assert!(second.is_some(), "a single call of another source has its turn before the thousandth of the first");
        let first: Vec<_> = more.iter_mut().filter_map(FutureExt::now_or_never).collect();
        assert_eq!(first.len(), 1);
    }

    #[test]
    fn a_place_that_was_given_to_somebody_who_has_just_left_is_not_lost() {
        let handshakes = Arc::<Handshakes>::default();
        let place = || handshakes.place(Source::GUEST, 1);
        let held = place().now_or_never().expect("free");
        let (mut leaves, mut stays) = (Box::pin(place()), Box::pin(place()));
        assert!((&mut leaves).now_or_never().is_none() && (&mut stays).now_or_never().is_none());
        drop(held);
        drop(leaves);
        assert!(stays.now_or_never().is_some());
        assert_eq!(handshakes.lock().taken, 0);
        assert!(place().now_or_never().is_some());
    }
}
