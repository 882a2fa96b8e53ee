//! The start of an opaque tunnel: either side may speak first, and the client's bytes pass through a [`Tracker`].

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use crate::endpoint::bandwidth::Pace;
use crate::net::stream::{Prefixed, Stream};
use crate::protocol::client_hello::{Expected, Tracker, Violation};
use crate::proxy::copy::{Bounds, Side};
use crate::reason::Reason;

/// How long the likely start of a ClientHello waits for its rest, so that the upstream normally sees no part of a
/// refused one. It is forwarded afterwards, in case it is a complete message of another protocol.
const PREFIX_DELAY: Duration = Duration::from_millis(500);

/// A tunnel whose start has been carried.
pub(super) struct Opening {
    pub(super) caller: Side,
    pub(super) callee: Side,
    /// Bytes forwarded from the caller.
    pub(super) from_caller: u64,
    /// Bytes forwarded to the caller.
    pub(super) to_caller: u64,
}

/// The reason why a tunnel ends before it is copied.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stopped {
    Refused(Violation),
    /// A reset or a timeout, which the copy would not observe again.
    Closed(Reason),
}

impl Opening {
    pub(super) fn new(caller: Prefixed, callee: Stream) -> Self {
        Self { caller: caller.into(), callee: callee.into(), from_caller: 0, to_caller: 0 }
    }

    /// Carries the tunnel until the client can send no further ClientHello. Leaves unsent bytes in `caller.first`.
    pub(super) async fn check(&mut self, expected: Expected<'_>, bounds: &Bounds) -> Result<(), Stopped> {
        let mut tracker = Tracker::new(expected);
        tracker.client_sent(&std::mem::take(&mut self.caller.first))?;
        let (mut from_caller, mut from_callee) = (vec![0; 4096], vec![0; 16 * 1024]);
        let (mut callee_closed, mut delay_over) = (false, false);
        while !tracker.is_done() {
            let delays = tracker.has_likely_hello_prefix() && !std::mem::take(&mut delay_over);
            let checked = if delays { Vec::new() } else { tracker.take_checked() };
            if !checked.is_empty() {
                match send(&mut self.callee, &checked, &bounds.up, bounds.idle).await? {
                    // The upstream accepts nothing more. The copy delivers what it sent last.
                    0 => break,
                    sent => self.from_caller += sent as u64,
                }
            }
            tokio::select! {
                read = self.caller.stream.read(&mut from_caller) => match read? {
                    // The copy sees the same EOF again and forwards it.
                    0 => tracker.client_closed()?,
                    read => tracker.client_sent(&from_caller[..read])?,
                },
                read = self.callee.stream.read(&mut from_callee), if !callee_closed => {
                    let bytes = &from_callee[..read?];
                    tracker.server_sent(bytes);
                    // Checking continues after either side half-closes: the upstream may still be reading.
                    let sent = match bytes {
                        [] if tracker.is_done() => 0,
                        [] => self.caller.stream.shutdown().await.map(|()| 0).or_else(|error| not_taken(&mut self.caller, error))?,
                        bytes => send(&mut self.caller, bytes, &bounds.down, bounds.idle).await?,
                    };
                    callee_closed = sent == 0;
                    self.to_caller += sent as u64;
                },
                () = sleep(PREFIX_DELAY), if delays => delay_over = true,
                () = sleep(bounds.idle) => return Err(Stopped::Closed(Reason::IdleTimeout)),
            }
        }
        self.caller.first = tracker.take_checked().into();
        Ok(())
    }
}

impl From<Violation> for Stopped {
    fn from(violation: Violation) -> Self {
        Self::Refused(violation)
    }
}

impl From<io::Error> for Stopped {
    fn from(_: io::Error) -> Self {
        Self::Closed(Reason::Reset)
    }
}

/// Sends at the endpoint's rate, and says how much: nothing when the receiver takes no more. Fails when it does not take
/// all within `idle`.
async fn send(to: &mut Side, bytes: &[u8], pace: &Pace, idle: Duration) -> io::Result<usize> {
    if pace.piece().is_some() {
        tokio::time::sleep(pace.charge(bytes.len())).await;
    }
    let sending = async {
        to.stream.write_all(bytes).await?;
        to.stream.flush().await
    };
    let sent = tokio::time::timeout(idle, sending).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    sent.map(|()| bytes.len()).or_else(|error| not_taken(to, error))
}

/// No failure where the receiver takes no more for good: it may have said something before, and the copy finds out again. A reset is noted
/// for it, since the kernel tells of that only once.
fn not_taken(to: &mut Side, error: io::Error) -> io::Result<usize> {
    match error.kind() {
        io::ErrorKind::BrokenPipe => {}
        io::ErrorKind::ConnectionReset => to.refuse(&error),
        _ => return Err(error),
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::protocol::client_hello::tests::client_hello;
    use crate::proxy::copy::both_ways;
    use crate::proxy::copy::stream::tests::{bounds, pair, to_nobody};

    #[tokio::test]
    async fn an_app_whose_hello_is_answered_with_a_reset_is_reset_after_the_last_words() {
        let ((mut app, caller), callee) = (pair().await, to_nobody(true).await);
        let caller = Prefixed::new(client_hello("api.test").into(), Stream::Tcp(caller));
        let bounds = bounds();
        let mut opening = Opening::new(caller, Stream::Tcp(callee));
        assert_eq!(opening.check(Expected::Name("api.test"), &bounds).await, Ok(()));
        let copy = both_ways(opening.caller, opening.callee, bounds, pending());
        let outcome = tokio::time::timeout(Duration::from_secs(20), copy).await.expect("the app is not waited for");
        assert_eq!(outcome.close, Reason::Reset);
        let mut heard = Vec::new();
        let end = app.read_to_end(&mut heard).await;
        assert_eq!((&heard[..], end.is_err()), (&b"too much"[..], true), "{end:?}");
    }
}
