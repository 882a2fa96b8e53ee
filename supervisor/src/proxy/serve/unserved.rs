//! Audit records for requests that were received but never processed, because their connection closed or could take no
//! more.

use std::rc::Rc;

use http::Method;
use nova_audit::{DetailCode, Reason};

use super::{CallState, ProxySide};
use crate::conn::InFlight;

/// A guard that writes an audit record for a received request if it is dropped before processing begins.
pub(super) struct UnservedGuard<'a, S: ProxySide> {
    side: &'a S,
    in_flight: Rc<InFlight>,
    method: Method,
    disarmed: bool,
}

impl<'a, S: ProxySide> UnservedGuard<'a, S> {
    pub(super) fn new(side: &'a S, call: &CallState, method: &Method) -> Self {
        Self { side, in_flight: call.in_flight(), method: method.clone(), disarmed: false }
    }

    /// Disarms the guard. The request handler becomes responsible for the audit record.
    pub(super) fn disarm(mut self) {
        self.disarmed = true;
    }
}

impl<S: ProxySide> Drop for UnservedGuard<'_, S> {
    fn drop(&mut self) {
        if !self.disarmed {
            let close_reason = self.in_flight.aborted_by().unwrap_or(Reason::Aborted);
            record_unserved(self.side, close_reason, self.method.as_str());
        }
    }
}

/// Writes the audit record for an unprocessed request.
///
/// `method` is empty if the request was seen only as frames. `close_reason` is the connection's.
pub(super) fn record_unserved(side: &impl ProxySide, close_reason: Reason, method: &str) {
    let mut record = side.new_record();
    record.set_request(method, "");

    record.deny(match close_reason {
        // These describe the connection rather than this request.
        Reason::Done | Reason::Reset | Reason::IdleTimeout | Reason::Malformed => Reason::Aborted,
        other => other,
    });

    record.set_detail(DetailCode::Unserved);
    record.set_close_reason(close_reason);
}
