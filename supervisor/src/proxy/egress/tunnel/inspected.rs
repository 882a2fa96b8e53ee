//! A tunnel whose rules look at requests: what the app says must be plaintext, or TLS that a rule lets us answer.

use std::time::Duration;

use nova_engine::input::Input;
use nova_model::host::Host;
use tokio::io::AsyncReadExt;

use super::Inside;
use super::farewell::farewell;
use crate::audit::Record;
use crate::net::stream::Prefixed;
use crate::protocol::client_hello::HANDSHAKE;
use crate::proxy::egress::{Guest, intercept, while_wanted};
use crate::reason::Reason;

/// How long an app may take to send its first byte.
const FIRST_WORD: Duration = Duration::from_secs(10);

/// The app's side with at least one byte of plaintext; `None`: the tunnel is over, and `record` says why.
pub(super) async fn plaintext(
    guest: &Guest,
    caller: Prefixed,
    Inside { host, port }: &Inside,
    to_workload: bool,
    may_intercept: bool,
    record: &mut Record,
) -> Option<Prefixed> {
    let caller = first_word(guest, caller, record).await?;
    // The HTTP parser refuses other protocols.
    if caller.first().first() != Some(&HANDSHAKE) {
        return Some(caller);
    }
    if may_intercept && is_intercepted(guest, host, *port) {
        return intercept::terminate(guest, caller, host, record).await;
    }
    let reason = if to_workload { Reason::AppTlsToWorkload } else { Reason::NeedsOpaqueGrant };
    record.deny(reason);
    guest.throttle().await;
    farewell(caller.into_parts().1, reason, record).await;
    None
}

/// Whether the active policy lets the supervisor answer the app's TLS in such a tunnel. True while there is no policy.
pub(crate) fn is_intercepted(guest: &Guest, host: &Host, port: u16) -> bool {
    let Some(policy) = guest.egress.policy.load() else { return true };
    let workload = guest.spec.workload.id.as_str();
    let is_opaque = || {
        let bytes = Input::egress_opaque(workload, host, port);
        guest.egress.decider.would_grant(guest.spec.pod_uid.as_str(), bytes)
    };
    policy.egress_targets(workload, host, port).any(|(_, target)| target.intercepts()) && !is_opaque()
}

/// Waits for the app's first bytes.
async fn first_word(guest: &Guest, caller: Prefixed, record: &mut Record) -> Option<Prefixed> {
    let (first, mut stream) = caller.into_parts();
    let mut first = first.to_vec();
    if first.is_empty() {
        let mut buffer = vec![0; 4096];
        let reading = tokio::time::timeout(FIRST_WORD, stream.read(&mut buffer));
        match while_wanted(&guest.endpoint, reading).await {
            Some(Ok(Ok(read @ 1..))) => first.extend_from_slice(&buffer[..read]),
            Some(Ok(_)) => {
                record.close(Reason::Done);
                return None;
            }
            Some(Err(_)) => {
                record.deny(Reason::IdleTimeout);
                stream.abort().await;
                return None;
            }
            None => {
                record.close(Reason::Draining);
                guest.ended(Reason::Draining);
                stream.abort().await;
                return None;
            }
        }
    }
    Some(Prefixed::new(first.into(), stream))
}
