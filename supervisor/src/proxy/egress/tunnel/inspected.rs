//! A tunnel whose rules look at requests: what the app says must be plaintext, or TLS that a rule lets us answer.

use std::time::Duration;

use nova_engine::input::Input;
use nova_model::host::Host;
use tokio::io::AsyncReadExt;

use super::TunnelTarget;
use super::farewell::close_with_error;
use crate::audit::Record;
use crate::net::stream::PrefixedStream;
use crate::protocol::client_hello::HANDSHAKE;
use crate::proxy::egress::{GuestConnection, intercept, unless_drained};
use crate::reason::Reason;

/// How long an app may take to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The app's side with at least one byte of plaintext; `None`: the tunnel is over, and `record` says why.
pub(super) async fn into_plaintext(
    guest: &GuestConnection,
    client: PrefixedStream,
    TunnelTarget { host, port }: &TunnelTarget,
    to_workload: bool,
    may_intercept: bool,
    record: &mut Record,
) -> Option<PrefixedStream> {
    let client = read_first_bytes(guest, client, record).await?;
    // The HTTP parser refuses other protocols.
    if client.prefix().first() != Some(&HANDSHAKE) {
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

/// Whether the active policy lets the supervisor answer the app's TLS in such a tunnel. True while there is no policy.
pub(crate) fn is_intercepted(guest: &GuestConnection, host: &Host, port: u16) -> bool {
    let Some(policy) = guest.egress.policy.load() else { return true };
    let workload = guest.spec.workload.id.as_str();
    let is_opaque = || {
        let input = Input::egress_opaque(workload, host, port);
        guest.egress.decider.would_allow(guest.spec.pod_uid.as_str(), input)
    };
    policy.egress_targets(workload, host, port).any(|(_, target)| target.intercepts()) && !is_opaque()
}

/// Waits for the app's first bytes.
async fn read_first_bytes(guest: &GuestConnection, client: PrefixedStream, record: &mut Record) -> Option<PrefixedStream> {
    let (first, mut stream) = client.into_parts();
    let mut first = first.to_vec();
    if first.is_empty() {
        let mut buffer = vec![0; 4096];
        let reading = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.read(&mut buffer));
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
