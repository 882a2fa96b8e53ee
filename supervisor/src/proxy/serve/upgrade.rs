//! WebSocket proxying.
//!
//! The handshake is forwarded as HTTP. After the upstream's 101, bytes are copied in both directions under the same
//! permit, and audited as one `open` and one `close` record.

use std::rc::Rc;

use http::Response;
use hyper::upgrade::OnUpgrade;
use tracing::Instrument;

use super::call::{CallState, NoResponseError, PendingUpgrade};
use super::{PreparedRequest, ProxySide, buffer_body};
use crate::audit::Record;
use crate::authz::until_revoked;
use crate::conn::body::ResponseBody;
use crate::conn::reply::error_response;
use crate::conn::{CloseWatcher, into_raw_stream};
use crate::dial::Selection;
use crate::jwt::TokenError;
use crate::proxy::copy::{self, CopyLimits, UpgradeOutcome, copy_bidirectional};
use crate::reason::Reason;
use crate::tls::until_distrusted;

/// Forwards an authorized handshake and returns the response. On a 101, both connections are stored in `call`.
pub(super) async fn forward_handshake(
    side: &impl ProxySide,
    mut prepared: PreparedRequest,
    call: &CallState,
    client: OnUpgrade,
) -> Result<Response<ResponseBody>, NoResponseError> {
    if prepared.body.requires_buffering() {
        prepared = match Box::pin(buffer_body(side, prepared, call)).await {
            Ok(prepared) => prepared,
            Err(response) => {
                call.set_denied_upgrade(client);
                return response;
            }
        };
    }
    let PreparedRequest { permit, forward, record, error_format, summary, .. } = prepared;
    let meter = Rc::clone(&forward.meter);
    let connect = async |selection: &Selection, record: &mut Record| side.connect(&permit, selection, record).await;
    let span = record.span();
    let response = match copy::upgrade(forward, record, connect).instrument(span).await {
        Ok(UpgradeOutcome::Switched { response, upstream, record }) => {
            call.pending_upgrade.replace(Some(PendingUpgrade { client, upstream, permit, record }));
            return Ok(response);
        }
        Ok(UpgradeOutcome::Declined(response)) => response,
        Err((mut record, reason)) => {
            let reason = call.record_failure(&mut record, reason, &meter)?;
            error_response(&mut record, reason, summary.map(|summary| summary.format()).as_deref(), error_format)
        }
    };
    call.set_denied_upgrade(client);
    Ok(response)
}

/// Copies between the upgraded connections until one closes or the authorization ends.
pub(super) async fn proxy_upgraded(
    side: &impl ProxySide,
    upgrade: PendingUpgrade,
    close_watcher: &mut CloseWatcher,
) -> Reason {
    let PendingUpgrade { client, upstream, permit, mut record } = upgrade;
    let Some(client) = into_raw_stream(client).instrument(record.span()).await else {
        record.set_close_reason(Reason::Reset);
        upstream.abort().await;
        return Reason::Reset;
    };
    record.write_open();
    // As with other opaque streams, there is no way to tell that the connection is idle.
    close_watcher.disable_eviction();
    let limits = CopyLimits::new(side.endpoint(), side.spec(), side.flow());
    let callee = upstream.callee().cloned();
    let revoked = async {
        tokio::select! {
            biased;
            reason = until_revoked(close_watcher, side.decider(), &permit) => reason,
            reason = side.until_expired(&permit) => reason,
            () = until_distrusted(callee.as_deref()) => Reason::UpstreamIdentity,
        }
    };
    let outcome = copy_bidirectional(client.into(), upstream.into(), limits, revoked).instrument(record.span()).await;
    record.add_bytes(outcome.from_caller, outcome.to_caller);
    record.set_close_reason(outcome.close);
    if outcome.close == Reason::TokenInvalid {
        record.set_detail(TokenError::Expired.as_str());
    }
    outcome.close
}
