//! The begin of an opaque tunnel. Either side may speak first, and what the app sends is checked before it passes.
//! [`begin`] ends when nothing is left to check.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::hellos::{Answer, Hellos, Refused};
use crate::copy::{Bounds, Side};
use crate::egress::client_hello::{self, HELLO_MAX, TLS, Verdict};
use crate::net::stream::{Prefixed, Stream};
use crate::reason::Reason;
use crate::state::pace::Pace;

/// How a tunnel started.
pub(super) struct Opening {
    pub(super) caller: Side,
    pub(super) callee: Side,
    /// Read from the caller, checked, not sent yet.
    pub(super) first: Vec<u8>,
    /// Bytes of the caller that the callee has got.
    pub(super) from_caller: u64,
    /// Bytes of the callee that the caller has got.
    pub(super) to_caller: u64,
    /// Why the tunnel must not go on.
    pub(super) refused: Option<Reason>,
    /// A side was reset, or neither said anything in time: the copy would not see that again.
    pub(super) ended: Option<Reason>,
}

/// Carries a tunnel to `host` until the app can send no further ClientHello whose name would have to be checked.
pub(super) async fn begin(caller: Prefixed, callee: Stream, host: &str, to_workload: bool, bounds: &Bounds) -> Opening {
    let mut opening = first_bytes(caller, callee, host, to_workload, bounds).await;
    let goes_on = opening.refused.is_none() && opening.ended.is_none();
    if goes_on && opening.first.first() == Some(&TLS) && !client_hello::is_address(host) {
        follow(&mut opening, host, bounds).await;
    }
    opening
}

/// Passes on what the callee sends, until the caller's first bytes have come and are checked.
async fn first_bytes(caller: Prefixed, callee: Stream, host: &str, to_workload: bool, bounds: &Bounds) -> Opening {
    let (mut caller, mut callee) = (Side::from(caller), Side::from(callee));
    let mut first = std::mem::take(&mut caller.first).to_vec();
    let (mut to_caller, mut ended, mut callee_ended) = (0, None, false);
    let (mut from_caller, mut from_callee) = (vec![0; 4096], vec![0; 16 * 1024]);
    let mut refused = None;
    loop {
        let verdict = if first.is_empty() { Verdict::Incomplete } else { client_hello::kind(&first) };
        if verdict != Verdict::Incomplete {
            refused = client_hello::check(&verdict, host, to_workload);
            break;
        }
        if first.len() >= HELLO_MAX {
            refused = Some(Reason::SniMismatch);
            break;
        }
        tokio::select! {
            read = caller.stream.read(&mut from_caller) => match read {
                // The copy sees the same end again and passes it on.
                Ok(0) => break,
                Ok(read) => first.extend_from_slice(&from_caller[..read]),
                Err(_) => {
                    ended = Some(Reason::Reset);
                    break;
                }
            },
            read = callee.stream.read(&mut from_callee), if !callee_ended => {
                // When the callee ends its side, the caller's first bytes are still to be checked. So they are when the caller
                // takes no more: it may have spoken before it left.
                let passed = match read {
                    Ok(0) => caller.stream.shutdown().await.map(|()| 0).or_else(|error| not_taken(&mut caller, error)),
                    Ok(read) => send(&mut caller, &from_callee[..read], &bounds.down, bounds.idle).await,
                    Err(error) => Err(error),
                };
                let Ok(passed) = passed else {
                    ended = Some(Reason::Reset);
                    break;
                };
                callee_ended = passed == 0;
                to_caller += passed as u64;
            },
            () = tokio::time::sleep(bounds.idle) => {
                ended = Some(Reason::IdleTimeout);
                break;
            }
        }
    }
    Opening { caller, callee, first, from_caller: 0, to_caller, refused, ended }
}

/// Carries a tunnel that began with a ClientHello for `host` until no other can follow. A refused one is in `first`.
async fn follow(opening: &mut Opening, host: &str, bounds: &Bounds) {
    let mut hellos = Hellos::new(std::mem::take(&mut opening.first));
    let mut answer = Answer::default();
    let (mut from_caller, mut from_callee) = (vec![0; 4096], vec![0; 16 * 1024]);
    loop {
        let passed = match hellos.next(host) {
            Ok(passed) => passed,
            Err(Refused(hello)) => {
                opening.first = hello;
                opening.refused = Some(Reason::SniMismatch);
                return;
            }
        };
        if !passed.is_empty() {
            match send(&mut opening.callee, &passed, &bounds.up, bounds.idle).await {
                // No other ClientHello reaches it either. The copy passes on what it has said last.
                Ok(0) => break,
                Ok(sent) => opening.from_caller += sent as u64,
                Err(_) => {
                    opening.ended = Some(Reason::Reset);
                    return;
                }
            }
        }
        if hellos.are_over(answer.said) {
            break;
        }
        tokio::select! {
            read = opening.caller.stream.read(&mut from_caller) => match read {
                // The copy sees the same end again and passes it on.
                Ok(0) => break,
                Ok(read) => hellos.unread.extend_from_slice(&from_caller[..read]),
                Err(_) => opening.ended = Some(Reason::Reset),
            },
            read = opening.callee.stream.read(&mut from_callee) => match read {
                // A callee that has ended its side asks for no other ClientHello.
                Ok(0) => break,
                Ok(read) => {
                    answer.see(&from_callee[..read]);
                    match send(&mut opening.caller, &from_callee[..read], &bounds.down, bounds.idle).await {
                        Ok(sent) => opening.to_caller += sent as u64,
                        Err(_) => opening.ended = Some(Reason::Reset),
                    }
                }
                Err(_) => opening.ended = Some(Reason::Reset),
            },
            () = tokio::time::sleep(bounds.idle) => opening.ended = Some(Reason::IdleTimeout),
        }
        if opening.ended.is_some() {
            return;
        }
    }
    opening.first = hellos.unread;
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
    use crate::copy::both_ways;
    use crate::copy::tests::{bounds, pair, to_nobody};
    use crate::egress::client_hello::tests::client_hello;

    #[tokio::test]
    async fn an_app_whose_hello_is_answered_with_a_reset_is_reset_after_the_last_words() {
        let ((mut app, caller), callee) = (pair().await, to_nobody(true).await);
        let caller = Prefixed::new(client_hello("api.test").into(), Stream::Tcp(caller));
        let bounds = bounds();
        let opening = begin(caller, Stream::Tcp(callee), "api.test", false, &bounds).await;
        assert_eq!((opening.refused, opening.ended), (None, None));
        let copy = both_ways(opening.caller, opening.callee, bounds, pending());
        let outcome = tokio::time::timeout(Duration::from_secs(20), copy).await.expect("the app is not waited for");
        assert_eq!(outcome.close, Reason::Reset);
        let mut heard = Vec::new();
        let end = app.read_to_end(&mut heard).await;
        assert_eq!((&heard[..], end.is_err()), (&b"too much"[..], true), "{end:?}");
    }
}
