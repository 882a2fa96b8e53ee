//! HTTP version detection, from ALPN or else from the first bytes of the connection.

use std::io;
use std::time::Duration;

use nova_audit::Reason;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout};

use super::ProxySide;
use super::graceful::drain_grace_period;
use crate::cause::log_cause;
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::net::stream::PrefixedStream;
use crate::tls::{ALPN_HTTP1, ALPN_HTTP2};

/// The HTTP/2 connection preface (RFC 9113, section 3.4), which no HTTP/1 request starts with.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) enum HttpVersion {
    Http1,
    Http2,
}

/// Detects the HTTP version and returns it with a stream that replays the bytes read.
///
/// Returns the close reason if the connection ends first.
pub(super) async fn detect_version(
    side: &impl ProxySide,
    stream: PrefixedStream,
    close_watcher: &mut CloseWatcher,
) -> Result<(HttpVersion, PrefixedStream), Reason> {
    match stream.alpn() {
        Some(protocol) if protocol == ALPN_HTTP2 => return Ok((HttpVersion::Http2, stream)),
        Some(protocol) if protocol == ALPN_HTTP1 => return Ok((HttpVersion::Http1, stream)),
        _ => {}
    }
    tokio::select! {
        biased;
        reason = until_close_required(side, close_watcher) => Err(reason),
        read = timeout(side.limits().idle_timeout, read_preface(stream, side.limits().request_head.head_timeout)) => match read {
            Ok(Ok(stream)) if stream.prefix().starts_with(PREFACE) => Ok((HttpVersion::Http2, stream)),
            Ok(Ok(stream)) => Ok((HttpVersion::Http1, stream)),
            Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => Err(Reason::IdleTimeout),
            Ok(Err(error)) => {
                log_cause!(&error, "failed to read from the client");
                Err(Reason::Reset)
            }
            Err(_) => Err(Reason::IdleTimeout),
        },
    }
}

/// Reads until the bytes either match the HTTP/2 preface or diverge from it.
async fn read_preface(mut stream: PrefixedStream, head_timeout: Duration) -> io::Result<PrefixedStream> {
    let mut buf = [0; PREFACE.len()];
    let mut filled = stream.read(&mut buf).await?;
    let read_remainder = async {
        while (1..PREFACE.len()).contains(&filled) && buf[..filled] == PREFACE[..filled] {
            match stream.read(&mut buf[filled..]).await? {
                0 => break,
                read => filled += read,
            }
        }
        Ok::<_, io::Error>(())
    };

    timeout(head_timeout, read_remainder).await??;
    let (unread, stream) = stream.into_parts();
    Ok(PrefixedStream::new([&buf[..filled], &unread].concat().into(), stream))
}

/// Resolves when a connection that has not sent a request yet must close. A drain allows a grace period for the first
/// request.
pub(super) async fn until_close_required(side: &impl ProxySide, close_watcher: &mut CloseWatcher) -> Reason {
    let mut deadline = None;
    loop {
        let event = tokio::select! {
            biased;
            event = close_watcher.next() => event,
            () = sleep_until_opt(deadline) => return Reason::Done,
        };
        match event {
            ConnectionEvent::Draining if side.accepted_during_drain() => {}
            ConnectionEvent::Draining => deadline = Some(Instant::now() + drain_grace_period(side.endpoint())),
            ConnectionEvent::Shutdown(reason) | ConnectionEvent::Abort(reason) => return reason,
            ConnectionEvent::LifetimeExpired => return Reason::MaxLifetime,
            ConnectionEvent::Closed => return Reason::Draining,
            ConnectionEvent::PolicyChanged if side.is_still_allowed() => {}
            ConnectionEvent::PolicyChanged => return Reason::PolicyRevoked,
        }
    }
}

/// Sleeps until `deadline`, or forever if there is none.
async fn sleep_until_opt(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
