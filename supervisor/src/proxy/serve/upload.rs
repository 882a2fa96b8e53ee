//! Uploads that outlast their client's connection.
//!
//! A client may close as soon as it has sent its request and has an early response, while the last of the body still
//! waits here for the upstream.

use std::pin::pin;

use futures_util::future::join_all;
use nova_audit::Reason;

use super::{CallState, ProxySide, still_allows};
use crate::conn::{CloseWatcher, ConnectionEvent};

/// Continues the uploads of `calls` until they have ended, and watches for their revocation meanwhile.
pub(super) async fn finish_all(side: &impl ProxySide, calls: &[&CallState], close_watcher: &mut CloseWatcher) {
    let mut uploads = pin!(join_all(calls.iter().map(|call| call.finish_upload())));

    let reason = loop {
        let event = tokio::select! {
            biased;
            event = close_watcher.next() => event,
            _ = &mut uploads => return,
        };

        match event {
            ConnectionEvent::Draining | ConnectionEvent::Shutdown(_) | ConnectionEvent::LifetimeExpired => {}
            ConnectionEvent::Abort(reason) => break reason,
            ConnectionEvent::Closed => break Reason::Draining,
            ConnectionEvent::PolicyChanged if !side.is_still_allowed() => break Reason::PolicyRevoked,
            ConnectionEvent::PolicyChanged => {
                for call in calls.iter().filter(|call| !still_allows(side, call)) {
                    call.abort(Reason::PolicyRevoked);
                }
            }
        }
    };

    for call in calls {
        call.abort(reason);
        call.cancel_upload();
    }
}
