//! Responses from apps and external hosts must arrive complete, unmodified and only at the client that sent the
//! request.

mod connection_auth;
mod connection_reuse;
mod early;
mod expect;
mod half_closed;
mod heads;
mod http1_fallback;
mod metadata;
mod stale;
mod support;
mod unread;
