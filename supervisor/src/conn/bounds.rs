//! What an endpoint's limits mean for one HTTP connection.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nova_model::Limits;

use super::body::BodyRules;
use crate::endpoint::Endpoint;
use crate::endpoint::bandwidth::Pace;
use crate::limits::flow::Flow;
use crate::protocol::framing;

/// The bounds of one connection on which requests come.
pub struct HttpBounds {
    /// Size and time of a request's head.
    pub gate: framing::Limits,
    /// Size of an answer's head.
    pub answer_gate: framing::Limits,
    /// How long the connection may be without a request.
    pub idle: Duration,
    /// Rules for the bodies of requests.
    pub requests: BodyRules,
    /// Rules for the bodies of answers.
    pub answers: BodyRules,
}

impl HttpBounds {
    /// For a connection whose requests go in the direction `flow`.
    #[must_use]
    pub fn new(endpoint: &Arc<Endpoint>, limits: &Limits, flow: Flow) -> Self {
        // One `Rc` per connection: requests must not touch a reference count that threads share.
        let pace = |flow| Rc::new(Pace::new(endpoint, flow));
        Self {
            gate: framing::Limits {
                head_bytes: limits.header_bytes,
                head_time: limits.header_time,
                ws_targets: flow == Flow::FromGuest,
                ..framing::Limits::default()
            },
            answer_gate: framing::Limits { head_bytes: limits.header_bytes, ..framing::Limits::default() },
            idle: limits.idle_time,
            requests: BodyRules::request(pace(flow), limits.body_time),
            answers: BodyRules::answer(pace(flow.back()), limits.answer_time),
        }
    }
}
