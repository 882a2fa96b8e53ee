//! A WebSocket that a rule grants: the request passes as HTTP, and what follows the 101 of the other side is copied both ways,
//! under the same permit and as one `open` and one `close` in the audit log.

use std::rc::Rc;

use http::Response;
use hyper::upgrade::OnUpgrade;

use super::call::{Call, NoAnswer, Switched};
use super::{Ready, Side, complete};
use crate::audit::Record;
use crate::authz::until_revoked;
use crate::conn::body::ReplyBody;
use crate::conn::reply::refusal;
use crate::conn::{Cut, taken_back};
use crate::endpoint::bandwidth::Pace;
use crate::jwt::Fault;
use crate::proxy::copy;
use crate::proxy::copy::{Answered, Bounds};
use crate::reason::Reason;
use crate::tls::until_distrusted;

/// Sends a granted request to the other side and gives its answer; after a 101, `call` keeps both connections.
pub(super) async fn answer(
    side: &impl Side,
    mut ready: Ready,
    call: &Call,
    caller: OnUpgrade,
) -> Result<Response<ReplyBody>, NoAnswer> {
    if ready.body.is_read_first() {
        ready = match Box::pin(complete(side, ready, call)).await {
            Ok(ready) => ready,
            Err(response) => {
                call.keep_unwanted(caller);
                return response;
            }
        };
    }
    let Ready { permit, forward, record, form, asked, .. } = ready;
    let meter = Rc::clone(&forward.meter);
    let open = async |record: &mut Record| side.open(&permit, record).await;
    let (answer, caller) = match copy::upgrade(forward, record, open).await {
        Ok(Answered::Switched { response, callee, record }) => {
            call.switched.replace(Some(Switched { caller, callee, permit, record }));
            return Ok(response);
        }
        Ok(Answered::Declined(answer)) => (answer, caller),
        Err((mut record, reason)) => {
            let reason = call.blame(&mut record, reason, &meter)?;
            (refusal(&mut record, reason, asked.map(|asked| asked.text()).as_deref(), form), caller)
        }
    };
    call.keep_unwanted(caller);
    Ok(answer)
}

/// Copies until one side ends, or until nothing allows it any more.
pub(super) async fn carry(side: &impl Side, switched: Switched, cut: &mut Cut) -> Reason {
    let Switched { caller, callee, permit, mut record } = switched;
    let Some(caller) = taken_back(caller).await else {
        record.close(Reason::Reset);
        callee.abort().await;
        return Reason::Reset;
    };
    record.write_open();
    // As with other streams of bytes, nobody can say that nothing goes on over it.
    cut.keep_place();
    let bounds = Bounds {
        up: Pace::new(side.endpoint(), side.flow()),
        down: Pace::new(side.endpoint(), side.flow().back()),
        idle: side.spec().limits.stream_idle,
    };
    let vouched_for = callee.callee().cloned();
    let ended = async {
        tokio::select! {
            biased;
            reason = until_revoked(cut, side.decider(), &permit) => reason,
            reason = side.until_outdated(&permit) => reason,
            () = until_distrusted(vouched_for.as_deref()) => Reason::UpstreamIdentity,
        }
    };
    let outcome = copy::both_ways(caller.into(), callee.into(), bounds, ended).await;
    record.bytes(outcome.from_caller, outcome.to_caller);
    record.close(outcome.close);
    if outcome.close == Reason::TokenInvalid {
        record.detail(Fault::Expired.as_str());
    }
    outcome.close
}
