//! Responses from apps and external hosts must arrive complete, unmodified and only at the client
//! that sent the request.

mod callers;
mod expect;
mod half_closed;
mod heads;
mod stale;
mod support;
mod versions;
mod words;
