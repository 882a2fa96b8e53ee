//! The opening phase of an opaque tunnel. Either side may send first, and the client's bytes pass through an
//! [`SniTracker`].

use std::io;
use std::time::Duration;

use nova_audit::Reason;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use crate::cause::log_cause;
use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::net::stream::{PrefixedStream, Stream, write_and_flush};
use crate::protocol::client_hello::{SniError, SniTracker};
use crate::proxy::copy::{Activity, CopyLimits, CopySide};
use crate::tls::is_certificate_rejection;

/// How long to withhold a likely ClientHello prefix while waiting for the rest, so that the upstream normally sees no
/// part of a rejected one. It is then forwarded, in case it is a complete message of another protocol.
const PREFIX_DELAY: Duration = Duration::from_millis(500);

/// Both sides of a tunnel during its opening phase.
pub(super) struct TunnelOpening {
    pub(super) caller: CopySide,
    pub(super) callee: CopySide,
    /// Bytes forwarded from the caller.
    pub(super) from_caller: u64,
    /// Bytes forwarded to the caller.
    pub(super) to_caller: u64,
    /// Whether the caller has sent a ClientHello that passed the check.
    pub(super) has_client_hello: bool,
}

/// The reason a tunnel ended during its opening phase.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OpeningError {
    Rejected(SniError),
    /// A reset or timeout, which the copy loop would not observe again.
    Closed(Reason),
}

impl TunnelOpening {
    pub(super) fn new(caller: PrefixedStream, callee: Stream) -> Self {
        Self { caller: caller.into(), callee: callee.into(), from_caller: 0, to_caller: 0, has_client_hello: false }
    }

    /// Forwards data until the client can send no further ClientHello. Unsent client bytes remain buffered in `caller`.
    pub(super) async fn check(&mut self, tracker: SniTracker<'_>, limits: &CopyLimits) -> Result<(), OpeningError> {
        let activity = Activity::new();
        tokio::select! {
            biased;
            result = self.forward(tracker, limits, &activity) => result,
            reason = limits.idle.until_exceeded(&activity) => Err(OpeningError::Closed(reason)),
        }
    }

    async fn forward(
        &mut self,
        mut tracker: SniTracker<'_>,
        limits: &CopyLimits,
        activity: &Activity,
    ) -> Result<(), OpeningError> {
        tracker.client_sent(&std::mem::take(&mut self.caller.prefix))?;
        let mut caller_buf = Vec::with_capacity(4096);
        let mut callee_buf = Vec::with_capacity(16 * 1024);

        let mut callee_closed = false;
        let mut delay_elapsed = false;
        while !tracker.is_done() {
            let should_delay = tracker.has_likely_hello_prefix() && !std::mem::take(&mut delay_elapsed);
            let checked = if should_delay { Vec::new() } else { tracker.take_checked() };
            if !checked.is_empty() {
                match send(&mut self.callee, &checked, &limits.up).await? {
                    // The upstream has stopped reading. The copy loop delivers its remaining output.
                    0 => break,
                    sent => self.from_caller += sent as u64,
                }
            }

            caller_buf.clear();
            callee_buf.clear();

            tokio::select! {
                read = self.caller.stream.read_buf(&mut caller_buf) => match read.inspect(|len| activity.on_read(*len))? {
                    // The copy sees the same EOF again and forwards it.
                    0 => tracker.client_closed()?,
                    read => tracker.client_sent(&caller_buf[..read])?,
                },
                read = self.callee.stream.read_buf(&mut callee_buf), if !callee_closed => {
                    let bytes = &callee_buf[..read?];
                    activity.on_read(bytes.len());
                    tracker.server_sent(bytes);
                    // Checking continues after either side half-closes: the upstream may still be reading.
                    let sent = match bytes {
                        [] if tracker.is_done() => 0,
                        [] => self.caller.stream.shutdown().await.map(|()| 0).or_else(|error| handle_write_error(&mut self.caller, error))?,
                        bytes => send(&mut self.caller, bytes, &limits.down).await?,
                    };
                    callee_closed = sent == 0;
                    self.to_caller += sent as u64;
                },
                () = sleep(PREFIX_DELAY), if should_delay => delay_elapsed = true,
            }
        }

        self.caller.prefix = tracker.take_checked().into();
        self.has_client_hello = tracker.has_client_hello();
        Ok(())
    }
}

impl From<SniError> for OpeningError {
    fn from(violation: SniError) -> Self {
        Self::Rejected(violation)
    }
}

impl From<io::Error> for OpeningError {
    fn from(error: io::Error) -> Self {
        log_cause!(&error, "tunnel failed");
        Self::Closed(if is_certificate_rejection(&error) { Reason::UpstreamIdentity } else { Reason::Reset })
    }
}

/// Writes `bytes` subject to the endpoint's bandwidth limit.
///
/// Returns the number written, or 0 if the peer has stopped reading.
async fn send(peer: &mut CopySide, bytes: &[u8], limiter: &BandwidthLimiter) -> io::Result<usize> {
    if limiter.chunk_size().is_some() {
        tokio::time::sleep(limiter.charge(bytes.len())).await;
    }
    let sent = write_and_flush(&mut peer.stream, bytes).await;
    sent.map(|()| bytes.len()).or_else(|error| handle_write_error(peer, error))
}

/// Maps a broken pipe or reset to a zero-length write, since the peer may have sent data that still has to be
/// delivered.
///
/// The copy loop hits a broken pipe again by itself. A reset is saved for it, because the kernel reports that only
/// once.
fn handle_write_error(peer: &mut CopySide, error: io::Error) -> io::Result<usize> {
    match error.kind() {
        io::ErrorKind::BrokenPipe => {}
        io::ErrorKind::ConnectionReset => peer.on_write_error(&error),
        _ => return Err(error),
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::protocol::client_hello::ExpectedTls;
    use crate::protocol::client_hello::tests::client_hello;
    use crate::proxy::copy::copy_bidirectional;
    use crate::proxy::copy::stream::tests::{closed_upstream, copy_limits, tcp_pair};

    #[tokio::test]
    async fn flushes_upstream_data_before_reset() {
        let (mut app, caller) = tcp_pair().await;
        let callee = closed_upstream(true).await;
        let caller = PrefixedStream::new(client_hello("api.test").into(), Stream::Tcp(caller));
        let limits = copy_limits();
        let mut opening = TunnelOpening::new(caller, Stream::Tcp(callee));
        assert_eq!(opening.check(SniTracker::new(ExpectedTls::Name("api.test")), &limits).await, Ok(()));

        let copy = copy_bidirectional(opening.caller, opening.callee, limits, pending());
        // The app never closes, which must not block the copy.
        let outcome = tokio::time::timeout(Duration::from_secs(20), copy).await.unwrap();
        assert_eq!(outcome.close, Reason::Reset);

        let mut received = Vec::new();
        let end = app.read_to_end(&mut received).await;
        assert_eq!((&received[..], end.is_err()), (&b"too much"[..], true), "{end:?}");
    }
}
