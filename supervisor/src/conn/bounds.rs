//! Per-connection HTTP limits, derived from the endpoint's limits.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nova_model::Limits;

use super::body::BodyRules;
use crate::endpoint::Endpoint;
use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::limits::flow::Flow;
use crate::protocol::framing;

/// Limits for one HTTP server connection.
pub struct HttpLimits {
    /// Size limit and timeout for request heads.
    pub request_head: framing::MessageLimits,
    /// Size limit for response heads.
    pub response_head: framing::MessageLimits,
    /// How long the connection may stay open without a request.
    pub idle_timeout: Duration,
    pub request_body: BodyRules,
    pub response_body: BodyRules,
}

impl HttpLimits {
    /// Creates the limits for a connection whose requests travel in the direction `flow`.
    pub fn new(endpoint: &Arc<Endpoint>, limits: &Limits, flow: Flow) -> Self {
        // Use per-connection `Rc`s so that requests never touch a reference count shared between threads.
        let limiter = |flow| Rc::new(BandwidthLimiter::new(endpoint, flow));
        Self {
            request_head: framing::MessageLimits {
                head_bytes: limits.max_header_bytes,
                head_timeout: limits.header_timeout,
                ws_targets: flow == Flow::FromGuest,
                ..framing::MessageLimits::default()
            },
            response_head: framing::MessageLimits {
                head_bytes: limits.max_header_bytes,
                ..framing::MessageLimits::default()
            },
            idle_timeout: limits.idle_timeout,
            request_body: BodyRules::for_request(limiter(flow), limits.body_timeout),
            response_body: BodyRules::for_response(limiter(flow.reverse()), limits.response_timeout),
        }
    }
}
