//! WebSocket proxying.
//!
//! The handshake is forwarded as HTTP. After the upstream's 101, bytes are copied in both directions under the same
//! permit, and audited as one `open` and one `close` record.

use nova_audit::Reason;
use tracing::Instrument;

use super::ProxySide;
use super::call::PendingUpgrade;
use crate::authz::until_revoked;
use crate::conn::{CloseWatcher, into_raw_stream};
use crate::jwt::TokenError;
use crate::proxy::copy::{CopyLimits, copy_bidirectional};
use crate::tls::until_distrusted;

/// Copies between the upgraded connections until one closes or the authorization ends.
pub(super) async fn proxy_upgraded(
    side: &impl ProxySide,
    upgrade: PendingUpgrade,
    close_watcher: &mut CloseWatcher,
) -> Reason {
    let PendingUpgrade { client, upstream, permit, exchange } = upgrade;
    let mut record = exchange.end().into_sent();
    let Some(client) = into_raw_stream(client).instrument(record.span()).await else {
        record.set_close_reason(Reason::Reset);
        upstream.abort().await;
        return Reason::Reset;
    };

    record.write_open();

    // The connection has no request in flight, but it is not idle. The copy decides when it may be evicted.
    close_watcher.disable_eviction();
    let source = side.client_addr().map(|addr| addr.ip());
    let limits =
        CopyLimits::new(side.endpoint(), side.spec(), side.flow(), source).with_destination(upstream.destination());

    let callee = upstream.callee().cloned();
    let revoked = async {
        tokio::select! {
            biased;
            reason = until_revoked(close_watcher, side.decider(), &permit, side.endpoint()) => reason,
            reason = side.until_expired(&permit) => reason,
            () = until_distrusted(callee.as_deref()) => Reason::UpstreamIdentity,
        }
    };

    let outcome = copy_bidirectional(client.into(), upstream.into(), limits, revoked).instrument(record.span()).await;
    record.add_bytes(outcome.from_caller, outcome.to_caller);
    record.set_close_reason(outcome.close);

    if outcome.close == Reason::TokenInvalid {
        record.set_detail(TokenError::Expired.detail());
    }

    outcome.close
}
