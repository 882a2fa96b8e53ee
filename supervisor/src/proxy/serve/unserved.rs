//! Requests that came and were never looked at, because their connection ended or can take no more: they are not
//! decided, but each has its line in the audit log.

use std::rc::Rc;

use http::Method;

use super::{Call, Side};
use crate::conn::body::InFlight;
use crate::reason::Reason;

/// The record's detail for such a request.
const UNSERVED: &str = "unserved";

/// A request that has come. If it is dropped before it begins, it writes its line.
pub(super) struct Arrived<'a, S: Side> {
    side: &'a S,
    in_flight: Rc<InFlight>,
    method: Method,
    has_begun: bool,
}

impl<'a, S: Side> Arrived<'a, S> {
    pub(super) fn new(side: &'a S, call: &Call, method: &Method) -> Self {
        Self { side, in_flight: call.in_flight(), method: method.clone(), has_begun: false }
    }

    /// From here on the code that serves the request writes its line.
    pub(super) fn begin(mut self) {
        self.has_begun = true;
    }
}

impl<S: Side> Drop for Arrived<'_, S> {
    fn drop(&mut self) {
        if !self.has_begun {
            let close = self.in_flight.cut_by().unwrap_or(Reason::Aborted);
            record(self.side, close, self.method.as_str());
        }
    }
}

/// Writes the line of a request; without a method, only its frames are known. `close` is how its connection ends.
pub(super) fn record(side: &impl Side, close: Reason, method: &str) {
    let mut record = side.record();
    record.request(method, "");
    record.deny(match close {
        // These are about the connection, not about this request.
        Reason::Done | Reason::Reset | Reason::IdleTimeout | Reason::Malformed => Reason::Aborted,
        ours => ours,
    });
    record.detail(UNSERVED);
    record.close(close);
}
