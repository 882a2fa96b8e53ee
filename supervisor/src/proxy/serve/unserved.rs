//! Requests that came and were never looked at, because their connection ended or can take no more: they are not
//! decided, but each has its line in the audit log.

use std::rc::Rc;

use http::Method;

use super::{CallState, ProxySide};
use crate::conn::body::InFlight;
use crate::reason::Reason;

/// The record's detail for such a request.
const DETAIL_UNSERVED: &str = "unserved";

/// A request that has come. If it is dropped before it begins, it writes its line.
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

    /// From here on the code that serves the request writes its line.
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

/// Writes the line of a request; without a method, only its frames are known. `close` is how its connection ends.
pub(super) fn record_unserved(side: &impl ProxySide, close_reason: Reason, method: &str) {
    let mut record = side.new_record();
    record.set_request(method, "");
    record.deny(match close_reason {
        // These are about the connection, not about this request.
        Reason::Done | Reason::Reset | Reason::IdleTimeout | Reason::Malformed => Reason::Aborted,
        other => other,
    });
    record.set_detail(DETAIL_UNSERVED);
    record.set_close_reason(close_reason);
}
