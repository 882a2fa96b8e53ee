//! Tunnels governed by HTTP rules. The app must send cleartext, or TLS that a rule allows the supervisor to intercept.

use nova_audit::Reason;
use nova_engine::input::Input;
use nova_engine::transport::TunnelRules;
use nova_model::host::Host;
use tokio::io::AsyncReadExt;

use super::TunnelTarget;
use super::reject::close_with_error;
use crate::audit::Record;
use crate::net::stream::PrefixedStream;
use crate::protocol::client_hello::HANDSHAKE;
use crate::proxy::egress::{GuestConnection, intercept, unless_drained};

/// Returns the app's stream with at least one byte of plaintext buffered.
///
/// Returns `None` if the tunnel was closed instead, with the reason in `record`.
pub(super) async fn into_plaintext(
    guest: &GuestConnection,
    client: PrefixedStream,
    TunnelTarget { host, port, .. }: &TunnelTarget,
    to_workload: bool,
    may_intercept: bool,
    record: &mut Record,
) -> Option<PrefixedStream> {
    // Anything that is not TLS goes to the HTTP parser, which rejects other protocols.
    if !is_tls(&client) {
        return Some(client);
    }
    if may_intercept && is_intercepted(guest, host, *port) {
        return intercept::terminate(guest, client, host, record).await;
    }

    let reason = if to_workload { Reason::AppTlsToWorkload } else { Reason::NeedsOpaqueGrant };
    record.deny(reason);
    guest.throttle_denial().await;
    close_with_error(client.into_parts().1, reason, record).await;
    None
}

/// Returns whether the active policy intercepts TLS to `host:port`. Returns `true` if no policy is loaded.
pub(crate) fn is_intercepted(guest: &GuestConnection, host: &Host, port: u16) -> bool {
    let Some(policy) = guest.egress.policy.load() else { return true };
    let input = Input::egress_connect(guest.subject.as_str(), host, port);
    TunnelRules::new(policy.data(), &input).intercepts()
}

/// Returns whether the stream, whose first bytes have been read, starts like an HTTP method or the HTTP/2 preface.
pub(super) fn may_be_http(client: &PrefixedStream) -> bool {
    let mut method = client.prefix().iter().take_while(|byte| **byte != b' ');
    method.all(|byte| byte.is_ascii_alphabetic() || matches!(byte, b'-' | b'_'))
}

/// Returns whether the stream, whose first bytes have been read, starts with a TLS record.
pub(super) fn is_tls(client: &PrefixedStream) -> bool {
    client.prefix().first() == Some(&HANDSHAKE)
}

pub(super) async fn read_first_bytes(
    guest: &GuestConnection,
    client: PrefixedStream,
    record: &mut Record,
) -> Option<PrefixedStream> {
    let (first, mut stream) = client.into_parts();
    let mut first = first.to_vec();
    if first.is_empty() {
        let mut buffer = vec![0; 4096];
        let reading = tokio::time::timeout(guest.spec.limits.idle_timeout, stream.read(&mut buffer));
        match unless_drained(&guest.endpoint, reading).await {
            Some(Ok(Ok(read @ 1..))) => first.extend_from_slice(&buffer[..read]),
            Some(Ok(_)) => {
                record.set_close_reason(Reason::Done);
                return None;
            }
            Some(Err(_)) => {
                record.deny(Reason::IdleTimeout);
                stream.abort().await;
                return None;
            }
            None => {
                record.set_close_reason(Reason::Draining);
                guest.set_close_reason(Reason::Draining);
                stream.abort().await;
                return None;
            }
        }
    }

    Some(PrefixedStream::new(first.into(), stream))
}
