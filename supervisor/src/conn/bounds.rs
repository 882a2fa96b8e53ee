//! What an endpoint's limits mean for one HTTP connection.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nova_model::Limits;

use super::body::BodyRules;
use crate::endpoint::Endpoint;
use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::limits::flow::Flow;
use crate::protocol::framing;

/// The bounds of one connection on which requests come.
pub struct HttpLimits {
    /// Size and time of a request's head.
    pub request_head: framing::MessageLimits,
    /// Size of an answer's head.
    pub response_head: framing::MessageLimits,
    /// How long the connection may be without a request.
    pub idle_timeout: Duration,
    /// Rules for the bodies of requests.
    pub request_body: BodyRules,
    /// Rules for the bodies of answers.
    pub response_body: BodyRules,
}

impl HttpLimits {
    /// For a connection whose requests go in the direction `flow`.
    #[must_use]
    pub fn new(endpoint: &Arc<Endpoint>, limits: &Limits, flow: Flow) -> Self {
        // One `Rc` per connection: requests must not touch a reference count that threads share.
        let limiter = |flow| Rc::new(BandwidthLimiter::new(endpoint, flow));
        Self {
            request_head: framing::MessageLimits {
                head_bytes: limits.max_header_bytes,
                head_timeout: limits.header_timeout,
                ws_targets: flow == Flow::FromGuest,
                ..framing::MessageLimits::default()
            },
            response_head: framing::MessageLimits { head_bytes: limits.max_header_bytes, ..framing::MessageLimits::default() },
            idle_timeout: limits.idle_timeout,
            request_body: BodyRules::for_request(limiter(flow), limits.body_timeout),
            response_body: BodyRules::for_response(limiter(flow.reverse()), limits.response_timeout),
        }
    }
}
